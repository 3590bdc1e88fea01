"""Compressors: payload sizes, contraction, reproducibility and extreme values."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from compressed_vectors import COMPRESSOR_SPECS, random_vector, round_trip, squared_norm
from hypothesis import given, settings, strategies as st

from hvd_gossip.compression import COMPRESSORS, RandomK, Rounding, TopK, compressor

DTYPES = [torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.complex64, torch.complex128]
LENGTHS = [0, 1, 2, 7, 8, 9, 1000]


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("spec", COMPRESSOR_SPECS)
def test_payload_has_the_promised_size_and_shares_no_memory(spec: str, dtype: torch.dtype) -> None:
    c = compressor(spec)
    for length in LENGTHS:
        x = random_vector(length, length, dtype)
        x_before, payload = x.clone(), c.encode(x, 1)
        assert payload.dtype == torch.uint8
        assert payload.numel() == c.nbytes(length, dtype)
        payload_before, out = payload.clone(), torch.full_like(x, 7.0)
        assert c.decode(payload, out, 1) is out
        assert torch.equal(x, x_before)
        assert torch.equal(payload, payload_before)
        payload.zero_()
        assert torch.equal(x, x_before)


def test_payload_sizes() -> None:
    def sizes(dtype: torch.dtype) -> list[int]:
        return [compressor(spec).nbytes(1000, dtype) for spec in COMPRESSOR_SPECS]

    assert sizes(torch.float32) == [4000, 2000, 2000, 200 * 8, 200 * 4, 125 + 4, (32 + 32) * 2 * 4]
    assert sizes(torch.float64) == [8000, 2000, 2000, 200 * 12, 200 * 8, 125 + 8, (32 + 32) * 2 * 8]
    assert sizes(torch.bfloat16) == [2000, 2000, 2000, 200 * 6, 200 * 2, 125 + 4, (32 + 32) * 2 * 4]
    assert sizes(torch.complex64) == [8000, 4000, 4000, 400 * 8, 400 * 4, 250 + 4, (45 + 45) * 2 * 4]
    assert TopK(1e-9).nbytes(2**31, torch.float32) == 3 * (4 + 8)


@pytest.mark.parametrize("spec", COMPRESSOR_SPECS)
def test_payload_may_start_at_any_offset_of_a_larger_buffer(spec: str) -> None:
    c, x = compressor(spec), random_vector(77)
    payload = c.encode(x, 3)
    buffer = torch.cat([torch.zeros(1, dtype=torch.uint8), payload])
    assert torch.equal(c.decode(buffer[1:], torch.empty(77), 3), round_trip(c, x))


@settings(deadline=None, max_examples=120)
@given(
    spec=st.sampled_from(COMPRESSOR_SPECS),
    length=st.integers(1, 300),
    seed=st.integers(0, 10_000),
    dtype=st.sampled_from(DTYPES),
    scale=st.sampled_from([1.0, 1e-7, 1e4]),
)
def test_every_compressor_is_a_contraction(spec: str, length: int, seed: int, dtype: torch.dtype, scale: float) -> None:
    x = (random_vector(length, seed, DTYPES[-1] if dtype.is_complex else torch.float64) * scale).to(dtype)
    # C(x) of 16-bit vectors is rounded once more.
    tolerance = 1 + (0.02 if dtype.itemsize == 2 else 1e-5)
    assert squared_norm(x - round_trip(compressor(spec), x, seed)) <= squared_norm(x) * tolerance


@pytest.mark.parametrize("spec", ["bf16", "fp16"])
def test_rounding_error_is_at_most_half_a_spacing(spec: str) -> None:
    x = random_vector(1000, 2, torch.float64)
    spacing = torch.finfo({"bf16": torch.bfloat16, "fp16": torch.float16}[spec]).eps
    assert squared_norm(x - round_trip(compressor(spec), x)) <= spacing**2 / 4 * squared_norm(x)


@settings(deadline=None, max_examples=40)
@given(length=st.integers(1, 300), seed=st.integers(0, 10_000))
def test_errors_of_top_k_and_sign_follow_their_delta(length: int, seed: int) -> None:
    x = random_vector(length, seed, torch.float64)
    total = squared_norm(x)
    assert squared_norm(x - round_trip(TopK(0.3), x)) <= (1 - TopK(0.3).num_sent(length) / length) * total + 1e-12
    delta = float(x.abs().sum() ** 2 / (length * total))
    assert squared_norm(x - round_trip(compressor("sign"), x)) == pytest.approx((1 - delta) * total, abs=1e-9)


@pytest.mark.parametrize("length", [33, 400])
def test_low_rank_is_a_projection(length: int) -> None:
    x = random_vector(length, 4, torch.float64)
    projection = round_trip(compressor("low_rank:rank=3"), x)
    assert squared_norm(x - projection) <= squared_norm(x) - squared_norm(projection) + 1e-9
    assert 0 < squared_norm(projection) < squared_norm(x)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("spec", [spec for spec in COMPRESSOR_SPECS if not spec.startswith("low_rank")])
def test_compressing_again_changes_nothing(spec: str, dtype: torch.dtype) -> None:
    once = round_trip(compressor(spec), random_vector(777, 1, dtype))
    twice = round_trip(compressor(spec), once)
    # The mean of equal float64 numbers may differ from them in the last bits.
    is_exact = not (spec == "sign" and dtype in (torch.float64, torch.complex128))
    torch.testing.assert_close(twice, once, rtol=0 if is_exact else 1e-14, atol=0)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("spec", COMPRESSOR_SPECS)
def test_payload_is_determined_by_vector_and_seed(spec: str, dtype: torch.dtype) -> None:
    x, c = random_vector(500, 9, dtype), compressor(spec)
    payload = c.encode(x, 5)
    assert all(torch.equal(payload, encoder.encode(x.clone(), 5)) for encoder in (c, c, compressor(spec)))
    assert torch.equal(round_trip(c, x), round_trip(compressor(spec), x))


def test_none_sends_the_bytes_of_the_vector() -> None:
    x = torch.tensor([math.nan, -0.0, math.inf, 1e-45])
    assert compressor("none").encode(x, 0).numpy().tobytes() == x.numpy().tobytes()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("scale", [1.0, 1e-35, 1e30])
def test_low_rank_reproduces_a_matrix_of_that_rank(dtype: torch.dtype, scale: float) -> None:
    matrix = (random_vector(60, 1, dtype).view(30, 2) @ random_vector(60, 2, dtype).view(2, 30)) * scale
    decoded = round_trip(compressor("low_rank:rank=2"), matrix.flatten())
    torch.testing.assert_close(
        decoded / scale, matrix.flatten() / scale, rtol=0, atol=1e-3 if dtype == torch.float32 else 1e-11
    )


def test_low_rank_of_very_large_numbers_is_finite() -> None:
    x = torch.full((10_000,), 3e37)
    for seed in range(10):
        torch.testing.assert_close(round_trip(compressor("low_rank"), x, seed), x, rtol=1e-4, atol=0)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("factor", [0.0, 0.5])
def test_low_rank_of_zeros_and_subnormal_numbers_is_finite(factor: float, dtype: torch.dtype) -> None:
    """A random number above 4 divided by the smallest normal number is infinite; some of these seeds draw one."""
    x = torch.full((10_000,), factor * torch.finfo(dtype).tiny, dtype=dtype)
    for seed in range(60):
        decoded = round_trip(compressor("low_rank"), x, seed)
        assert bool(decoded.isfinite().all())
        assert bool(decoded.any()) <= bool(x.any())


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("spec", COMPRESSOR_SPECS)
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_nan_and_infinity_are_never_hidden(spec: str, value: float, dtype: torch.dtype) -> None:
    for length in (1, 100):
        for index in (0, length // 2, length - 1):
            x = random_vector(length, 0, dtype)
            x[index] = value
            assert not bool(round_trip(compressor(spec), x).isfinite().all())


def test_infinity_spreads_to_all_sent_entries_where_documented() -> None:
    x = random_vector(100)
    x[17] = math.inf
    assert not round_trip(compressor("sign"), x).isfinite().any()
    assert round_trip(compressor("low_rank"), x).isnan().all()
    assert int(round_trip(RandomK(0.2), x).isnan().sum()) == 20


def test_sign_of_zero_is_plus() -> None:
    assert round_trip(compressor("sign"), torch.tensor([0.0, -0.0, -3.0])).tolist() == [1.0, 1.0, -1.0]


def test_sign_of_large_numbers_is_finite() -> None:
    x = torch.full((100,), torch.finfo(torch.float32).max)
    assert torch.equal(round_trip(compressor("sign"), x), x)


@pytest.mark.parametrize("spec", ["bf16", "fp16"])
def test_rounding_saturates(spec: str) -> None:
    largest = torch.finfo({"bf16": torch.bfloat16, "fp16": torch.float16}[spec]).max
    x = torch.tensor([1e300, -1e300, 1.0, math.inf, -math.inf, math.nan], dtype=torch.float64)
    decoded = round_trip(compressor(spec), x)
    assert decoded[:5].tolist() == [largest, -largest, 1.0, math.inf, -math.inf]
    assert bool(decoded[5].isnan())


@pytest.mark.parametrize("spec", COMPRESSOR_SPECS)
def test_vectors_that_require_gradients_are_accepted(spec: str) -> None:
    c, x = compressor(spec), torch.nn.Parameter(random_vector(20))
    assert torch.equal(c.decode(c.encode(x, 3), torch.empty(20), 3), round_trip(c, x.detach()))


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("topk", "did you mean 'top_k'"),
        ("top_k:k=3", "unknown option 'k' of compressor 'top_k'"),
        ("sign:fraction=0.1", "compressor 'sign' has no options, got 'fraction'"),
        ("top_k:fraction=0", "above 0 and at most 1"),
        ("top_k:fraction=1.5", "above 0 and at most 1"),
        ("top_k:fraction=true", "above 0 and at most 1"),
        ("random_k:fraction=-1", "above 0 and at most 1"),
        ("random_k:fraction=nan", "got fraction = 'nan', expected a number above 0 and at most 1"),
        ("random_k:unbiased=2", "got unbiased = 2, expected true or false"),
        ("low_rank:rank=0", "an integer of at least 1"),
        ("low_rank:rank=1.5", "an integer of at least 1"),
    ],
)
def test_invalid_spec_raises(spec: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        compressor(spec)


def test_invalid_arguments_raise() -> None:
    c = compressor("bf16")
    for x in (torch.zeros(2, 2), torch.zeros(4)[::2]):
        with pytest.raises(ValueError, match="expected a contiguous vector on the CPU"):
            c.encode(x, 0)
    with pytest.raises(ValueError, match=r"dtype must be one of torch.float16.*, but got torch.int64"):
        c.encode(torch.zeros(2, dtype=torch.int64), 0)
    with pytest.raises(ValueError, match=r"expected 4 bytes for 2 entries.* shape \(3,\) and torch.uint8"):
        c.decode(torch.zeros(3, dtype=torch.uint8), torch.zeros(2), 0)
    with pytest.raises(ValueError, match="length must be at least 0, but got -1"):
        c.nbytes(-1, torch.float32)
    with pytest.raises(ValueError, match="got seed = -1"):
        RandomK().encode(torch.zeros(2), -1)
    with pytest.raises(ValueError, match="dtype must be .*, but got torch.float64"):
        Rounding(torch.float64)
    with pytest.raises(ValueError, match="got fraction = nan"):
        TopK(math.nan)


def test_these_tests_cover_every_compressor() -> None:
    assert {spec.partition(":")[0] for spec in COMPRESSOR_SPECS} == set(COMPRESSORS)


def test_a_compressor_is_returned_as_it_is() -> None:
    top_k = TopK(np.float64(0.5))
    assert compressor(top_k) is top_k
