"""BlueFog's names with BlueFog's meanings."""

from __future__ import annotations

import warnings

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.torch.neighbor_ops import hierarchical_neighbor_allreduce as hierarchical

pytestmark = pytest.mark.prefers_four_ranks


def test_neighbor_allgather_on_edges_of_one_call(here):
    """Each rank sends as many rows as its number says to the next one, and rank 0 to nobody but itself."""
    right, left = (here.rank + 1) % here.size, (here.rank - 1) % here.size
    own = torch.full((here.rank + 1, 2), here.rank)
    edges = {"src_ranks": [left], "dst_ranks": [right]} if here.size > 1 else {"src_ranks": [], "dst_ranks": []}
    expected = torch.full((left + 1, 2), left) if here.size > 1 else own[:0]
    assert torch.equal(hvd.neighbor_allgather(own, **edges), expected)
    handle = hvd.neighbor_allgather_nonblocking(own, **edges)
    assert torch.equal(hvd.synchronize(handle), expected)


def test_edges_that_do_not_fit_are_told_on_every_rank(here):
    with pytest.raises(ValueError, match="src_ranks and dst_ranks must be passed together"):
        hvd.neighbor_allgather(torch.ones(1), src_ranks=[])
    with pytest.raises(ValueError, match=f"may only contain other ranks .* but got rank {here.size}"):
        hvd.neighbor_allgather(torch.ones(1), src_ranks=[], dst_ranks=[here.size])
    if here.size > 1:
        with pytest.raises(ValueError, match="edge 0 -> 1 is listed by rank 0 but not by rank 1"):
            hvd.neighbor_allgather(torch.ones(1), src_ranks=[], dst_ranks=[1] if here.rank == 0 else [])


def test_nonblocking_collectives(here):
    x = torch.full((2,), float(here.rank))
    handles = [hvd.allreduce_nonblocking(x, name="a"), hvd.broadcast_nonblocking(x, here.size - 1, name="b")]
    handles.append(hvd.allgather_nonblocking(x, name="c"))
    mean, last, all_values = map(hvd.synchronize, handles)
    assert mean.tolist() == [(here.size - 1) / 2] * 2
    assert last.tolist() == [here.size - 1] * 2
    assert all_values.tolist() == [rank for rank in range(here.size) for _ in "ab"]


@pytest.mark.parametrize("machines", [1, 2])
@pytest.mark.prefers_four_ranks
def test_machines_average_their_means(here, monkeypatch, machines):
    """As if the ranks were on two machines, of which the first keeps 3/4 of its own mean."""
    if here.size < machines:
        pytest.skip("each machine needs a rank")
    per_machine = here.size // machines
    monkeypatch.setattr(hierarchical, "ranks_of_node", lambda world: per_machine)
    x = torch.tensor([float(here.rank), 1.0])
    means = [sum(range(m * per_machine, (m + 1) * per_machine)) / per_machine for m in range(machines)]
    uniform = hvd.hierarchical_neighbor_allreduce(x, graph="complete")
    torch.testing.assert_close(uniform, torch.tensor([sum(means) / machines, 1.0]))
    machine = here.rank // per_machine
    own = 1.0 if machines == 1 else 0.75 - machine / 2
    weights = {1 - machine: 1 - own} if machines == 2 else {}
    weighted = hvd.hierarchical_neighbor_allreduce(x, own, weights, list(weights))
    expected = own * means[machine] + sum(weight * means[other] for other, weight in weights.items())
    torch.testing.assert_close(weighted, torch.tensor([expected, 1.0]))
    halves = {other: weight / 2 for other, weight in weights.items()}
    edges = {"src_machine_weights": halves, "dst_machine_weights": dict.fromkeys(weights, 2.0)}
    torch.testing.assert_close(hvd.hierarchical_neighbor_allreduce(x, self_weight=own, **edges), weighted)
    with pytest.raises(ValueError, match="require both self_weight and src_machine_weights"):
        hvd.hierarchical_neighbor_allreduce(x, 1.0)


OPTIMIZERS = {
    "DistributedAdaptThenCombineOptimizer": {"graph": "complete", "algorithm": "dpsgd"},
    "DistributedAdaptWithCombineOptimizer": {"graph": "complete", "algorithm": "dpsgd:order=awc"},
    "DistributedNeighborAllreduceOptimizer": {"graph": "complete", "algorithm": "dpsgd:order=awc"},
    "DistributedAllreduceOptimizer": {"graph": "complete", "algorithm": "dpsgd:order=awc"},
    "DistributedHierarchicalNeighborAllreduceOptimizer": {"group_size": "node", "algorithm": "dpsgd:order=awc"},
    "DistributedGradientAllreduceOptimizer": {"algorithm": "allreduce", "allreduce_backend": "mpi"},
}


def train(here, wrap) -> torch.Tensor:
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.1), model)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.full((1, 3), float(here.rank))).square().sum().backward()
        optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_optimizers_are_distributed_optimizers_with_options(here, name):
    hvd.set_topology("complete")
    ours = train(here, getattr(hvd, name))
    reference = train(here, lambda optimizer, model: hvd.DistributedOptimizer(optimizer, **OPTIMIZERS[name]))
    assert torch.equal(ours, reference)


def test_local_steps_and_ranks_without_a_common_clock(here):
    hvd.set_topology("ring")
    local = train(here, lambda o, m: hvd.DistributedAdaptThenCombineOptimizer(o, m, num_steps_per_communication=4))
    alone = train(here, lambda optimizer, model: optimizer)
    assert torch.equal(local, alone)
    assert train(here, hvd.DistributedWinPutOptimizer).isfinite().all()
    empty = train(here, lambda o, m: hvd.DistributedAdaptThenCombineOptimizer(o, [m], hvd.CommunicationType.empty))
    assert torch.equal(empty, alone)


def lazy_cycle(n: int) -> np.ndarray:
    """W in which each rank keeps 3/4 and takes 1/4 from the one before it."""
    return 0.75 * np.eye(n) + 0.25 * np.roll(np.eye(n), 1, axis=0)


def test_graphs_of_networkx_keep_their_loops_and_weights(here):
    W, x = lazy_cycle(here.size), torch.eye(here.size, dtype=torch.float64)[here.rank]
    graph = nx.DiGraph(W.T)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert hvd.set_topology(topology=graph, is_weighted=False)
        np.testing.assert_allclose(hvd.neighbor_allreduce(x), (W[here.rank] > 0) / min(2, here.size))
        for is_weighted in (True, None, None):
            hvd.set_topology(graph, is_weighted)
            np.testing.assert_allclose(hvd.neighbor_allreduce(x), W[here.rank])
    assert sum("is_weighted" in str(warning.message) for warning in caught) == (here.rank == 0 and here.size > 1)
    for loaded in (hvd.load_topology(), hvd.load_topology().to_networkx()):
        np.testing.assert_allclose(nx.to_numpy_array(loaded), W.T)
        assert set(loaded.predecessors(0)) == {0, here.size - 1}
        if here.size > 1:
            assert hvd.GetRecvWeights(loaded, 1) == (0.75, {0: 0.25})
            assert hvd.GetSendWeights(loaded, 0) == (0.75, {1: 0.25})


def test_one_end_of_edges_follows_from_the_other(here):
    above, below = list(range(here.rank + 1, here.size)), list(range(here.rank))
    assert hvd.InferSourceFromDestinationRanks(above) == below
    destinations, matrix = hvd.InferDestinationFromSourceRanks(below, construct_adjacency_matrix=True)
    assert destinations == above
    np.testing.assert_allclose(matrix, np.tri(here.size).T / np.arange(1, here.size + 1))


def test_neighbor_allgather_keeps_the_order_of_src_ranks(here):
    others = [(here.rank - shift) % here.size for shift in range(1, here.size)]
    own = torch.full((here.rank + 1,), here.rank)
    for sources in (others, others[::-1]):
        expected = [source for source in sources for _ in range(source + 1)]
        assert hvd.neighbor_allgather(own, src_ranks=sources, dst_ranks=others).tolist() == expected


def test_one_rank_may_ask_for_its_neighbors_alone(here):
    hvd.init()
    if here.rank == 0:
        assert hvd.load_topology().name == "exponential"
        assert hvd.in_neighbor_machine_ranks() == []
    hvd.init(topology_fn=nx.complete_graph)
    assert len(hvd.in_neighbor_ranks()) == here.size - 1


def test_what_is_missing_names_its_replacement(here):
    with pytest.raises(AttributeError, match="algorithm='adpsgd'"):
        hvd.win_create(torch.ones(1), "x")
    with pytest.raises(TypeError, match="pass process_set"):
        hvd.allreduce(torch.ones(1), is_hierarchical_local=True)


def without_updates(here, wrap):
    """Return an optimizer, and a function that takes a step and checks that it has mixed by a matrix."""
    model = nn.Linear(here.size, 1, bias=False)
    optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.0), model)

    def check_step(matrix):
        model.load_state_dict({"weight": torch.eye(here.size)[None, here.rank]})
        optimizer.step()
        np.testing.assert_allclose(model.weight.detach()[0], matrix[here.rank], atol=1e-6)

    return optimizer, check_step


@pytest.mark.parametrize("wrap", [hvd.DistributedAdaptThenCombineOptimizer, hvd.DistributedAdaptWithCombineOptimizer])
def test_each_step_follows_what_the_script_has_set(here, wrap):
    rank, n = here.rank, here.size
    optimizer, check_step = without_updates(here, wrap)
    hvd.set_topology(nx.DiGraph(lazy_cycle(n).T), is_weighted=True)
    check_step(lazy_cycle(n))
    optimizer.self_weight, optimizer.src_weights = 0.5, {}
    for shift in (1, 2, 1, 2):
        optimizer.src_weights.clear()
        optimizer.src_weights[(rank - shift) % n] = 0.25
        optimizer.dst_weights = {(rank + shift) % n: 2.0}
        check_step((np.eye(n) + np.roll(np.eye(n), shift, axis=0)) / 2)
    for kind, W in (("allreduce", np.full((n, n), 1 / n)), ("empty", np.eye(n))):
        optimizer.communication_type = hvd.CommunicationType[kind]
        check_step(W)
    optimizer.communication_type = hvd.CommunicationType.neighbor_allreduce
    for wrong, message in ((2.0, "row 0 sums to 2.5.*push_sum"), ("a", "must be a finite number")):
        optimizer.self_weight = 0.5 if rank else wrong
        with pytest.raises(ValueError, match=message):
            optimizer.step()
    optimizer.self_weight = optimizer.src_weights = optimizer.dst_weights = None
    check_step(lazy_cycle(n))


def test_machines_follow_their_graph_and_weights(here, monkeypatch):
    if here.size % 2:
        pytest.skip("needs two equal machines")
    half = here.size // 2
    monkeypatch.setattr(World, "nodes", lambda world: [rank // half * half for rank in range(world.size)])
    optimizer, check_step = without_updates(here, hvd.DistributedHierarchicalNeighborAllreduceOptimizer)
    mean, other = np.full((half, half), 1 / half), 1 - here.rank // half
    hvd.set_machine_topology(nx.DiGraph(lazy_cycle(2)), is_weighted=True)
    W = np.kron(lazy_cycle(2), mean)
    check_step(W)
    np.testing.assert_allclose(hvd.hierarchical_neighbor_allreduce(torch.eye(here.size)[here.rank]), W[here.rank])
    optimizer.self_weight, optimizer.neighbor_machine_weights = 0.25, {other: 0.75}
    optimizer.send_neighbor_machines = [other]
    check_step(np.kron(1 - lazy_cycle(2), mean))


@pytest.mark.parametrize("wrap", [hvd.DistributedWinPutOptimizer, lambda o, m: hvd.DistributedOptimizer(o)])
def test_other_optimizers_refuse_weights(here, wrap):
    optimizer, _ = without_updates(here, wrap)
    optimizer.dst_weights = {0: 1.0}
    with pytest.raises(ValueError, match="Setting optimizer.dst_weights has no effect.*optimizer.set_graph"):
        optimizer.step()
