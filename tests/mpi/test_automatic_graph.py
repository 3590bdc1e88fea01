"""`graph="auto"` on nodes that are made up: what is chosen, what is sent, and which graph a state keeps."""

import pytest
import torch

from hvd_gossip import torch as hvd
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.graphs import schedule

from .test_neighbor import stacked
from .test_optimizer import backward, model, parameters_equal

pytestmark = pytest.mark.prefers_four_ranks


@pytest.fixture
def on_nodes(here, monkeypatch):
    """Return a function that deals the ranks to nodes of a size."""
    return lambda size: monkeypatch.setattr(World, "nodes", lambda world: [r // size for r in range(world.size)])


def trained(here, steps=1, state=None, **options):
    module = model()
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(module.parameters(), lr=0.1), **{"algorithm": "dpsgd"} | options
    )
    if state is not None:
        optimizer.load_state_dict(state)
    for number in range(steps):
        optimizer.zero_grad()
        backward(module, number + 10 * here.rank)
        optimizer.step()
    return module, optimizer


def graph_of(optimizer):
    return optimizer.gossip.mixer.schedule.name


def test_one_node_trains_as_on_the_exponential_graph(here, caplog):
    parameters_equal(trained(here, 3)[0], trained(here, 3, graph="exponential")[0], exact=True)
    assert ("on graph exponential" in caplog.text) == (here.size > 1 and here.rank == 0)


def test_several_nodes_have_one_peer_and_are_told_so(here, on_nodes, caplog):
    on_nodes(1)
    assert graph_of(trained(here)[1]) == ("base_k:k=1" if here.size > 1 else "exponential")
    assert ("on graph base_k:k=1" in caplog.text) == (here.size > 1 and here.rank == 0)


def test_an_algorithm_without_a_graph_is_told_of_none(here, on_nodes, caplog):
    on_nodes(1)
    trained(here, algorithm="diloco")
    assert "on graph" not in caplog.text


@pytest.mark.parametrize("before", [1, 2, 100])
@pytest.mark.parametrize("after", [1, 2, 100])
def test_a_state_keeps_its_graph_on_other_nodes(here, on_nodes, before, after):
    on_nodes(before)
    _, optimizer = trained(here)
    twin, _ = trained(here, 3, optimizer.state_dict())
    on_nodes(after)
    module, resumed = trained(here, 3, optimizer.state_dict())
    assert graph_of(resumed) == graph_of(optimizer)
    parameters_equal(module, twin, exact=True)


@pytest.mark.parametrize("algorithm", ["dpsgd", "auto"])
@pytest.mark.parametrize("loading", ["all", "rank 0"])
def test_a_state_without_a_graph_has_had_the_exponential_one(here, on_nodes, loading, algorithm):
    state = trained(here, graph="exponential")[1].state_dict() if loading == "all" else trained(here)[1].state_dict()
    state["hvd_gossip"].pop("graph", None)
    state = state if loading == "all" or here.rank == 0 else None
    on_nodes(1)
    module, optimizer = trained(here, 3, state, algorithm=algorithm)
    parameters_equal(module, trained(here, 3, state, graph="exponential")[0], exact=True)
    assert optimizer.state_dict()["hvd_gossip"]["graph"]["name"] == "exponential"


@pytest.mark.parametrize("size", [1, 2])
def test_the_default_continues_a_state_of_dpsgd_on_its_graph(here, on_nodes, size):
    on_nodes(size)
    state = trained(here)[1].state_dict()
    parameters_equal(trained(here, 3, state, algorithm="auto")[0], trained(here, 3, state)[0], exact=True)


def test_ranks_that_count_differently_get_a_graph_that_never_changes(here, on_nodes):
    on_nodes(1)
    state = trained(here)[1].state_dict()
    assert graph_of(trained(here, 2, None if here.rank else state)[1]) == "exponential"


def test_states_of_plain_optimizers_and_of_other_sizes_leave_the_choice_open(here, on_nodes):
    state = trained(here)[1].state_dict()
    state["hvd_gossip"]["graph"]["size"] += 1
    on_nodes(1)
    for loaded in (state, torch.optim.SGD(model().parameters(), lr=0.1).state_dict()):
        assert graph_of(trained(here, 1, loaded)[1]) == graph_of(trained(here)[1])


def test_a_graph_that_is_set_is_one_of_ranks_and_stays(here, on_nodes):
    on_nodes(2)
    module, optimizer = trained(here)
    chosen, state = graph_of(optimizer), optimizer.state_dict()
    optimizer.set_graph("complete")
    optimizer.load_state_dict(state)
    optimizer.step()
    assert graph_of(optimizer) == "complete" and hvd.consensus_distance(module) < 1e-6
    optimizer.set_graph("auto")
    optimizer.step()
    assert graph_of(optimizer) == chosen


@pytest.mark.parametrize("layout", ["ranks_per_node=2", "ranks_per_node=3", "nodes=0+1", "nodes=0+1+2+0"])
def test_slices_give_the_dense_product(here, layout):
    graphs, values = schedule(f"node_peers:{layout}", here.size), stacked(here.size, 1003, torch.float64)
    mixer, x = NeighborMixer(here, graphs, chunk_bytes=256), values[here.rank].clone()
    for round in range(graphs.period):
        mixer.set_round(round, 0)
        mixer.mix([x])
        values = torch.from_numpy(graphs(round).matrix().toarray()) @ values
        torch.testing.assert_close(x, values[here.rank], rtol=0, atol=1e-14)
    mixer.free()
