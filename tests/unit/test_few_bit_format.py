"""The format of gossip's differences and squares, and the kernels for it and for the updates."""

import math
from pathlib import Path

import pytest
import torch
from kernel_choice import use_kernels

from hvd_gossip.compat.few_bits import unpack_differences
from hvd_gossip.compression import few_bits
from hvd_gossip.compression.few_bits import Floor, Format, PackedVectors, Replacement, Source
from hvd_gossip.mixing.kernels import segments, updates
from hvd_gossip.mixing.packed_means import Place, mean_of_packed_rows

# The interpreter computes with NumPy, which warns of infinities.
pytestmark = pytest.mark.filterwarnings("ignore:(overflow|invalid value|divide by zero) encountered")
CPU = torch.device("cpu")
DIFFERENCES = [Format(bits, is_square=False) for bits in range(1, 9)]
SQUARES = [Format(bits, is_square=True) for bits in (1, 2)]


def noise(seed, *shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def awkward_values(seed, rows, length):
    """Return values of all magnitudes, with zeros, empty blocks, denormal numbers and some that are not finite."""
    values = noise(seed, rows, length) * 10 ** (4 * noise(0, length))
    values[noise(seed + 1, rows, length) > 0.5] = 0
    values[:, :64] = 0
    values[:, 64:128] *= 1e-38
    values[:, 192:256] = noise(seed, rows, 64)
    values[0, 130] = 3e38
    values[0, 300 + seed :: 450] = (math.inf, -math.inf, math.nan)[seed % 3]
    return values


def packed(values, sizes, form, anchor=None, floor=None):
    source = Source(values, few_bits.new_packed(len(values), sizes, form), sizes, anchor, floor)
    few_bits.pack([source], form, limit=1.7)
    return source


def rounded(values, sizes, form):
    return few_bits.unpack(packed(values, sizes, form).packed, sizes, form)[:, : values.shape[1]]


def take_means(form, dtype, length=1100):
    sizes = few_bits.new_sizes(length, CPU)
    anchor = None if form.is_square else awkward_values(7, 1, length)[0].nan_to_num(0, 0, 0) / 4
    leftovers = None if form.is_square else {}
    results = []
    for step in range(3):
        # The rows of a matrix may lie further apart than their length.
        memory = torch.full((3, length + 64), 7, dtype=dtype)
        values = memory[:, :length].copy_(awkward_values(step, 3, length))
        momentum, moment = (awkward_values(step + seed, 3, length).to(dtype) for seed in (4, 5))
        floor = Floor(momentum, moment.square(), 2.3) if form.is_square and step else None
        source = packed(values, sizes, form, anchor, floor)
        (mean,) = mean_of_packed_rows(PackedVectors([source.packed], form, [sizes], leftovers=leftovers))
        results += [source.packed, mean, few_bits.unpack(source.packed, sizes, form)]
        if form.is_square:
            few_bits.learn_sizes(sizes, mean, form)
        else:
            few_bits.apply_mean([source], mean, form.bits, torch.tensor([True, step != 1, True]))
            results += [memory, anchor.clone(), *(leftover.clone() for leftover in leftovers.values())]
        results.append(sizes.clone())
    return results


MAIN_FORMATS = [(DIFFERENCES[0], torch.float32), (DIFFERENCES[4], torch.bfloat16), (SQUARES[1], torch.float32)]
OTHER_FORMATS = [
    *((form, torch.float32) for form in DIFFERENCES[1:] + SQUARES[:1]),
    (DIFFERENCES[1], torch.bfloat16),
    (DIFFERENCES[3], torch.float16),
    (DIFFERENCES[2], torch.float64),
    (SQUARES[1], torch.bfloat16),
]


@pytest.mark.parametrize(
    ("name", "form", "dtype"),
    [
        *(("operators", *case) for case in MAIN_FORMATS + OTHER_FORMATS),
        *(("triton", *case) for case in MAIN_FORMATS),
        *(pytest.param("triton", *case, marks=pytest.mark.exhaustive) for case in OTHER_FORMATS),
    ],
    ids=str,
)
def test_all_kernels_give_the_bits_of_those_in_c(name, form, dtype, monkeypatch):
    use_kernels("c", few_bits.KERNELS, monkeypatch)
    expected = take_means(form, dtype)
    use_kernels(name, few_bits.KERNELS, monkeypatch)
    monkeypatch.setattr(segments, "PIECE_BLOCKS", 7)
    torch.testing.assert_close(take_means(form, dtype), expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("form", DIFFERENCES, ids=str)
@pytest.mark.parametrize("seed", range(3))
def test_no_error_is_larger_than_its_value_whatever_the_sizes(form, seed):
    values = awkward_values(seed, 4, 2000)
    sizes = few_bits.first_sizes(10 ** (5 * noise(seed + 9, 2000)))
    expected = values.nan_to_num(0, 0, 0).double()
    assert ((rounded(values, sizes, form) - expected).abs() <= expected.abs() * (1 + 1e-6)).all()


@pytest.mark.parametrize(("bits", "limit"), [(1, 0.6), (2, 0.17), (3, 0.05), (4, 0.013), (5, 0.003), (8, 0.0001)])
@pytest.mark.parametrize("neighbors", [1, 1e4, 1e8, 1e16])
def test_once_sizes_are_known_the_error_does_not_grow_with_the_neighbors(bits, limit, neighbors):
    scales = torch.ones(6400)
    scales[::7] = neighbors
    values = noise(0, 1, 6400) * scales
    error = rounded(values, few_bits.first_sizes(scales), Format(bits, is_square=False)) - values
    assert error[0, scales == 1].square().mean() < limit * (1 if neighbors == 1 else 4)


def test_what_a_sum_rounds_away_is_sent_later():
    form = DIFFERENCES[0]
    sizes = few_bits.new_sizes(640, CPU)
    parts = packed(noise(0, 3, 640), sizes, form).packed
    weights = [0.5, 0.3, 0.2]
    mean = PackedVectors([], form, [sizes], leftovers={})
    sums = few_bits.unpack(torch.stack([mean.sum(parts, weights, Place(0, 0, ())) for _ in range(200)]), sizes, form)
    exact = torch.tensor(weights) @ few_bits.unpack(parts, sizes, form)
    assert (sums[0] - exact).norm() > 0.2 * exact.norm()
    assert (sums.mean(0) - exact).norm() < 0.02 * exact.norm()


@pytest.mark.parametrize("form", SQUARES, ids=str)
@pytest.mark.parametrize("replicas", [2, 33, 100])
def test_the_mean_of_squares_keeps_their_sum(form, replicas):
    values = noise(0, replicas, 2560) * noise(1, replicas, 2560).exp()
    sizes = few_bits.new_sizes(2560, CPU)
    (mean,) = mean_of_packed_rows(PackedVectors([packed(values, sizes, form).packed], form, [sizes]))
    total = few_bits.unpack(mean[None], sizes, form).sum().item()
    assert total == pytest.approx(values.square().mean(0).sum().item(), rel=0.03)


@pytest.mark.parametrize("form", SQUARES, ids=str)
@pytest.mark.parametrize("seed", range(3))
def test_no_neighbor_inflates_a_square_even_before_sizes_are_known(form, seed):
    values = noise(seed, 4, 2000) * 10 ** noise(0, 2000)
    values[noise(seed + 1, 4, 2000) > 1] = 0
    found = rounded(values, few_bits.new_sizes(2000, CPU), form)
    assert (found <= 512 * values.square()).all()


@pytest.mark.parametrize("name", ["c", "triton", "operators"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_squares_are_replaced_in_many_tensors_at_once(name, dtype, monkeypatch):
    use_kernels(name, few_bits.KERNELS, monkeypatch)
    replacements = []
    expected = []
    for seed, (rows, length) in enumerate([(1, 5), (3, 1100), (1, 64), (2, 2100), (1, 0)]):
        values = noise(seed, rows, length).to(dtype)
        sizes = few_bits.first_sizes(noise(seed, length).exp())
        mean = packed(noise(seed + 9, 1, length), sizes, SQUARES[1]).packed if seed % 2 else None
        moment = noise(seed + 5, rows, length).abs().to(dtype)
        replacements.append(
            Replacement(moment, 0.5, mean if mean is None else mean[0], sizes, values, rows, values.shape)
        )
        own = values.float().square()
        squares = 0 if mean is None else few_bits.unpack(mean, sizes, SQUARES[1])[:, :length]
        expected.append(torch.maximum(moment + 0.5 * (squares - own), 0.5 * 0.25 * own).to(dtype))
    few_bits.replace_squares(replacements, 2, 0.25)
    torch.testing.assert_close([replacement.moment for replacement in replacements], expected)


@pytest.mark.parametrize("name", ["c", "triton", "operators"])
@pytest.mark.parametrize("layout", ["contiguous", "channels last", "rows apart", "transposed"])
def test_updates_follow_their_equations_and_leave_infinite_values_alone(name, layout, monkeypatch):
    use_kernels(name, updates.KERNELS, monkeypatch)
    tensors = list(noise(0, 4, 3, 4, 9, 11))
    if layout == "channels last":
        tensors = [tensor.contiguous(memory_format=torch.channels_last) for tensor in tensors]
    elif layout == "rows apart":
        tensors[0] = torch.cat([tensors[0]] * 2, dim=1)[:, :4]
    elif layout == "transposed":
        tensors[0] = tensors[0].transpose(1, 2).contiguous().transpose(1, 2)
    x, copy, momentum, roots = tensors
    is_masked = noise(1, *x.shape) > 1
    expected_x = (0.9 * copy + 3 * (x - 0.9 * copy)).masked_fill(is_masked, -math.inf)
    expected_momentum = momentum + 0.5 * roots.abs() * ~is_masked
    x[is_masked] = copy[is_masked] = -math.inf
    updates.scale_updates([updates.Update(x, copy, 3.0)], 0.9)
    torch.testing.assert_close([x, copy], [expected_x, expected_x])
    updates.correct_momenta([updates.Correction(x, copy + 1, momentum, roots.square(), 0.5)])
    torch.testing.assert_close(momentum, expected_momentum)
    torch.testing.assert_close(updates.lerp(x, x + 4, 0.75), x + 3)


@pytest.mark.parametrize("name", ["c", "triton", "operators"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("neighbor", [1.0, -1e9, -math.inf])
def test_the_sums_of_blocks_notice_a_change_of_any_value(name, dtype, neighbor, monkeypatch):
    use_kernels(name, updates.KERNELS, monkeypatch)
    values = noise(0, 101).to(dtype)
    values[100] = neighbor
    changed = values + torch.eye(101)[:100]
    moves = (updates.sum_blocks(changed) - updates.sum_blocks(values)).abs().sum(1)
    torch.testing.assert_close(moves, torch.ones(100), rtol=0, atol=0.05)


def test_differences_in_the_first_format_are_read_as_release_0_3_read_them():
    examples = torch.load(Path(__file__).parents[1] / "released/few_bits_format_1.pt")
    assert [bits for bits, _, _ in examples] == list(range(1, 9))
    for bits, packed, values in examples:
        torch.testing.assert_close(unpack_differences(packed, bits)[:, :100], values)
