"""The error bound of the 4-bit format, which holds whatever sizes and errors came before."""

import pytest
import torch

from hvd_gossip.compression import four_bits
from hvd_gossip.compression.four_bits.reference import DOUBLING, MAX_SIZE
from hvd_gossip.mean_gradients.simulated import FourBitMixer

LENGTH = 64 * 16
# Half of a step, whose top is sent with 7 significant bits.
BOUND = (1 + 1 / 128) / 14
# An old error adds at most half of the largest value, and the sum of both is rounded.
BOUND_WITH_ERRORS = 0.5 + 1.5 * BOUND


def normal(step, rows):
    return torch.randn(rows, LENGTH)


def rare_spikes(step, rows):
    is_large = torch.rand(rows, LENGTH) < 1 / (3 + 10 * (torch.arange(LENGTH) % 64))
    return normal(step, rows) * torch.where(is_large, 1, 1e-6)


def heavy_tails(step, rows):
    return torch.empty(rows, LENGTH).cauchy_()


def sudden_changes(step, rows):
    exponents = 3 * torch.randn(LENGTH, generator=torch.Generator().manual_seed(step // 50))
    return normal(step, rows) * 10**exponents


def masked(step, rows):
    return heavy_tails(step, rows) * (torch.rand(LENGTH) < 0.1)


HISTORIES = [normal, rare_spikes, heavy_tails, sudden_changes, masked]


def largest(values):
    return values.double().abs().unflatten(-1, (-1, 64)).amax(-1)


def check_rounding(values, packed, new_errors, sizes):
    """Check what is sent for some values, and return it."""
    sent = four_bits.unpack(packed, sizes)
    # The new errors are what the rounding has moved, in bfloat16.
    assert (largest(new_errors) <= (1 + 1 / 256) * BOUND * largest(sent)).all()
    assert (largest(sent - values) <= BOUND_WITH_ERRORS * largest(values)).all()
    return sent


@pytest.mark.sampled(3)
@pytest.mark.parametrize("history", HISTORIES)
@pytest.mark.parametrize("spread", [1, DOUBLING, MAX_SIZE, 10 * MAX_SIZE])
def test_the_bound_holds_for_any_sizes_and_errors(history, spread):
    torch.manual_seed(0)
    zeros = torch.zeros(LENGTH, dtype=torch.bfloat16)
    for exponent in range(-24, 25):
        sizes = (MAX_SIZE // 2 + torch.randint(-spread, spread, [LENGTH])).clamp(0, MAX_SIZE).short()
        rows = history(0, 3) * 10.0**exponent
        parts = torch.stack([four_bits.pack(row, zeros, sizes)[0] for row in rows])
        sent = torch.stack([four_bits.unpack(part, sizes) for part in parts])
        assert (largest(sent - rows) <= BOUND * largest(rows)).all()
        total, _ = four_bits.add_up(parts, 0.5, zeros, sizes)
        exact = sent.sum(0) / 2
        assert (largest(four_bits.unpack(total, sizes) - exact) <= BOUND * largest(exact)).all()

        errors = (torch.randn(LENGTH) * 10 ** torch.empty(LENGTH).uniform_(-37, 37)).bfloat16()
        with_errors = check_rounding(rows[0], *four_bits.pack(rows[0], errors, sizes), sizes)
        assert not with_errors[rows[0] == 0].any()
        mean = check_rounding(exact, *four_bits.add_up(parts, 0.5, errors, sizes), sizes)
        assert not mean[~rows.any(0)].any()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("history", HISTORIES)
def test_the_bound_holds_after_any_history(history):
    torch.manual_seed(0)
    sizes = four_bits.first_sizes(history(0, 2).mean(0))
    errors = torch.zeros(3, LENGTH, dtype=torch.bfloat16)
    for step in range(200):
        parts = []
        exact = 0
        rows = history(step, 2)
        for rank, row in enumerate(rows):
            packed, errors[rank] = four_bits.pack(row, errors[rank], sizes)
            exact += check_rounding(row, packed, errors[rank], sizes) / 2
            parts.append(packed)
        total, errors[2] = four_bits.add_up(torch.stack(parts), 0.5, errors[2], sizes)
        mean = check_rounding(exact, total, errors[2], sizes)
        assert (largest(mean - rows.mean(0)) <= 1.6 * largest(rows).amax(0)).all()
        four_bits.learn_sizes(sizes, total, step)


def test_the_largest_floats_stay_finite():
    values = torch.linspace(-1, 1, 64) * torch.finfo(torch.float32).max
    sizes = four_bits.first_sizes(values)
    packed, _ = four_bits.pack(values, (values / 4).bfloat16(), sizes)
    assert largest(four_bits.unpack(packed, sizes) - values) <= BOUND * largest(values)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_distance_from_the_exact_mean_does_not_grow_in_20000_steps():
    torch.manual_seed(0)
    mixer = FourBitMixer(2)
    distances = []
    for first in range(0, 20_000, 50):
        gradients = torch.cat([history(first, 2 * 50) for history in HISTORIES], dim=1).view(50, 2, -1)
        exact = gradients.mean(1).view(50, -1, LENGTH)
        for rows in gradients:
            mixer.mix([rows])
        distances.append((gradients[:, 0].view_as(exact) - exact).norm(dim=2) / exact.norm(dim=2))
    by_period = torch.cat(distances).view(4, 5000, len(HISTORIES)).mean(1)
    assert by_period.max() < 0.22
    # Each period has only 100 sudden changes, so its mean varies by some percent.
    assert (by_period < 1.1 * by_period[0]).all()
