"""Checkpoints of torch.distributed.checkpoint restore everything, in any layout, or say what they could not."""

import copy
import shutil
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

from hvd_gossip import torch as hvd
from hvd_gossip.torch.saved_checkpoint import SavedCheckpoint
from hvd_gossip.train.backends.stored_mean import Means, add_optimizer, by_parameter

from .test_sharded import OPTIMIZERS, network, sharded, train, values, whole

pytestmark = [
    pytest.mark.prefers_four_ranks,
    pytest.mark.filterwarnings("ignore:torch.distributed is"),
    pytest.mark.usefixtures("initialized", "process_group"),
]
PARTIAL = {"allow_partial_load": True}


def mesh_of(shards):
    return hvd.init_device_mesh(shards if hvd.size() % shards == 0 else 1, "cpu")


def start(shards, seed=0, kind="adamw", **options):
    """Return a model with so many shards, or a plain one for 0, and its optimizer."""
    mesh = mesh_of(shards or 1)
    model = sharded(mesh, seed) if shards in (1, 2) else network(seed)
    if shards > 2:
        fully_shard(model, mesh=mesh["shard"])
    return model, hvd.DistributedOptimizer(OPTIMIZERS[kind](model.parameters()), **options)


def save(model, optimizer, folder):
    dcp.save({"replicas": hvd.ReplicaState(model, optimizer)}, checkpoint_id=folder)


def load(model, optimizer, folder, **options):
    planner = dcp.DefaultLoadPlanner(**options)
    dcp.load({"replicas": hvd.ReplicaState(model, optimizer)}, checkpoint_id=folder, planner=planner)


def moments(model, optimizer, name="exp_avg"):
    return torch.cat([whole(optimizer.state[p][name]).flatten() for p in model.parameters()])


def save_mean(model, optimizer, folder, get):
    with hvd.averaged(model):
        dcp.save(get(model, optimizer), checkpoint_id=folder)


def by_names(model, optimizer):
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


def by_positions(model, optimizer):
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def as_objects(model, optimizer):
    return {"model": model, "optimizer": optimizer}


@pytest.mark.sampled(9)
@pytest.mark.parametrize(
    ("get", "shards", "kind", "options"),
    [
        (by_names, 2, "adamw", {}),
        (by_names, 2, "adamw", {"algorithm": "gossip"}),
        (by_names, 2, "adamw", {"compression": "int4"}),
        (by_names, 0, "momentum", None),
        (by_positions, 0, "adamw", {"algorithm": "gossip"}),
        (by_positions, 0, "adamw", {"compression": "int4"}),
        (by_positions, 0, "momentum", None),
        (as_objects, 2, "adamw", {}),
        (as_objects, 2, "adamw", {"algorithm": "gossip"}),
    ],
)
@pytest.mark.filterwarnings("ignore:The optimizer's state was saved for another shard")
def test_an_optimizer_is_restored_after_its_state_was_broadcast(here, folder, get, shards, kind, options):
    def begin():
        model = sharded(mesh_of(shards)) if shards else network()
        optimizer = OPTIMIZERS[kind](model.parameters())
        hvd.broadcast_optimizer_state(optimizer)
        return model, optimizer if options is None else hvd.DistributedOptimizer(optimizer, **options)

    mesh_of(1)
    name = "exp_avg" if kind == "adamw" else "momentum_buffer"
    model, optimizer = begin()
    train(here, model, optimizer, range(5))
    expected = here.bcast(moments(model, optimizer, name))
    save_mean(model, optimizer, folder, get)
    model, optimizer = begin()
    state = get(model, optimizer)
    dcp.load(state, checkpoint_id=folder)
    if get is by_names:
        set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    elif get is by_positions:
        optimizer.load_state_dict(state["optimizer"])
    assert torch.equal(moments(model, optimizer, name), expected)
    train(here, model, optimizer, range(5, 7))
    assert options is None or optimizer.gossip.step_count == 7


@pytest.mark.sampled(2)
@pytest.mark.parametrize("saver", [dcp.save, lambda *args, **options: dcp.async_save(*args, **options).result()])
def test_all_moments_in_a_checkpoint_of_one_copy_are_the_first_replicas(here, folder, saver):
    """One replica's momentum over another one's second moment can make an update a million times too long."""
    model, optimizer = start(0, algorithm="dpsgd:gain=false")
    train(here, model, optimizer, range(3))
    expected = here.bcast(optimizer.state_dict()["state"])
    saver({"optimizer": optimizer.state_dict()}, checkpoint_id=folder)
    _, optimizer = start(0, algorithm="dpsgd:gain=false")
    dcp.load({"optimizer": optimizer}, checkpoint_id=folder)
    torch.testing.assert_close(optimizer.state_dict()["state"], expected, rtol=0, atol=0)


@pytest.mark.sampled(4)
@pytest.mark.ranks(2, 4, reason="this needs another layout")
@pytest.mark.parametrize(("before", "after"), [(2, 1), (2, 4), (2, 0), (0, 2)])
@pytest.mark.filterwarnings("ignore:The state of algorithm .* is reset, because it was saved with another number")
def test_another_layout_starts_from_the_mean(here, folder, monkeypatch, before, after):
    model, optimizer = start(before, graph="ring")
    train(here, model, optimizer, range(6))
    save(model, optimizer, folder)
    expected = [hvd.allreduce(own) for own in (values(model), moments(model, optimizer))]
    model, optimizer = start(after, seed=1)
    reads, read = [], SavedCheckpoint.read
    monkeypatch.setattr(SavedCheckpoint, "read", lambda self, targets: reads.extend(targets) or read(self, targets))
    load(model, optimizer, folder, **PARTIAL)
    torch.testing.assert_close([values(model), moments(model, optimizer)], expected, rtol=0, atol=1e-14)
    assert all(state["step"] == 6 for state in optimizer.state.values())
    # Each saved replica is read by one new replica only.
    weights = [path for paths in here.allgather(reads) for path in paths if path[2:] == ("model", "2.weight")]
    assert len(weights) == len(set(weights)) * (mesh_of(after)["shard"].size() if after else 1)
    train(here, model, optimizer, range(6, 9))
    assert optimizer.gossip.step_count == 9
    assert (values(model) - expected[0]).abs().max() < 0.1


@pytest.mark.sampled(2)
@pytest.mark.ranks(2, 4, reason="this needs another layout")
@pytest.mark.parametrize(("before", "after"), [(2, 0), (0, 2)])
def test_4_bits_go_on_in_another_layout(here, folder, before, after):
    model, optimizer = start(before, compression="int4")
    train(here, model, optimizer, range(6))
    save(model, optimizer, folder)
    expected = [values(model), moments(model, optimizer)]
    model, optimizer = start(after, seed=1, compression="int4")
    load(model, optimizer, folder)
    torch.testing.assert_close([values(model), moments(model, optimizer)], expected, rtol=0, atol=1e-14)
    train(here, model, optimizer, range(6, 9))
    assert optimizer.gossip.step_count == 9
    assert hvd.consensus_distance(model) < 1e-12


def test_each_rank_alone_loads_the_mean_of_a_released_checkpoint(here, tmp_path):
    """Its two replicas have two shards each."""
    folder = shutil.copytree(Path(__file__).parents[1] / "released/stored_2d6ca6c/sharded", tmp_path / "stored")
    saved = {f"replicas.replica_{replica}_of_2.model.0.weight": torch.empty(4, 3) for replica in range(2)}
    dcp.load(saved, checkpoint_id=folder, no_dist=True)
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
    optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters()))
    state = hvd.ReplicaState(model, optimizer)
    entries = {"replicas": state.state_dict()}
    dcp.load(entries, checkpoint_id=folder, no_dist=True)
    state.load_state_dict(entries["replicas"])
    torch.testing.assert_close(model[0].weight, sum(saved.values()) / 2)
    assert (optimizer.gossip.step_count, optimizer.param_groups[0]["lr"]) == (12, 0.05)


@pytest.mark.ranks(2, 4, reason="this needs another layout")
def test_a_state_of_the_algorithm_that_cannot_be_kept_is_reported(here, folder, recwarn):
    model, optimizer = start(1, kind="momentum", algorithm="diloco:period=2")
    train(here, model, optimizer, range(3))
    save(model, optimizer, folder)
    model, optimizer = start(2, kind="momentum", algorithm="diloco:period=2")
    load(model, optimizer, folder)
    assert any("'diloco' is reset" in str(warning.message) for warning in recwarn) == (here.rank == 0)
    train(here, model, optimizer, range(3, 6))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("after", [2, 0])
def test_a_parameter_may_have_a_state_in_one_replica_only_or_be_frozen(here, folder, after):
    def begin(shards):
        torch.manual_seed(0)
        model = nn.ModuleList(nn.Linear(4, 4) for _ in range(3))
        for module in model if shards else ():
            fully_shard(module, mesh=mesh["shard"])
        return model, hvd.DistributedOptimizer(OPTIMIZERS["adamw"](model.parameters()), algorithm="solo")

    mesh = mesh_of(2)
    is_last = mesh["replicate"].get_local_rank() == mesh["replicate"].size() - 1
    model, optimizer = begin(2)
    sum(module(torch.ones(1, 4)).sum() for module in model[: 1 + is_last]).backward()
    optimizer.step()
    save(model, optimizer, folder)
    model, optimizer = begin(after)
    model[0].requires_grad_(False)
    load(model, optimizer, folder)
    states = [optimizer.state.get(module.weight) for module in model]
    assert [state is not None for state in states] == [True, is_last or not after, False]
    assert all(torch.allclose(whole(state["exp_avg"]), torch.tensor(0.1)) for state in states if state)
    assert not model[0].weight.requires_grad


@pytest.mark.sampled(4)
@pytest.mark.parametrize("after", [2, 0])
@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_what_cannot_be_restored_is_named(here, folder, recwarn, after, algorithm):
    model, optimizer = start(2, algorithm=algorithm)
    model.register_buffer("old", torch.zeros(2))
    train(here, model, optimizer, range(1))
    save(model, optimizer, folder)
    model, optimizer = start(after, seed=1)
    model.register_buffer("new", torch.ones(2))
    with pytest.raises((ValueError, dcp.CheckpointException), match="new"):
        load(model, optimizer, folder)
    load(model, optimizer, folder, **PARTIAL)
    before = copy.deepcopy(values(model))
    dcp.load(
        {"other": hvd.ReplicaState(model, optimizer)}, checkpoint_id=folder, planner=dcp.DefaultLoadPlanner(**PARTIAL)
    )
    assert torch.equal(values(model), before) and model.new.eq(1).all()
    told = " ".join(str(warning.message) for warning in recwarn)
    for text in ("lacks 'new'", "checkpoint's 'old' cannot be restored", "no hvd.ReplicaState under this key"):
        assert (text in told) == (here.rank == 0)


@pytest.mark.sampled(4)
@pytest.mark.filterwarnings("ignore:The checkpoint lacks")
@pytest.mark.parametrize("after", [2, 0])
@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_a_partial_load_leaves_a_new_layer_as_it_is(here, folder, after, algorithm):
    def begin(shards, layers):
        torch.manual_seed(layers)
        model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(layers)))
        if shards:
            fully_shard(model, mesh=mesh_of(shards)["shard"])
        return model, hvd.DistributedOptimizer(OPTIMIZERS["adamw"](model.parameters()), algorithm=algorithm)

    def step(model, optimizer):
        model(torch.ones(1, 4)).sum().backward()
        optimizer.step()

    old, optimizer = begin(2, layers=1)
    step(old, optimizer)
    save(old, optimizer, folder)
    model, optimizer = begin(after, layers=2)
    expected = values(old), values(model[1])
    load(model, optimizer, folder, **PARTIAL)
    torch.testing.assert_close((values(model[0]), values(model[1])), expected)
    step(model, optimizer)
    assert [optimizer.state[layer.weight]["step"] for layer in model] == [2, 1]


class WithBasis(torch.optim.Adam):
    """Also keeps an orthogonal basis for each matrix, as SOAP does."""

    def step(self, closure=None):
        super().step(closure)
        for parameter, state in self.state.items():
            if parameter.dim() == 2 and parameter.grad is not None:
                state["basis"] = torch.linalg.eigh(parameter.grad @ parameter.grad.T).eigenvectors


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("kind", "averaged", "copied"),
    [
        (torch.optim.NAdam, {"exp_avg", "exp_avg_sq"}, {"step", "mu_product"}),
        (torch.optim.Adafactor, {"row_var", "col_var", "variance"}, {"step"}),
        (WithBasis, {"exp_avg", "exp_avg_sq"}, {"step", "basis"}),
    ],
)
def test_replica_state_and_init_from_resume_with_the_same_optimizer_state(here, folder, kind, averaged, copied):
    """The three replicas have taken different numbers of steps, and the first has no state for the scalar."""
    # Without a process group, every rank would write the whole checkpoint.
    mesh_of(1)

    def begin():
        torch.manual_seed(0)
        model = nn.Linear(3, 2)
        model.scale = nn.Parameter(torch.tensor(2.0))
        return model, kind(model.parameters(), lr=0.1)

    saved = {}
    states = []
    for replica in range(3):
        model, optimizer = begin()
        for _ in range(1 + 2 * replica):
            optimizer.zero_grad()
            (model(torch.randn(4, 3) + replica) * (model.scale if replica else 1)).square().mean().backward()
            optimizer.step()
        states.append(optimizer.state_dict())
        own = hvd.ReplicaState(model, optimizer).state_dict()
        saved[f"rank_{replica}_of_3"] = own[f"rank_{here.rank}_of_{here.size}"]
    dcp.save({"replicas": saved}, checkpoint_id=folder)
    model, optimizer = begin()
    load(model, optimizer, folder)
    resumed = {name: optimizer.state[parameter] for name, parameter in model.named_parameters()}
    moments = Means()
    shapes = {name: parameter.shape for name, parameter in model.named_parameters()}
    for state in states:
        add_optimizer(moments, state, shapes, is_stacked=False)
    torch.testing.assert_close(resumed, by_parameter(moments))
    assert set().union(*resumed.values()) == averaged | copied
    for index, entries in enumerate(resumed.values()):
        for key, value in entries.items():
            rows = [state["state"][index][key] for state in states if index in state["state"]]
            torch.testing.assert_close(value, torch.stack(rows).mean(dim=0) if key in averaged else rows[0])


def test_a_nested_replica_state_is_refused(folder):
    with pytest.raises(dcp.CheckpointException, match="must be a top-level entry"):
        dcp.save({"train": {"replicas": hvd.ReplicaState(*start(0))}}, checkpoint_id=folder)


@pytest.mark.ranks(2, 4, reason="a single rank saves everything")
def test_a_checkpoint_that_one_rank_has_saved_alone_is_refused(here, folder):
    model, optimizer = start(0)
    state = {"replicas": hvd.ReplicaState(model, optimizer)}
    if here.rank == 0:
        dcp.save(state, checkpoint_id=folder, no_dist=True)
    hvd.barrier()
    with pytest.raises(ValueError, match=f"only 1 of its {here.size} ranks"):
        load(*start(2), folder)
