"""D-PSGD with `correct_momentum` on ranks: the simulator's results, with overlap and after resuming."""

import pytest
import torch
from gossip_scripts import Script
from small_regression import OPTIMIZERS, batch, build_model, flat, loss

from hvd_gossip import torch as hvd
from hvd_gossip.sim import Simulator

pytestmark = [pytest.mark.usefixtures("initialized"), pytest.mark.some_on_four_ranks]

CORRECTED = "dpsgd:correct_momentum=true"
METHODS = [
    ("sgd", CORRECTED),
    ("sgd", f"periodic_gossip:period=3,base=({CORRECTED})"),
    ("adamw", f"{CORRECTED},gain=false"),
    ("adamw", f"{CORRECTED},gain=true"),
]


@pytest.mark.sampled(8)
@pytest.mark.parametrize(("name", "spec"), METHODS)
@pytest.mark.parametrize("graph", ["random_ring", "one_peer_exponential"])
def test_ranks_equal_the_simulator_and_overlap_changes_no_bit(name, spec, graph):
    sim = Simulator(build_model(), hvd.size(), OPTIMIZERS[name], loss, algorithm=spec, graph=graph)
    for step in range(14):
        sim.step(batch(step, hvd.size()))
    values = Script(name, algorithm=spec, graph=graph).train(range(14))
    torch.testing.assert_close(values, flat(sim.stack.replica(hvd.rank())), rtol=0, atol=1e-9)
    for options in ({}, {"parts": True}, {"transport": "gloo"}):
        script = Script(name, algorithm=spec, graph=graph, overlap=True, **options)
        for step in range(14):
            script.optimizer.zero_grad()
            script.loss(step).backward()
            script.optimizer.step()
        assert torch.equal(flat(script.model), values)


@pytest.mark.sampled(8)
@pytest.mark.parametrize(("name", "spec"), METHODS)
@pytest.mark.parametrize("overlap", [False, True])
def test_a_resumed_script_is_equal_bit_for_bit(name, spec, overlap):
    first = Script(name, overlap, algorithm=spec, graph="ring")
    first.train(range(7))
    first.optimizer.param_groups[0]["lr"] /= 100
    saved = first.save()
    expected = first.train(range(7, 16))
    for script in (Script(name, overlap, algorithm=spec, graph="ring"), first):
        script.load(saved)
        assert torch.equal(script.train(range(7, 16)), expected)


def test_the_share_follows_set_graph():
    """Only the share of the complete graph, which is 1, gives all ranks the same momentum."""
    script = Script("sgd", algorithm=CORRECTED, graph="ring:directed=true")
    script.train(range(4))
    script.optimizer.set_graph("complete")
    script.train(range(4, 6))
    for state in script.optimizer.state.values():
        torch.testing.assert_close(state["momentum_buffer"], hvd.allreduce(state["momentum_buffer"]))


def test_ranks_with_less_data_join():
    script = Script("sgd", algorithm=CORRECTED, graph="ring")
    script.train(range(3 + 20 * hvd.rank()))
    hvd.join()
    assert script.gossip.step_count == 3 + 20 * (hvd.size() - 1)
    assert flat(script.model).abs().max() < 5


def test_an_optimizer_without_momentum_is_refused_on_every_rank():
    optimizer = torch.optim.SGD(build_model().parameters(), lr=0.1)
    with pytest.raises(ValueError, match="SGD has no momentum that correct_momentum could correct"):
        hvd.DistributedOptimizer(optimizer, algorithm=CORRECTED)


@pytest.mark.ranks(4, reason="whether a graph diverges depends on the number of ranks")
@pytest.mark.parametrize("graph", ["ring", "random_matching"])
def test_decentlam_is_refused_on_a_graph_on_which_it_diverges(graph):
    optimizer = torch.optim.SGD(build_model().parameters(), lr=0.1, momentum=0.95)
    if graph == "ring":
        hvd.DistributedOptimizer(optimizer, algorithm="decentlam", graph=graph)
        with pytest.raises(ValueError, match="diverges on graph"):
            optimizer.set_graph("random_matching")
    else:
        with pytest.raises(ValueError, match="diverges on graph"):
            hvd.DistributedOptimizer(optimizer, algorithm="decentlam", graph=graph)
