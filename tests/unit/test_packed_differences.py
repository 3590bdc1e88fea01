"""The format of few-bit averages."""

import pytest
import torch

from hvd_gossip.mixing.kernels import packed_differences
from hvd_gossip.mixing.kernels.packed_differences import (
    apply_differences,
    pack_differences,
    sum_differences,
    unpack_differences,
)

LENGTH = 64 * 200 + 13


def vectors():
    generator = torch.Generator().manual_seed(0)
    normal = torch.randn(LENGTH, generator=generator)
    return {
        "normal": normal,
        "heavy tails": normal * torch.randn(LENGTH, generator=generator).mul(2).exp(),
        "sparse": normal * (torch.rand(LENGTH, generator=generator) < 0.03),
        "constant": torch.ones(LENGTH),
        "tiny": 1e-20 * normal,
    }


@pytest.mark.parametrize(("bits", "limit"), [(1, 0.4), (2, 0.15), (3, 0.05), (4, 0.016), (5, 0.006), (8, 0.001)])
@pytest.mark.parametrize("name", list(vectors()))
def test_any_values_are_rounded_about_as_well_as_normal_ones(name, bits, limit):
    values = vectors()[name]
    packed = pack_differences(values, None, bits)
    assert len(packed) == 201 * (8 * bits + 2)
    error = (unpack_differences(packed, LENGTH, bits) - values).double()
    assert error.square().sum() < limit * values.double().square().sum()


@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf, 3e38])
def test_a_block_that_overflows_counts_as_zero(value):
    values = torch.ones(128)
    values[3] = value
    first, second = unpack_differences(pack_differences(values, None, 8), 128, 8).chunk(2)
    assert not first.any()
    torch.testing.assert_close(second, torch.ones(64), rtol=0, atol=0.05)


def test_what_a_sum_rounds_away_is_sent_later():
    parts = pack_differences(torch.randn(3, 640, generator=torch.Generator().manual_seed(0)), None, 1)
    weights = [0.5, 0.3, 0.2]
    leftover = torch.zeros(640)
    sums = [unpack_differences(sum_differences(parts, weights, leftover, 1), 640, 1) for _ in range(200)]
    exact = torch.tensor(weights) @ unpack_differences(parts, 640, 1)
    assert (sums[0] - exact).norm() > 0.2 * exact.norm()
    assert (torch.stack(sums).mean(0) - exact).norm() < 0.02 * exact.norm()


@pytest.mark.parametrize("bits", range(1, 9))
def test_the_compiled_functions_give_the_bits_of_pytorchs(bits, monkeypatch):
    if packed_differences.library() is None:
        pytest.skip("the package was installed without a compiler")

    def results():
        anchor = torch.linspace(-1, 1, LENGTH)
        values = anchor + torch.stack(list(vectors().values()))
        values[1, 5] = torch.inf
        packed = pack_differences(values, anchor, bits)
        leftover = torch.linspace(0, 0.1, 201 * 64)
        mean = sum_differences(packed, [0.1, 0.2, 0.3, 0.15, 0.25], leftover, bits)
        apply_differences(values, anchor, packed, mean, bits, torch.tensor([True, True, False, True, True]))
        return values, anchor, leftover, mean, unpack_differences(packed, LENGTH, bits)

    compiled = results()
    monkeypatch.setattr(packed_differences, "library", lambda: None)
    assert list(map(torch.equal, compiled, results())) == [True] * 5
