"""The format of the squares that gossip shares on a graph, and the kernels for it and for the updates."""

import math
from pathlib import Path

import numpy as np
import pytest
import torch
from kernel_choice import use_kernels
from small_regression import packed_squares

from hvd_gossip.compression import few_bits
from hvd_gossip.compression.few_bits import Floor, PackedSquares, Replacements, reference
from hvd_gossip.migrations.few_bits import squares_in_format_2
from hvd_gossip.mixing.kernels import segments, updates
from hvd_gossip.mixing.kernels.tensor_lists import TensorList, elementwise
from hvd_gossip.mixing.packed_means import mean_of_packed_rows

# The interpreter computes with NumPy, which warns of infinities.
pytestmark = pytest.mark.filterwarnings("ignore:(overflow|invalid value|divide by zero) encountered")
LENGTHS = [5, 1100, 64, 2100, 0]


def noise(seed, *shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def awkward_values(seed, rows, length):
    """Return values of all magnitudes, with zeros, empty blocks, denormal numbers and some that are not finite."""
    values = noise(seed, rows, length) * 10 ** (4 * noise(0, length))
    values[noise(seed + 1, rows, length) > 0.5] = 0
    values[:, :64] = 0
    values[:, 64:128] *= 1e-38
    values[:, 192:256] = noise(seed, rows, 64)
    values[:, 256:320] = 0.7 * (torch.arange(64) < 1 + 40 * (seed % 3))
    values[0, 130] = 3e38
    values[0, 300 + seed :: 450] = (math.inf, -math.inf, math.nan)[seed % 3]
    return values


def corrections_of(parameter, before, momentum, squares, factor):
    lists = [TensorList([tensor]) for tensor in (parameter, before, momentum, squares)]
    return updates.Corrections(*lists, np.array([factor]))


def take_means(dtype, length=1100):
    results = []
    for step in range(3):
        # The rows of a matrix may lie further apart than their length.
        memory = torch.full((3, length + 64), 7, dtype=dtype)
        values = memory[:, :length].copy_(awkward_values(step, 3, length))
        momentum, moment = (awkward_values(step + seed, 3, length).to(dtype) for seed in (4, 5))
        own = packed_squares(values, Floor(momentum, moment.square(), 2.3) if step else None, limit=1.7)
        (mean,) = mean_of_packed_rows(PackedSquares(own))
        results += [own, mean, reference.unpack_squares(mean)]
    return results


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ["operators", "c without AVX-512", "triton"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_all_kernels_give_the_bits_of_those_in_c(name, dtype, monkeypatch):
    use_kernels("c", few_bits.KERNELS, monkeypatch)
    expected = take_means(dtype)
    use_kernels(name, few_bits.KERNELS, monkeypatch)
    monkeypatch.setattr(segments, "PIECE_BLOCKS", 7)
    torch.testing.assert_close(take_means(dtype), expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("replicas", [2, 33, 100])
def test_the_mean_of_squares_keeps_their_sum(replicas):
    values = noise(0, replicas, 2560) * noise(1, replicas, 2560).exp()
    (mean,) = mean_of_packed_rows(PackedSquares(packed_squares(values)))
    total = reference.unpack_squares(mean).sum().item()
    assert total == pytest.approx(values.square().mean(0).sum().item(), rel=0.03)


@pytest.mark.parametrize("decades", [0, 1, 3, 8, 24])
def test_the_error_of_a_square_follows_from_the_range_of_its_block(decades):
    values = 10 ** (decades / 2 * noise(0, 500, 64).erf()) * noise(1, 500, 1).exp()
    values[noise(2, 500, 64) > 1] = 0
    found = reference.unpack_squares(packed_squares(values))
    assert torch.equal(found == 0, values == 0)
    # A band has half of the range and at least 6 intervals, which are rounded up by at most a quarter.
    spacing = max(1.25 * (decades * math.log2(10) + 0.15) / 6, 1 / 8)
    doublings = (found / values.square())[values != 0].log2()
    # Rounding and keeping the sum add half of that each. The bits of a float are within 0.09 of its logarithm, and the
    # highest level is sent in eighths of a doubling.
    assert doublings.abs().max() <= spacing + 0.09 + 1 / 16
    torch.testing.assert_close(found.sum(1), values.square().sum(1), rtol=2 ** (0.09 + 1 / 16) - 1, atol=0)


@pytest.mark.parametrize("neighbors", [1, 30, 1e3, 1e8, 1e16])
@pytest.mark.parametrize("every", [2, 8, 64])
def test_squares_beside_large_ones_are_right_on_average(neighbors, every):
    is_small = torch.arange(64) % every != 0
    values = noise(0, 1000, 64) * torch.where(is_small, 1, neighbors)
    found = reference.unpack_squares(packed_squares(values))
    # Each band keeps its sum, but near neighbors share their band with some of the small values.
    tolerance = 0.1 if 1 < neighbors < 1e8 else 0.02
    for band in (is_small, ~is_small):
        assert found[:, band].mean() / values[:, band].square().mean() == pytest.approx(1, abs=tolerance)


@pytest.mark.sampled(3, shift=2)
@pytest.mark.parametrize("name", ["c", "triton", "operators"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("rows", "has_mean"), [(1, False), (1, True), (3, False), (2, True)])
def test_squares_are_replaced_in_many_tensors_at_once(name, dtype, rows, has_mean, monkeypatch):
    use_kernels(name, few_bits.KERNELS, monkeypatch)
    values = [noise(seed, rows, length).to(dtype) for seed, length in enumerate(LENGTHS)]
    means = [packed_squares(noise(seed + 9, 1, length))[0] for seed, length in enumerate(LENGTHS)]
    moments = [noise(seed + 5, rows, length).abs().to(dtype) for seed, length in enumerate(LENGTHS)]
    weights = [0.5, 0.25, 0.0, 0.5, 0.5]
    expected = []
    for own, mean, moment, weight in zip(values, means, moments, weights, strict=True):
        own = own.float().square()
        squares = reference.unpack_squares(mean)[: own.shape[1]] if has_mean and len(mean) else 0
        expected.append(torch.maximum(moment + weight * (squares - own), weight * 0.25 * own).to(dtype))
    mean = torch.cat(means) if has_mean else None
    spans = segments.Spans(LENGTHS)
    replacements = Replacements(TensorList(moments), np.array(weights), mean, TensorList(values), rows, spans)
    few_bits.replace_squares(replacements, 0.25)
    torch.testing.assert_close(moments, expected)


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize("name", ["c", "triton", "operators"])
@pytest.mark.parametrize("rows", [1, 2])
def test_squares_of_many_tensors_are_packed_in_any_pieces(name, rows, monkeypatch):
    use_kernels(name, few_bits.KERNELS, monkeypatch)
    dtypes = [torch.float32, torch.float32, torch.float64, torch.bfloat16, torch.float32]
    triples = [noise(length, 3, rows, length).to(dtype).abs() for length, dtype in zip(LENGTHS, dtypes, strict=True)]
    factors = [2.0, 0.0, 1.5, 3.0, 2.0]
    expected = [
        packed_squares(values, Floor(momentum, moment, factor) if factor else None, limit=1.7)
        for (values, momentum, moment), factor in zip(triples, factors, strict=True)
    ]
    found = torch.zeros_like(torch.cat(expected, dim=1))
    values, momenta, moments = map(TensorList, zip(*triples, strict=True))
    gradients = few_bits.Gradients(values, found, segments.Spans(LENGTHS), momenta, moments, np.array(factors))
    for blocks in (range(7), range(7, 30), range(30, 99)):
        few_bits.pack_squares(gradients, values.forms.is_present, 1.7, blocks)
    assert torch.equal(found, torch.cat(expected, dim=1))


@pytest.mark.parametrize("name", ["c", "triton", "operators"])
@pytest.mark.parametrize("layout", ["contiguous", "channels last", "rows apart", "stacked kernels", "transposed"])
def test_updates_follow_their_equations_and_leave_infinite_values_alone(name, layout, monkeypatch):
    use_kernels(name, updates.KERNELS, monkeypatch)
    tensors = list(noise(0, 4, 3, 4, 9, 11))
    if layout == "channels last":
        tensors = [tensor.contiguous(memory_format=torch.channels_last) for tensor in tensors]
    elif layout == "rows apart":
        tensors[0] = torch.cat([tensors[0]] * 2, dim=1)[:, :4]
    elif layout == "stacked kernels":
        tensors = list(noise(0, 4, 2, 5, 3, 3, 4).movedim(-1, 3))
        tensors[0] = noise(2, 4, 5, 3, 3, 4).movedim(-1, 2)[::2]
        assert elementwise(*(TensorList([tensor]).forms for tensor in tensors)).rows.tolist() == [2]
    elif layout == "transposed":
        tensors[0] = tensors[0].transpose(1, 2).contiguous().transpose(1, 2)
    x, copy, momentum, roots = tensors
    is_masked = noise(1, *x.shape) > 1
    expected_x = (0.9 * copy + 3 * (x - 0.9 * copy)).masked_fill(is_masked, -math.inf)
    expected_momentum = momentum + 0.5 * roots.abs() * ~is_masked
    x[is_masked] = copy[is_masked] = -math.inf
    updates.scale_updates(TensorList([x]), TensorList([copy]), np.array([3.0]), 0.9)
    torch.testing.assert_close([x, copy], [expected_x, expected_x])
    updates.correct_momenta(corrections_of(x, copy + 1, momentum, roots.square(), 0.5))
    torch.testing.assert_close(momentum, expected_momentum)
    torch.testing.assert_close(updates.lerp(x, x + 4, 0.75), x + 3)


def test_squares_in_the_second_format_are_read_as_release_0_4_read_them():
    sizes, examples = torch.load(Path(__file__).parents[1] / "released/few_bits_format_2.pt")
    squares = [(bits, packed, values) for bits, is_square, packed, values in examples if is_square]
    assert [bits for bits, *_ in squares] == [1, 2]
    for bits, packed, values in squares:
        assert torch.equal(squares_in_format_2(packed, sizes, bits), values)
