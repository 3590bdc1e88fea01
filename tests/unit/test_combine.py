"""The arithmetic of an average: by compiled functions, and by PyTorch's where there are none."""

from itertools import pairwise

import numpy as np
import pytest
import torch

from hvd_gossip.graphs import MatrixTopology, Row, ring, schedule
from hvd_gossip.mixing.dtypes import round_to
from hvd_gossip.mixing.kernels import compiled_mean
from hvd_gossip.mixing.kernels.weighted_average import MatrixAverage, WeightedAverage, WeightedMean, rounded

LENGTHS = [0, 1, 7, 255, 256, 257, 511, 512, 513, 5000]
BOTH = [torch.float32, torch.float64]


@pytest.fixture(params=["compiled", "torch"])
def by(request, monkeypatch):
    if request.param == "torch":
        monkeypatch.setattr(compiled_mean, "library", lambda: None)
    elif compiled_mean.library() is None:
        pytest.skip("the package was installed without a compiler")
    return request.param


def terms_of(count, length, dtype, seed=0):
    return list(torch.randn(count, length, dtype=dtype, generator=torch.Generator().manual_seed(seed)))


def row_of(weights):
    others = np.arange(1, len(weights))
    return Row(weights[0], others, np.array(weights[1:], dtype=float), others)


@pytest.mark.parametrize("dtype", [*BOTH, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("length", LENGTHS)
@pytest.mark.parametrize("weights", [[1.0], [0.9, 0.1], [0.1, 0.9], [1 / 3] * 3, [0.2, 0.5, 0.1, 0.2], [1 / 17] * 17])
def test_a_mean_is_the_sum_of_weighted_terms(by, dtype, length, weights):
    terms = terms_of(len(weights), length, dtype)
    expected = sum(w * t.to(torch.float64) for w, t in zip(weights, terms, strict=True))
    out = torch.empty(length, dtype=dtype)
    WeightedMean(weights).compute(out, terms)
    largest = max((float(t.abs().max()) for t in terms if length), default=1.0)
    torch.testing.assert_close(out.double(), expected, rtol=0, atol=2 * len(weights) * torch.finfo(dtype).eps * largest)


@pytest.mark.parametrize("dtype", BOTH)
def test_weights_that_do_not_sum_to_one(by, dtype):
    terms = terms_of(3, 700, dtype)
    out = torch.empty(700, dtype=dtype)
    WeightedMean([0.5, 1.5, 2.0]).compute(out, terms)
    torch.testing.assert_close(out, 0.5 * terms[0] + 1.5 * terms[1] + 2 * terms[2])


@pytest.mark.parametrize("dtype", BOTH)
@pytest.mark.parametrize("weights", [[1 / 3] * 3, [0.1] * 10, [1 / 7] * 7, [0.0, 1.0, 0.0], [0.3, 0.7]])
def test_equal_terms_stay_as_they_are(by, dtype, weights):
    value = terms_of(1, 1000, dtype)[0]
    out = torch.empty_like(value)
    WeightedMean(weights).compute(out, [value.clone() for _ in weights])
    assert torch.equal(out, value)


@pytest.mark.parametrize("dtype", BOTH)
@pytest.mark.parametrize("weights", [[1.0], [0.5, 0.5], [0.25] * 4])
def test_the_result_may_take_the_place_of_the_first_term(by, dtype, weights):
    terms = terms_of(len(weights), 1300, dtype)
    apart = torch.empty(1300, dtype=dtype)
    WeightedMean(weights).compute(apart, terms)
    WeightedMean(weights).compute(terms[0], terms)
    assert torch.equal(apart, terms[0])


@pytest.mark.parametrize("dtype", BOTH)
def test_the_cut_into_pieces_changes_no_bit(by, dtype):
    weights = [0.4, 0.35, 0.25]
    terms, whole = terms_of(3, 3001, dtype), torch.empty(3001, dtype=dtype)
    WeightedMean(weights).compute(whole, terms)
    parts = torch.empty_like(whole)
    for begin, end in pairwise([0, 1, 4, 100, 611, 612, 2000, 3001]):
        WeightedMean(weights).compute(parts[begin:end], [t[begin:end] for t in terms])
    assert torch.equal(whole, parts)


def test_what_has_no_weight_is_not_looked_at(by):
    good, bad = torch.ones(600), torch.full((600,), torch.nan)
    out = torch.empty(600)
    for weights, terms in [([0.0, 1.0], [bad, good]), ([0.5, 0.0, 0.5], [good, bad, good])]:
        WeightedMean(weights).compute(out, terms)
        assert torch.equal(out, good)
    WeightedMean([0.0, 0.0]).compute(out, [bad, bad])
    assert torch.equal(out, torch.zeros(600))


def test_a_term_of_all_weight_is_taken_as_it_is(by):
    """However large what was there before: 1e30 + (x - 1e30) would be 0."""
    out, value = torch.empty(600), terms_of(1, 600, torch.float32)[0]
    WeightedMean([1e-30, 1.0]).compute(out, [torch.full((600,), 1e20), value])
    torch.testing.assert_close(out, value + 1e-10, rtol=1e-6, atol=1e-9)


def test_many_rows_at_once_are_what_each_is_by_itself():
    if compiled_mean.library() is None:
        pytest.skip("the package was installed without a compiler")
    terms = terms_of(4, 1500, torch.float32)
    rows = [[0, 3, 1], [1, 0], [2], [3, 0, 1, 2]]
    means = [WeightedMean([1 / len(row)] * len(row)) for row in rows]
    outs = list(torch.empty(4, 1500))
    starts = np.cumsum([0, *map(len, rows)])
    made = compiled_mean.CompiledMeans(np.concatenate([mean.fractions for mean in means]), starts, np.concatenate(rows))
    made.compute(outs, terms)
    for out, row, mean in zip(outs, rows, means, strict=True):
        alone = torch.empty(1500)
        mean.compute(alone, [terms[index] for index in row])
        assert torch.equal(out, alone)


def test_weights_of_any_sign_whose_partial_sums_vanish(by):
    terms = terms_of(3, 100, torch.float64)
    out = terms[0].clone()
    WeightedAverage(row_of([-1.0, 1.0, 1.0])).compute(out, terms[0], terms[1:])
    assert torch.allclose(out, terms[1] + terms[2] - terms[0], atol=1e-14)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_rounded_parts_leave_replicas_that_agree(by, dtype):
    value = terms_of(1, 100, torch.float32)[0]
    out = torch.empty_like(value)
    WeightedAverage(row_of([0.5, 0.25, 0.25]), dtype).compute(out, value, [value.to(dtype), value.to(dtype)])
    torch.testing.assert_close(out, value, rtol=1e-7, atol=1e-7)


SHORT = [torch.bfloat16, torch.float16]


def bits(values):
    return values.nan_to_num(7.0, torch.inf, -torch.inf).view(torch.int16 if values.itemsize == 2 else torch.int32)


@pytest.mark.parametrize("dtype", SHORT)
def test_every_short_number_and_every_tie_is_rounded_as_by_torch(by, dtype):
    every = torch.arange(-(2**15), 2**15, dtype=torch.int16).view(dtype)
    wide = every.float().view(torch.int32)
    half_unit = 1 << (15 if dtype == torch.bfloat16 else 12)
    near = [wide + shift for shift in (0, 1, half_unit - 1, half_unit, half_unit + 1)]
    anywhere = torch.randint(-(2**31), 2**31, (100_000,), generator=torch.Generator().manual_seed(0)).int()
    between_subnormals = (torch.arange(4100) * 2.0**-26).view(torch.int32)
    values = torch.cat([*near, anywhere, between_subnormals]).view(torch.float32)
    assert torch.equal(bits(rounded(values, dtype)), bits(round_to(values, dtype)))
    out = torch.empty_like(every)
    WeightedMean([1.0]).compute(out, [every])
    assert torch.equal(bits(out), bits(every))


@pytest.mark.parametrize("dtype", SHORT)
@pytest.mark.parametrize("weights", [[1.0], [0.5, 0.5], [0.0, 0.25, 0.75], [1 / 7] * 7])
def test_rounded_differences_are_added_wherever_they_were_rounded(by, dtype, weights):
    own, *parts = terms_of(len(weights), 1300, torch.float32)
    average, early, late = WeightedAverage(row_of(weights), dtype), torch.empty(1300), own.clone()
    average.compute(early, own, [part.to(dtype) for part in parts])
    average.compute(late, late, parts)
    assert torch.equal(early, late)
    differences = [part.to(dtype).double() - own.to(dtype).double() for part in parts]
    expected = own.double() + sum(w * difference for w, difference in zip(weights[1:], differences, strict=True))
    torch.testing.assert_close(late.double(), expected, rtol=0, atol=2e-6)


@pytest.mark.parametrize(
    ("dtype", "compression"), [*((torch.float32, short) for short in SHORT), *((short, None) for short in SHORT)]
)
@pytest.mark.parametrize(
    "graph", [ring(5), MatrixTopology("no own weight", (1 - np.eye(5)) / 4)], ids=["ring", "others"]
)
def test_all_rows_in_place_are_what_each_rank_computes_of_short_numbers(by, dtype, compression, graph):
    before = terms_of(5, 1300, dtype)
    vectors = [vector.clone() for vector in before]
    MatrixAverage(graph, compression).prepare(vectors)()
    for rank, vector in enumerate(vectors):
        row, alone = graph.row(rank), torch.empty_like(vector)
        WeightedAverage(row, compression).compute(alone, before[rank], [before[j] for j in row.sources])
        assert torch.equal(vector, alone)


@pytest.mark.parametrize("graph", ["random_ring", "random_matching"])
@pytest.mark.parametrize("compression", [None, torch.bfloat16])
@pytest.mark.parametrize("n", [2, 3, 7])
def test_a_random_round_is_computed_as_its_matrix_is(by, graph, compression, n):
    for topology in map(schedule(graph, n), range(4)):
        results = terms_of(n, 700, torch.float32), terms_of(n, 700, torch.float32)
        for one, vectors in zip((topology, MatrixTopology("the same", topology.matrix())), results, strict=True):
            MatrixAverage(one, compression).prepare(vectors)()
        assert all(map(torch.equal, *results))


def test_a_gpu_or_rounded_float64_is_for_torch():
    assert not compiled_mean.can_average(torch.empty(3, dtype=torch.float64), torch.bfloat16)
    assert not compiled_mean.can_average(torch.empty(3, device="meta"))
