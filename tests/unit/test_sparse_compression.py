"""Top-k and random-k: which entries they send, and how many."""

from __future__ import annotations

import hashlib
import math

import pytest
import torch
from compressed_vectors import random_vector, round_trip, squared_norm
from hypothesis import given, settings, strategies as st

from hvd_gossip.compression import RandomK, TopK
from hvd_gossip.compression.sparse import sample_indices, top_k_indices

pytestmark = pytest.mark.slow

DTYPES = [torch.float32, torch.float64, torch.bfloat16, torch.float16]


def test_top_k_sends_the_largest_entries() -> None:
    x = torch.tensor([0.1, -5.0, 3.0, 0.0, -0.2])
    assert round_trip(TopK(0.4), x).tolist() == [0.0, -5.0, 3.0, 0.0, 0.0]


def test_top_k_takes_the_first_of_equal_entries() -> None:
    x = torch.tensor([1.0, -2.0, 2.0, 1.0, -1.0, 3.0])
    assert top_k_indices(x, 2).tolist() == [1, 5]
    assert top_k_indices(x, 4).tolist() == [0, 1, 2, 5]
    assert top_k_indices(torch.zeros(200_000), 3).tolist() == [0, 1, 2]


@settings(deadline=None, max_examples=30)
@given(
    length=st.sampled_from([1, 1000, 65_536, 200_003]),
    fraction=st.sampled_from([1e-6, 0.01, 0.5, 0.99, 1.0]),
    seed=st.integers(0, 100),
    dtype=st.sampled_from(DTYPES),
    levels=st.sampled_from([1, 5, 10**6]),
)
def test_top_k_indices_are_those_of_a_stable_sort(
    length: int, fraction: float, seed: int, dtype: torch.dtype, levels: int
) -> None:
    x, k = (random_vector(length, seed, torch.float64) * levels).round().to(dtype), TopK(fraction).num_sent(length)
    expected = torch.sort(x.abs().double(), descending=True, stable=True).indices[:k].sort().values
    assert torch.equal(top_k_indices(x, k), expected)


def test_top_k_indices_are_right_if_the_sample_misleads() -> None:
    """Every third entry is large: exactly those that the sample for the threshold contains."""
    x = torch.ones(200_000)
    x[::3] = 9
    x[3] = 10
    assert top_k_indices(x, 2).tolist() == [0, 3]
    expected = [*range(0, 200_000, 3), *(index for index in range(20_000) if index % 3)][:80_000]
    assert top_k_indices(x, 80_000).tolist() == sorted(expected)


def test_top_k_prefers_nan_to_infinity_to_numbers() -> None:
    x = torch.tensor([torch.finfo(torch.float32).max, math.inf, math.nan])
    assert top_k_indices(x, 1).tolist() == [2]
    assert top_k_indices(x, 2).tolist() == [1, 2]


@pytest.mark.parametrize(("fraction", "length", "k"), [(0.07, 100, 7), (0.01, 1, 1), (0.01, 101, 2), (1.0, 9, 9)])
def test_k_is_the_decimal_fraction_rounded_up(fraction: float, length: int, k: int) -> None:
    assert TopK(fraction).num_sent(length) == k


def test_unbiased_random_k_has_the_right_mean() -> None:
    """Each entry is sent with probability k/d and multiplied by d/k: variance (d/k - 1) x^2 for each seed."""
    c, x, seeds = RandomK(0.14, unbiased=True), random_vector(50, 1, torch.float64), 4000
    mean = sum(round_trip(c, x, seed) for seed in range(seeds)) / seeds
    assert ((mean - x).abs() <= 5 * x.abs() * math.sqrt((50 / 7 - 1) / seeds)).all()


def test_unbiased_random_k_multiplies_by_d_over_k() -> None:
    x = random_vector(50, 1, torch.float64)
    assert torch.equal(round_trip(RandomK(0.14, unbiased=True), x), round_trip(RandomK(0.14), x) * (50 / 7))


@pytest.mark.exhaustive
@pytest.mark.parametrize("fraction", [0.3, 0.7])
def test_random_k_has_delta_k_over_d_on_average(fraction: float) -> None:
    """`||C(x)||^2` is a sum over k entries drawn without replacement, whose variance is known."""
    x, seeds = random_vector(10, 1, torch.float64), 4000
    mean = sum(squared_norm(round_trip(RandomK(fraction), x, seed)) for seed in range(seeds)) / seeds
    deviations = float((x.square() - x.square().mean()).square().sum())
    standard_error = math.sqrt(fraction * (1 - fraction) * 10 / 9 * deviations / seeds)
    assert abs(mean - fraction * squared_norm(x)) <= 5 * standard_error


@pytest.mark.parametrize("k", [2, 4])
def test_all_sets_of_indices_are_equally_likely(k: int) -> None:
    """The 15 sets of 2 or of 4 out of 6, by a chi-squared test of 14 degrees of freedom, for seeds 0 to 5999."""
    counts: dict[tuple[int, ...], int] = {}
    for seed in range(6000):
        indices = tuple(sample_indices(6, k, seed).tolist())
        counts[indices] = counts.get(indices, 0) + 1
    assert len(counts) == 15
    assert sum((count - 400) ** 2 / 400 for count in counts.values()) < 42.6  # exceeded with probability 1e-4


def test_random_k_depends_on_the_seed_alone() -> None:
    first, second = (round_trip(RandomK(0.1), torch.ones(1000), seed) for seed in (1, 2))
    assert torch.equal(first, round_trip(RandomK(0.1), torch.ones(1000), 1))
    assert int(first.sum()) == 100
    assert not torch.equal(first, second)


def test_sampled_indices_are_the_same_on_all_machines() -> None:
    assert sample_indices(100, 5, 7).tolist() == [6, 8, 17, 28, 89]
    indices = sample_indices(100_000, 60_000, 7).numpy().astype("<i8")
    assert hashlib.sha256(indices.tobytes()).hexdigest()[:16] == "7615ed6993cfa297"
