"""MatrixTopology: invalid matrices, the key of its edges, and its own copy of the matrix."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import scipy.sparse as sp
from hypothesis import given, settings, strategies as st

from hvd_gossip.graphs import MatrixTopology, schedule

MASKS = st.lists(st.booleans(), min_size=6, max_size=6)


def weighted(mask: list[bool], seed: int) -> np.ndarray:
    """Random weights on the diagonal and on the chosen ones of the six edges of three replicas."""
    W = np.eye(3)
    W[~np.eye(3, dtype=bool)] = mask
    W *= np.random.default_rng(seed).uniform(0.1, 1, (3, 3))
    return W / W.sum(axis=1, keepdims=True)


@pytest.mark.parametrize(
    ("matrix", "message"),
    [
        (np.full((2, 3), 1 / 3), r"graph 'custom': the matrix must be square, but got shape \(2, 3\)"),
        (np.array([1.0]), "the matrix must be square"),
        (np.array([[1.5, -0.5], [0, 1]]), "graph 'custom': weights must be finite and not negative"),
        (np.array([[np.nan, 1], [0, 1]]), "weights must be finite"),
        (np.array([[1, 0], [0, np.inf]]), "weights must be finite"),
        (np.array([[1, 0], [0.25, 0.5]]), r"graph 'custom': row 1 sums to 0\.75, expected 1\. W\[i, j\] is"),
        (np.array([[0.5, 0.5], [0, 0]]), r"row 1 sums to 0\.0, expected 1"),
        (np.array([[0.5, 1], [0.5, 0]]), r"row 0 sums to 1\.5, expected 1"),
        (np.zeros((0, 0)), "got n = 0, expected an integer number of replicas of at least 1"),
    ],
    ids=["not square", "one dimension", "negative", "nan", "inf", "small sum", "zero row", "column sums", "empty"],
)
def test_invalid_matrices_are_refused(matrix: np.ndarray, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        MatrixTopology("custom", matrix)


@settings(deadline=None)
@given(MASKS, MASKS, st.integers(0, 100))
def test_the_key_is_equal_iff_the_edges_are(mask_a: list[bool], mask_b: list[bool], seed: int) -> None:
    a, b = MatrixTopology("a", weighted(mask_a, seed)), MatrixTopology("b", weighted(mask_b, seed + 1))
    assert (a.edge_key == b.edge_key) == (mask_a == mask_b)
    assert a.edge_key == MatrixTopology("c", weighted(mask_a, seed + 2)).edge_key


def test_self_weights_do_not_change_the_key() -> None:
    swap, average = np.array([[0.0, 1], [1, 0]]), np.full((2, 2), 0.5)
    assert MatrixTopology("swap", swap).edge_key == MatrixTopology("average", average).edge_key


def test_an_edge_of_weight_zero_is_no_edge() -> None:
    explicit = sp.csr_array((np.array([1.0, 0.0, 1.0]), np.array([0, 1, 1]), np.array([0, 2, 3])), shape=(2, 2))
    topology = MatrixTopology("custom", explicit)
    assert len(topology.row(0).sources) == len(topology.row(1).destinations) == 0
    assert topology.edge_key == MatrixTopology("custom", np.eye(2)).edge_key


def test_entries_given_twice_are_one_edge() -> None:
    twice = sp.csr_array((np.array([0.5, 0.25, 0.25, 1.0]), np.array([0, 1, 1, 1]), np.array([0, 3, 4])), shape=(2, 2))
    row = MatrixTopology("custom", twice).row(0)
    assert (row.sources.tolist(), row.source_weights.tolist()) == ([1], [0.5])


@pytest.mark.parametrize("convert", [np.array, sp.csr_array, sp.csc_array, sp.coo_array])
def test_the_topology_has_its_own_copy_of_the_matrix(convert: Any) -> None:
    given_matrix = convert(np.array([[0.5, 0.5], [0.25, 0.75]]))
    topology = MatrixTopology("custom", given_matrix)
    values = given_matrix if convert is np.array else given_matrix.data
    values[:] = 9
    topology.matrix().data[:] = 7
    assert topology.row(0).source_weights.tolist() == [0.5]
    assert topology.matrix().toarray().tolist() == [[0.5, 0.5], [0.25, 0.75]]


ROUNDINGS = [np.float32, lambda w: w.round(3), lambda w: w.round(6), lambda w: np.char.mod("%.4g", w).astype(float)]


@pytest.mark.parametrize("rounded", ROUNDINGS)
@pytest.mark.parametrize(("spec", "n"), [("complete", 3), ("ring", 96), ("exponential", 24), ("star", 7)])
def test_rounded_fractions_are_restored(rounded: Any, spec: str, n: int) -> None:
    W = schedule(spec, n)(0).matrix().toarray()
    np.testing.assert_allclose(MatrixTopology("W", rounded(W)).matrix().toarray(), W, rtol=1e-14)


@pytest.mark.parametrize("rounded", ROUNDINGS)
def test_other_rounded_matrices_keep_their_properties(rounded: Any) -> None:
    random = np.random.RandomState(0)
    directed = sum(weight * np.eye(9)[random.permutation(9)] for weight in random.dirichlet([5] * 5))
    for W in (directed, (directed + directed.T) / 2, random.dirichlet([5] * 9, 9)):
        exact, found = MatrixTopology("W", W), MatrixTopology("W", rounded(W))
        assert (found.symmetric, found.doubly_stochastic) == (exact.symmetric, exact.doubly_stochastic)
        assert found.edge_key == exact.edge_key
        np.testing.assert_allclose(found.matrix().sum(axis=1), 1, rtol=1e-12)
        np.testing.assert_allclose(found.matrix().toarray(), W, atol=9 * abs(rounded(W) - W).max())


@pytest.mark.parametrize("row", [[0.3, 0.3, 0.3], [0.333, 0.333, 0.331], [0.5, 0.25, 0.26]])
def test_a_mistake_is_not_taken_for_rounding(row: list[float]) -> None:
    with pytest.raises(ValueError, match="row 0 sums to"):
        MatrixTopology("W", [row] * 3)
