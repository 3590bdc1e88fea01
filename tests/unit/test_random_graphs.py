"""Random graphs: their distributions, and that a seed gives the same graph on every machine."""

from __future__ import annotations

import hashlib
from itertools import combinations

import numpy as np
import pytest
from hypothesis import assume, given, settings, strategies as st

from hvd_gossip import graphs
from hvd_gossip.graphs import Topology, erdos_renyi, random_regular, ring_lattice, watts_strogatz
from hvd_gossip.graphs.seeds import hash64
from hvd_gossip.graphs.stationary import closed_classes
from hvd_gossip.utils.spec_string import with_option


def edge_mask(topology: Topology) -> np.ndarray:
    """Whether i receives from j, a bool array of shape [n, n]."""
    W = topology.matrix().toarray()
    return (W > 0) & ~np.eye(topology.n, dtype=bool)


@settings(deadline=None)
@given(st.integers(2, 40), st.integers(1, 39), st.integers(0, 100))
def test_regular_graphs_are_simple_and_regular(n: int, d: int, seed: int) -> None:
    assume(d < n and n * d % 2 == 0 and (d > 1 or n == 2))
    assert (edge_mask(random_regular(n, d, seed)).sum(axis=1) == d).all()


def test_random_regular_graphs_expand() -> None:
    """Friedman: the second eigenvalue of the adjacency matrix is about 2 sqrt(d - 1)."""
    for d in (3, 4, 6):
        W = random_regular(500, d, seed=1).matrix().toarray()
        second = np.sort(np.abs(np.linalg.eigvalsh(W)))[-2]
        assert second <= (2.15 * np.sqrt(d - 1) + 1) / (d + 1)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_all_regular_graphs_are_about_equally_likely() -> None:
    """There are 70 connected labeled cubic graphs of 6 nodes: 60 prisms and 10 of the kind K(3,3)."""
    counts: dict[bytes, int] = {}
    for seed in range(2800):
        key = edge_mask(random_regular(6, 3, seed)).tobytes()
        counts[key] = counts.get(key, 0) + 1
    assert len(counts) == 70
    assert max(counts.values()) < 4 * min(counts.values())


@pytest.mark.parametrize("p", [0.2, 0.5, 1.0])
def test_pairs_are_connected_with_probability_p(p: float) -> None:
    n, pairs = 60, 60 * 59 / 2
    edge_counts = [edge_mask(erdos_renyi(n, p, seed)).sum() / 2 for seed in range(40)]
    deviation = np.sqrt(pairs * p * (1 - p) / len(edge_counts))
    assert abs(np.mean(edge_counts) - pairs * p) <= 4 * deviation


@pytest.mark.exhaustive
@pytest.mark.slow
def test_pairs_are_connected_independently() -> None:
    """No two edges are correlated, whether they share a replica or not."""
    masks = np.array([edge_mask(erdos_renyi(12, 0.5, seed)) for seed in range(1500)])
    edges = np.array([masks[:, i, j] for i, j in combinations(range(12), 2)], dtype=float)
    correlation = np.corrcoef(edges) - np.eye(len(edges))
    assert np.abs(correlation).max() < 5 / np.sqrt(1500)


@settings(deadline=None)
@given(st.integers(3, 40), st.integers(1, 10), st.floats(0, 1), st.integers(0, 20))
def test_rewired_edges_keep_their_number_and_their_start(n: int, half: int, p: float, seed: int) -> None:
    assume(2 * half < n)
    mask = edge_mask(watts_strogatz(n, 2 * half, p, seed))
    assert mask.sum() == n * 2 * half
    assert (mask.sum(axis=1) >= half).all()


def test_a_small_world_without_rewiring_is_the_lattice() -> None:
    for n, k in ((8, 4), (21, 6), (5, 4)):
        assert np.array_equal(edge_mask(watts_strogatz(n, k, p=0)), edge_mask(ring_lattice(n, k)))


@pytest.mark.parametrize("p", [0.1, 0.5])
def test_the_fraction_of_rewired_edges_is_p(p: float) -> None:
    n, k = 2000, 6
    stayed = (edge_mask(watts_strogatz(n, k, p, seed=1)) & edge_mask(ring_lattice(n, k))).sum() / (n * k)
    assert stayed == pytest.approx(1 - p, abs=4 * np.sqrt(p * (1 - p) / (n * k / 2)) + k / n)


SPECS = ("random_regular:d=4", "erdos_renyi", "watts_strogatz:k=4,p=0.3", "d_equistatic", "u_equistatic:m=3")


@pytest.mark.parametrize("spec", SPECS)
def test_the_seed_determines_the_graph(spec: str) -> None:
    topology, copy, different = (graphs.schedule(spec, 64, seed)(0) for seed in (7, 7, 8))
    assert np.array_equal(topology.matrix().toarray(), copy.matrix().toarray())
    assert topology.edge_key == copy.edge_key
    assert not np.array_equal(edge_mask(topology), edge_mask(different))
    assert topology.edge_key != different.edge_key
    seeded = graphs.schedule(with_option(spec, seed=7), 64, seed=99)(0)
    assert np.array_equal(topology.matrix().toarray(), seeded.matrix().toarray())


@pytest.mark.parametrize("spec", ["hierarchical:outer", "alternating:outer", "periodic:base", "matcha:base"])
def test_the_seed_determines_a_random_inner_graph(spec: str) -> None:
    n = 100 if spec.endswith("outer") else 10
    schedule_a, copy, schedule_b = (graphs.schedule(f"{spec}=random_regular:d=3", n, seed) for seed in (7, 7, 8))
    masks = [[edge_mask(schedule(t)) for t in range(8)] for schedule in (schedule_a, copy, schedule_b)]
    assert np.array_equal(masks[0], masks[1])
    assert not np.array_equal(np.any(masks[0], axis=0), np.any(masks[2], axis=0))


@pytest.mark.parametrize(
    ("spec", "digest"),
    [
        ("random_regular:d=4", "5c251de15c242c5b"),
        ("erdos_renyi", "011dd76eccfe68ac"),
        ("watts_strogatz:k=4,p=0.3", "34605863d3868b4c"),
        ("d_equistatic", "8e2e59cd45c00970"),
        ("random_ring", "9f7fc75ca157f98c"),
        ("random_matching", "d5bdf6b44cdccb21"),
        ("ou_equidyn", "822bed383fe9f99f"),
    ],
)
def test_a_seed_gives_the_same_graph_on_every_machine(spec: str, digest: str) -> None:
    """Ranks may run on different machines with different versions, so the edges of seed 1, round 3 are fixed here."""
    packed = np.packbits(edge_mask(graphs.schedule(spec, 24, seed=1)(3))).tobytes()
    assert hashlib.sha256(packed).hexdigest()[:16] == digest


def edges(topology: Topology) -> list[tuple[int, int]]:
    return [(int(i), int(j)) for i, j in np.argwhere(np.triu(edge_mask(topology)))]


def test_known_edges_of_a_seed() -> None:
    regular_edges = [(0, 3), (0, 5), (0, 7), (1, 2), (1, 6), (1, 7), (2, 5), (2, 6), (3, 4), (3, 5), (4, 6), (4, 7)]
    assert edges(random_regular(8, 3, seed=1)) == regular_edges
    rewired_edges = [(0, 5), (1, 2), (1, 4), (1, 7), (2, 3), (2, 5), (3, 4), (4, 6)]
    assert edges(watts_strogatz(8, 2, p=0.5, seed=2)) == rewired_edges


def test_the_hash_of_pairs_is_splitmix64() -> None:
    """The first numbers of its stream from 0, as published with the generator."""
    steps = np.arange(4, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    published = [0xE220A8397B1DCDAF, 0x6E789E6AA1B965F4, 0x06C45D188009454F, 0xF88BB8A8724C81EC]
    assert hash64(steps).tolist() == published


@pytest.mark.parametrize("n", [1000, 20_002])
def test_regular_graphs_are_connected_or_refused(n: int) -> None:
    """A random 2-regular graph is a set of rings, and hardly ever a single one."""
    try:
        topology = random_regular(n, 2, seed=0)
    except ValueError as error:
        assert "is connected" in str(error)
    else:
        assert len(closed_classes(topology)) == 1
