"""Sketches are projections that both ends of a link agree on: they keep the sum, and bring the ends together."""

import pytest
import torch

from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.sketches import RANK, UNITS, LowRank, basis_of, fragment_of


@pytest.mark.parametrize("length", [0, 1, 5, UNITS + 7])
def test_fragments_in_turn_cover_each_value_equally_often(length):
    x, place = [torch.zeros(length)], 12_345
    for units in (UNITS // 3, 1, UNITS, UNITS - 1 - UNITS // 3):
        for view in fragment_of(x, place, units):
            view += 1
        place = (place + units) % UNITS
    assert (x[0] == 2).all()


def end(seed, dtype):
    torch.manual_seed(seed)
    shapes = [(), (40, 30), (7,), (0, 30), (3, 100), (24, 5, 3, 3), (20, 20)]
    tensors = [torch.randn(shape, dtype=dtype) for shape in shapes]
    tensors[5] = tensors[5].contiguous(memory_format=torch.channels_last)
    tensors[6] = torch.randn(20, 25, dtype=torch.float64).T
    flat = FlatParameters([*tensors, torch.randn(5, dtype=torch.bfloat16)])
    return flat.buffers, LowRank(flat.buffers, flat.layout.slots)


def exchange(ends, wishes):
    for sketches, wish in zip(ends, wishes, strict=True):
        sketches.plan(wish)
    sent = [sketches.cut(sketches.keep(sketches.read()), min(wishes)) for sketches in ends]
    for sketches, own, other, sign in zip(ends, sent, sent[::-1], (1, -1), strict=True):
        differences = [b - a for a, b in zip(own, other, strict=True)]
        sketches.learn(differences, sign)
        sketches.add(differences, 0.5)
    return sum(vector.nbytes for vector in sent[0])


@pytest.mark.sampled(6)
@pytest.mark.parametrize("dtype", [torch.float32, torch.complex64], ids=str)
@pytest.mark.parametrize("wishes", [(0, 10**6), (10**6, 5000), (10**6, 10**6)])
def test_sketches_of_low_rank_keep_the_sum_and_end_in_consensus(dtype, wishes):
    (x, a), (y, b) = end(1, dtype), end(2, dtype)
    sums = [u + v for u, v in zip(x, y, strict=True)]
    for _ in range(300):
        assert exchange((a, b), wishes) <= max(min(wishes), a.least_bytes)
    for u, v, total in zip(x, y, sums, strict=True):
        tolerance = 0.03 if u.dtype == torch.bfloat16 else 1e-4
        torch.testing.assert_close(u + v, total, rtol=0, atol=tolerance)
        torch.testing.assert_close(u, v, rtol=0, atol=tolerance)


def test_autocast_does_not_change_a_sketch():
    _, sketches = end(1, torch.float32)
    sketches.plan(10**6)
    with torch.autocast("cpu"):
        inside = sketches.read()
    assert all(map(torch.equal, inside, sketches.read()))


@pytest.mark.parametrize("scale", [0.0, 1e-30, 1.0, 1e30, float("nan"), float("inf")])
def test_a_basis_does_not_depend_on_rounding_where_the_difference_has_a_lower_rank(scale):
    torch.manual_seed(0)
    rows = scale * torch.randn(RANK, 1, dtype=torch.float64) * torch.randn(1, 50, dtype=torch.float64)
    basis = basis_of(rows, 1)
    torch.testing.assert_close(basis @ basis.T, torch.eye(RANK, dtype=torch.float64))
    torch.testing.assert_close(basis_of(-rows * (1 + 1e-15 * torch.randn_like(rows)), -1), basis, rtol=0, atol=1e-10)
