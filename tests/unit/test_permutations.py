"""Random rounds are those that NumPy draws, whoever computes them: stored runs go on with the same graphs."""

import numpy as np
import pytest

from hvd_gossip.graphs import Permuted, random_ring, ring, schedule, seeds
from hvd_gossip.graphs.families.changing_peers import ShuffledSchedule


@pytest.mark.parametrize("n", [1, 2, 3, 4, 5, 64, 65, 1008, 70_000])
@pytest.mark.parametrize("seed", [0, 1, 2**31 + 5, 2**32 - 1, 2**32, 2**70])
def test_the_compiled_permutation_is_numpys(n, seed):
    if seeds.library() is None:
        pytest.skip("the package was installed without a compiler")
    for purpose in ("random_ring", "random_matching"):
        for first in (0, 77, 2**31, 2**32 - 2, 2**32 - 1):
            for round, drawn in enumerate(seeds.permutations(purpose, seed, n, range(first, first + 2)), first):
                assert (drawn == seeds.generator(purpose, seed, round).permutation(n)).all()


@pytest.mark.parametrize("graph", ["random_ring", "random_matching", "ou_equidyn"])
@pytest.mark.parametrize("n", [1, 2, 5, 8])
def test_rows_ahead_are_those_of_each_round(graph, n):
    graphs = schedule(graph, n)
    for rank in range(n):
        for round, (topology, row) in ShuffledSchedule(graph, graphs(0), 1).rows_ahead(3, rank).items():
            assert topology.name.endswith(f"round {round}")
            assert [np.array(part).tolist() for part in row] == [np.array(part).tolist() for part in topology.row(rank)]


def test_a_round_is_the_permuted_graph_that_checkpoints_know():
    for round in range(5):
        graph = random_ring(9, seed=3)(round)
        plain = Permuted(graph.name, ring(9), seeds.generator("random_ring", 3, round).permutation(9))
        assert graph.fingerprint() == plain.fingerprint()


def test_rounds_and_seeds_are_told_apart():
    assert len({random_ring(4, seed)(round).short_fingerprint for seed in range(9) for round in range(50)}) == 450
