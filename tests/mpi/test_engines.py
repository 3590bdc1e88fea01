"""Each family of methods builds only what it needs, and a change between them shows in no result."""

import gc
import weakref

import pytest
import torch
from linear_scripts import through_a_file
from mean_scripts import Script, pretend_nodes, sgd
from torch.nn.utils import clip_grad_norm_

from hvd_gossip import torch as hvd
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.torch.engine.mixing.clipping import CommonClipping
from hvd_gossip.torch.engine.mixing.feedback import RankFeedback
from hvd_gossip.torch.engine.mixing.pending_work import PendingWork

pytestmark = pytest.mark.usefixtures("initialized")


def clip(script, step):
    clip_grad_norm_(script.model.parameters(), 0.5)


def test_the_mean_builds_nothing_of_gossip(monkeypatch):
    pretend_nodes(monkeypatch, range(hvd.size()))
    for kind in (NeighborMixer, PendingWork, RankFeedback, CommonClipping, FlatParameters):
        monkeypatch.setattr(kind, "__init__", lambda self, *_, **__: pytest.fail(f"{type(self)} was built"))
    script = Script()
    hvd.broadcast_parameters(script.model.state_dict(), 0)
    script.train(range(2), clip)
    hvd.broadcast_optimizer_state(script.optimizer)
    script.model[0].requires_grad_(False)
    script.train([2])
    assert script.optimizer.gossip.step_count == 3


def test_the_mean_has_a_mixer_for_its_traffic_and_saves_nothing_of_gossip():
    script = Script()
    script.train(range(2))
    runner = script.optimizer.gossip
    assert (runner.mixer.size, runner.mixer.schedule.n) == (hvd.size(), hvd.size())
    assert runner.mixer.traffic.bytes == runner.traffic.bytes
    assert runner.transport == "mpi"
    assert runner.kept_weights.names == set()
    keys = {"step_count", "epoch", "algorithm", "method", "graph", "names"}
    assert script.optimizer.state_dict()["hvd_gossip"].keys() == keys
    assert torch.equal(script.train(range(2, 4), clip), continued_with_clipping())


def continued_with_clipping():
    script = Script()
    script.train(range(2))
    return script.train(range(2, 4), clip)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", [sgd, torch.optim.AdamW])
@pytest.mark.parametrize("earlier_steps", [0, 2])
def test_a_loaded_state_changes_the_engine_in_the_next_step(kind, earlier_steps):
    first, resumed = Script(kind=kind, algorithm="gossip"), Script(kind=kind)
    first.train(range(3), clip)
    resumed.train(range(earlier_steps))
    engine = resumed.optimizer.gossip.engine
    model, state = through_a_file((first.model.state_dict(), first.optimizer.state_dict()))
    # One rank after the other, since loading must not wait for any rank.
    for rank in range(hvd.size()):
        if rank == hvd.rank():
            resumed.model.load_state_dict(model)
            resumed.optimizer.load_state_dict(state)
            resumed.optimizer.load_state_dict(through_a_file(resumed.optimizer.state_dict()))
        hvd.barrier()
    assert resumed.optimizer.gossip.engine is engine
    assert torch.equal(resumed.train(range(3, 9), clip), first.train(range(3, 9), clip))
    assert type(resumed.optimizer.gossip.engine) is type(first.optimizer.gossip.engine)
    if hvd.size() > 1:
        assert resumed.optimizer.gossip.feedback.summary() == first.optimizer.gossip.feedback.summary()


@pytest.mark.sampled(2)
@pytest.mark.ranks(2, 4, reason="the replicas have to differ")
@pytest.mark.parametrize("earlier", ["local_sgd:period=50", "diloco:period=50"])
@pytest.mark.parametrize("later", ["mean", "allreduce"])
@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.Adafactor])
def test_loaded_replicas_that_differ_continue_from_their_mean(earlier, later, kind):
    first = Script(kind=kind, algorithm=earlier)
    first.train(range(4))
    weights, state = through_a_file((first.model.state_dict(), first.optimizer.state_dict()))
    resumed = Script(kind=kind, algorithm=later, allreduce_backend="mpi")
    resumed.model.load_state_dict(weights)
    resumed.optimizer.load_state_dict(through_a_file(state))
    alone = Script(is_alone=True, kind=kind)
    alone.model.load_state_dict({name: hvd.allreduce(value) for name, value in weights.items()})
    state["state"] = {key: {k: hvd.allreduce(v) for k, v in own.items()} for key, own in state["state"].items()}
    alone.optimizer.load_state_dict(state)
    for script in (resumed, alone):
        # This gradient is the same for every replica.
        sum(parameter.sum() for parameter in script.model.parameters()).backward()
        script.optimizer.step()
    torch.testing.assert_close(resumed.train(range(5, 8)), alone.train(range(5, 8)))


@pytest.mark.ranks(2, 4, reason="the replicas have to differ")
def test_a_replica_whose_state_was_broadcast_is_not_averaged_with_new_ones():
    first = Script(algorithm="local_sgd:period=50")
    expected = hvd.broadcast(first.train(range(4)), 0)
    resumed = Script(algorithm="mean")
    if hvd.rank() == 0:
        resumed.model.load_state_dict(first.model.state_dict())
        resumed.optimizer.load_state_dict(first.optimizer.state_dict())
    hvd.broadcast_optimizer_state(resumed.optimizer)
    resumed.optimizer.param_groups[0]["lr"] = 0
    assert torch.equal(resumed.train([4]), expected)


def test_a_graph_that_is_refused_leaves_the_mean_running():
    script = Script()
    script.train(range(2))
    with pytest.raises(ValueError, match="no_such_graph"):
        script.optimizer.set_graph("no_such_graph")
    assert torch.equal(script.train(range(2, 4), clip), continued_with_clipping())


@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_an_engine_ends_with_its_optimizer(algorithm):
    script = Script(algorithm=algorithm)
    script.train(range(2))
    engine = weakref.ref(script.optimizer.gossip.engine)
    gc.disable()
    try:
        del script.optimizer.gossip
        assert engine() is None
    finally:
        gc.enable()
