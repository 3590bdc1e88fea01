"""Replicas that FSDP2 shards over two ranks each, beside the simulator with as many whole replicas."""

import copy
import time
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from extending import SINGLE_NEIGHBORS, registered
from jobs.scripts.forced_plans import always_delay
from pretended_gpu import Streams, strict_groups
from torch import nn
from torch.distributed.checkpoint.state_dict import get_model_state_dict, get_state_dict, set_state_dict
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Shard, distribute_tensor

from hvd_gossip import graphs, torch as hvd
from hvd_gossip.sim import Simulator

pytestmark = [
    pytest.mark.prefers_four_ranks,
    pytest.mark.filterwarnings("ignore:torch.distributed is"),
    pytest.mark.usefixtures("process_group"),
]

OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, lr=0.05),
    "momentum": partial(torch.optim.SGD, lr=0.05, momentum=0.9),
    "adamw": partial(torch.optim.AdamW, lr=0.01),
}
ROWS = 4


@pytest.fixture
def mesh(here, initialized):
    return hvd.init_device_mesh(2 - here.size % 2, "cpu")


@pytest.fixture
def replicated(mesh):
    if mesh["replicate"].size() == 1 or mesh["shard"].size() == 1:
        pytest.skip("this needs several replicas of two ranks")


def network(seed=0, dtype=torch.float64):
    """A model with uneven shards, and with empty ones in its last layer."""
    torch.manual_seed(seed)
    layers = [nn.Linear(6, 41), nn.Tanh(), nn.Linear(41, 7), nn.LayerNorm(7), nn.Linear(7, 1)]
    return nn.Sequential(*layers).to(dtype)


def sharded(mesh, seed=0, dtype=torch.float64, **options):
    """The same, sharded along different dimensions, and with the plain parameters of its LayerNorm."""
    model = network(seed, dtype)
    options |= {"mesh": mesh["shard"], "ignored_params": set(model[3].parameters())}
    fully_shard(model[0], shard_placement_fn=lambda parameter: Shard(parameter.dim() - 1), **options)
    fully_shard(model[2], **options)
    return fully_shard(model, **options)


def batches(step, ranks):
    x = torch.randn(ranks, ROWS, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(step))
    return x, x.sum(dim=-1, keepdim=True).sin()


def train(here, model, optimizer, steps, dtype=torch.float64):
    for step in steps:
        x, y = (values[here.rank].to(dtype) for values in batches(step, here.size))
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x).to(dtype), y).backward()
        optimizer.step()


def whole(tensor):
    return (tensor.full_tensor() if isinstance(tensor, DTensor) else tensor).detach()


def values(model):
    return torch.cat([whole(parameter).flatten() for parameter in model.parameters()])


def replicas(here, mesh, model):
    return torch.stack(here.allgather(values(model))[:: mesh["shard"].size()])


def distributed(mesh, kind="momentum", seed=0, **options):
    model = sharded(mesh, seed)
    return model, hvd.DistributedOptimizer(OPTIMIZERS[kind](model.parameters()), model.named_parameters(), **options)


def squared_error(model, x, y):
    return nn.functional.mse_loss(model(x), y)


def simulated(here, mesh, kind, steps, **options):
    n = mesh["replicate"].size()
    sim = Simulator(network(), n, OPTIMIZERS[kind], squared_error, **options)
    for step in range(steps):
        sim.step(tuple(tensor.reshape(n, -1, tensor.shape[-1]) for tensor in batches(step, here.size)))
    return sim


def simulated_values(sim, replica):
    return torch.cat([parameter[replica].flatten() for parameter in sim.stack.parameters.values()]).detach()


METHODS = [
    ("adamw", {"algorithm": "gossip"}),
    ("momentum", {"algorithm": "gossip"}),
    ("adamw", {"algorithm": "dpsgd:gain=true", "graph": "ring:weights=lazy"}),
    ("adamw", {"algorithm": "allreduce"}),
    ("momentum", {"algorithm": "dpsgd:order=awc", "graph": "one_peer_exponential"}),
    ("momentum", {"algorithm": "local_sgd:period=3"}),
    ("momentum", {"algorithm": "diloco:period=4"}),
    ("momentum", {"algorithm": "diloco:period=4,delay=2,xi=0.5"}),
    ("momentum", {"algorithm": "noloco:period=3,outer_momentum=0.2", "graph": "ring:weights=lazy"}),
    ("momentum", {"algorithm": "dasgd"}),
    ("momentum", {"algorithm": "delayed", "graph": "ring"}),
    ("momentum", {"algorithm": "dsgd_ac", "graph": "ring"}),
    ("momentum", {"algorithm": "gossip_pga:period=3", "graph": "ring:weights=lazy"}),
    ("momentum", {"algorithm": "push_sum:stale=true", "graph": "exponential"}),
    ("sgd", {"algorithm": "gradient_tracking", "graph": "ring:weights=lazy"}),
    ("sgd", {"algorithm": "push_diging", "graph": "exponential"}),
    ("sgd", {"algorithm": "d2", "graph": "ring:weights=lazy"}),
    ("sgd", {"algorithm": "exact_diffusion", "graph": "ring"}),
    ("sgd", {"algorithm": "quasi_global", "graph": "ring:weights=lazy"}),
    ("sgd", {"algorithm": "decentlam", "graph": "ring:weights=lazy"}),
    ("momentum", {"algorithm": "delay_by_one"}),
    ("adamw", {"algorithm": "dpsgd:correct_momentum=true,gain=false", "graph": "ring:weights=lazy"}),
]


@pytest.mark.ranks(6, 8, reason="a lattice needs three replicas, and four for two blocks")
@pytest.mark.usefixtures("small_lattices")
def test_shards_exchange_the_slices_of_a_lattice(here, mesh):
    model, optimizer = distributed(mesh, graph="ring_lattice:k=2")
    train(here, model, optimizer, range(4))
    sim = simulated(here, mesh, "momentum", 4, graph="ring_lattice:k=2")
    assert sim.mixer.schedule(0, 0).lattice
    torch.testing.assert_close(values(model), simulated_values(sim, mesh["replicate"].get_local_rank()))


@pytest.mark.sampled(7, shift=2)
@pytest.mark.parametrize(("kind", "options"), METHODS, ids=str)
@pytest.mark.usefixtures("own_squares")
def test_a_sharded_replica_equals_a_simulated_one(here, mesh, kind, options):
    """Squares are rounded in blocks, which shards fill differently, so the next test checks their mean."""
    model, optimizer = distributed(mesh, kind, **options)
    train(here, model, optimizer, range(14))
    sim = simulated(here, mesh, kind, 14, **options)
    expected = simulated_values(sim, mesh["replicate"].get_local_rank())
    torch.testing.assert_close(values(model), expected, rtol=0, atol=1e-9)
    if sim.feedback:
        assert optimizer.gossip.feedback.gain == pytest.approx(sim.feedback.gain)
        assert optimizer.gossip.feedback.excess_loss == pytest.approx(sim.feedback.excess_loss, abs=1e-9)


@pytest.mark.sampled(2)
@pytest.mark.usefixtures("replicated")
@pytest.mark.parametrize("options", SINGLE_NEIGHBORS, ids=str)
def test_an_algorithm_of_a_user_takes_norms_over_all_shards(here, mesh, options):
    with registered():
        model, optimizer = distributed(mesh, **options)
        train(here, model, optimizer, range(8))
        sim = simulated(here, mesh, "momentum", 8, **options)
    expected = simulated_values(sim, mesh["replicate"].get_local_rank())
    torch.testing.assert_close(values(model), expected, rtol=0, atol=1e-9)


@pytest.mark.sampled(3)
@pytest.mark.usefixtures("replicated")
@pytest.mark.parametrize(("declared", "op"), [(2, "Sum"), (1, "Average"), (1, "Sum")])
def test_a_norm_may_be_read_between_passes_and_a_sum_needs_declared_ones(here, mesh, declared, op):
    def accumulate(reads):
        model, optimizer = distributed(mesh, backward_passes_per_step=declared, op=getattr(hvd, op))
        for step in range(4):
            squared_error(model, *(part[here.rank] for part in batches(step, here.size))).backward()
            if reads:
                nn.utils.get_total_norm(model[2].weight.grad)
            if step % 2:
                optimizer.step()
                optimizer.zero_grad()
        return values(model)

    if (declared, op) == (1, "Sum"):
        with pytest.raises(ValueError, match="already been summed over the replicas"):
            accumulate(reads=True)
    else:
        torch.testing.assert_close(accumulate(reads=True), accumulate(reads=False))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("compression", "tolerance"), [("auto", 1e-9), ("int4", 0.05)])
def test_sharded_replicas_of_the_default_are_equal_and_follow_allreduce(here, mesh, compression, tolerance):
    model, optimizer = distributed(mesh, compression=compression)
    train(here, model, optimizer, range(14))
    first, *others = replicas(here, mesh, model)
    assert all(torch.equal(first, other) for other in others)
    expected = simulated_values(simulated(here, mesh, "momentum", 14, algorithm="allreduce"), 0)
    torch.testing.assert_close(first, expected, rtol=0, atol=tolerance)


@pytest.mark.sampled(2)
@pytest.mark.usefixtures("replicated")
@pytest.mark.parametrize("compression", ["none", "int4"])
def test_sharded_replicas_take_late_steps_and_resume_exactly(here, mesh, compression, monkeypatch):
    always_delay(monkeypatch.setattr)
    model, optimizer = distributed(mesh, algorithm="gossip:delay=true", compression=compression)
    train(here, model, optimizer, range(7))
    assert optimizer.gossip.feedback.is_delayed
    saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    train(here, model, optimizer, range(7, 14))
    expected = values(model)
    sim = simulated(here, mesh, "momentum", 14, algorithm="gossip:delay=true")
    exact = simulated_values(sim, mesh["replicate"].get_local_rank())
    torch.testing.assert_close(expected, exact, rtol=0, atol=0.02 if compression == "int4" else 1e-12)
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    train(here, model, optimizer, range(7, 14))
    assert torch.equal(values(model), expected)


@pytest.mark.usefixtures("replicated")
def test_a_shard_that_is_frozen_after_resuming_late_steps_has_the_common_values(here, mesh, monkeypatch):
    always_delay(monkeypatch.setattr)
    model, optimizer = distributed(mesh, algorithm="gossip:delay=true")
    train(here, model, optimizer, range(7))
    with hvd.averaged(model):
        common = whole(next(model.parameters())).clone()
    saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    model, optimizer = distributed(mesh, algorithm="gossip:delay=true")
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    frozen = next(model.parameters()).requires_grad_(False)
    train(here, model, optimizer, range(7, 10))
    torch.testing.assert_close(whole(frozen), common, rtol=0, atol=1e-14)


@pytest.mark.usefixtures("replicated")
@pytest.mark.sampled(4)
@pytest.mark.filterwarnings("ignore:The replicas have drifted apart")
@pytest.mark.parametrize("algorithm", ["mean", "gossip:delay=true"])
@pytest.mark.parametrize("change", ["edit", "roll back", "load into a new optimizer"])
def test_sharded_replicas_take_the_optimizer_state_of_one_that_differs(here, mesh, algorithm, change, monkeypatch):
    always_delay(monkeypatch.setattr)
    model, optimizer = distributed(mesh, "adamw", algorithm=algorithm)
    train(here, model, optimizer, range(4))
    saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    train(here, model, optimizer, range(4, 7))
    if change == "load into a new optimizer":
        model, optimizer = distributed(mesh, "adamw", algorithm=algorithm)
    if mesh["replicate"].get_local_rank() == 0 and change == "edit":
        for state in optimizer.state.values():
            state["exp_avg"].zero_()
    elif mesh["replicate"].get_local_rank() == 0:
        model.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
    train(here, model, optimizer, range(7, 12))
    optimizer.gossip.cancel_pending()
    moments = torch.cat([whole(state["exp_avg_sq"]).flatten() for state in optimizer.state.values()])
    assert all(torch.equal(moments, other) for other in here.allgather(moments))
    # An edit replaces the update that a late step still owes.
    steps = 9 if change != "edit" else 12 if algorithm == "mean" else 11
    assert {int(state["step"]) for state in optimizer.state.values()} == {steps}


@pytest.mark.usefixtures("replicated")
def test_sharded_replicas_share_their_second_moments(here, mesh):
    def second_moments(model, optimizer):
        return torch.cat([whole(optimizer.state[p]["exp_avg_sq"]).flatten() for p in model.parameters()])

    model, optimizer = distributed(mesh, "adamw", algorithm="gossip")
    scales = torch.arange(1.0, mesh["replicate"].size() + 1)
    expected = 0
    # The first step replaces the squares after the update, and later ones before it.
    for step in range(3):
        optimizer.zero_grad()
        generator = torch.Generator().manual_seed(step)
        patterns = [10.0 ** torch.randint(2, p.shape, generator=generator).double() for p in model.parameters()]
        for parameter, pattern in zip(model.parameters(), patterns, strict=True):
            gradient = pattern * scales[mesh["replicate"].get_local_rank()]
            if isinstance(parameter, DTensor):
                gradient = distribute_tensor(gradient, parameter.device_mesh, parameter.placements)
            parameter.grad = gradient
        optimizer.step()
        squares = torch.cat([pattern.flatten() for pattern in patterns]).square() * scales.square().mean()
        expected = 0.999 * expected + 0.001 * squares
        found = second_moments(model, optimizer)
        torch.testing.assert_close(found, here.bcast(found), rtol=1e-12, atol=0)
        # Each band of a block has a single level, which is rounded twice by up to a sixteenth.
        torch.testing.assert_close(found, expected, rtol=(17 / 16) ** 2 - 1, atol=0)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("options", "tolerance"),
    [({"transport": "gloo"}, 1e-9), ({"compression": torch.bfloat16}, 1e-9), ({"group_size": 1}, 1e-9)],
    ids=str,
)
def test_options_of_the_exchange(here, mesh, options, tolerance):
    model, optimizer = distributed(mesh, graph="ring:weights=lazy", **options)
    train(here, model, optimizer, range(6))
    options = {name: value for name, value in options.items() if name != "transport"}
    sim = simulated(here, mesh, "momentum", 6, graph="ring:weights=lazy", **options)
    expected = simulated_values(sim, mesh["replicate"].get_local_rank())
    torch.testing.assert_close(values(model), expected, rtol=0, atol=tolerance)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("kind", "options"), [METHODS[0], METHODS[2], METHODS[6]], ids=str)
@pytest.mark.usefixtures("own_squares")
def test_shards_are_exchanged_by_the_rules_of_nccl(here, mesh, replicated, monkeypatch, kind, options):
    """Only the exchanges between replicas use the stand-in for NCCL; FSDP itself stays on Gloo."""
    expected = simulated_values(simulated(here, mesh, kind, 8, **options), mesh["replicate"].get_local_rank())
    # The batches name their peers by the ranks among those with the same shard.
    peers = here.split(mesh["shard"].get_local_rank(), key=here.rank)
    with strict_groups(peers, monkeypatch, Streams(monkeypatch)) as groups:
        model, optimizer = distributed(mesh, kind, transport="nccl", **options)
        train(here, model, optimizer, range(8))
        assert optimizer.gossip.transport_details.startswith("nccl")
        # The first two batches are the test exchange.
        assert any(len(group.batches) > 2 for group in groups)
        torch.testing.assert_close(values(model), expected, rtol=0, atol=1e-9)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_mixed_precision_follows_allreduce(here, mesh, dtype):
    results = []
    for options in ({"algorithm": "allreduce"}, {"graph": "complete"}):
        model = network(dtype=dtype)
        fully_shard(model, mesh=mesh["shard"], mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
        optimizer = hvd.DistributedOptimizer(OPTIMIZERS["sgd"](model.parameters()), **options)
        train(here, model, optimizer, range(5), torch.float32)
        results.append(values(model).float())
    assert (results[0] - values(network(dtype=dtype))).abs().max() > 0.05
    torch.testing.assert_close(*results, rtol=0, atol=0.015)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("options", [{"algorithm": "gossip"}, {"graph": "complete"}], ids=str)
def test_all_shards_clip_by_the_factor_of_the_mean_gradient(here, mesh, replicated, options):
    """An unsharded replica on the first rank of each mesh is the reference."""
    firsts = hvd.add_process_set(range(0, here.size, 2))
    results = []
    for is_sharded in (True, False):
        model = fully_shard(network(), mesh=mesh["shard"]) if is_sharded else network()
        ranks = {} if is_sharded else {"process_set": firsts}
        optimizer = hvd.DistributedOptimizer(OPTIMIZERS["sgd"](model.parameters()), **options, **ranks)
        for step in range(12):
            own = here.rank if is_sharded else slice(here.rank, here.rank + 2)
            x, y = (tensor[own] for tensor in batches(step, here.size))
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
        results.append(values(model))
    torch.testing.assert_close(here.bcast(results[0]), here.bcast(results[1]))


def test_clipping_by_value_is_refused_on_all_shards(here, mesh, replicated):
    model, optimizer = distributed(mesh, graph="complete")
    x, y = (values[here.rank] for values in batches(0, here.size))
    nn.functional.mse_loss(model(x), y).backward()
    if mesh["shard"].get_local_rank() == 0:
        model[2].weight.grad.to_local().clamp_(-0.01, 0.01)
    with pytest.raises(ValueError, match=r"The gradient of 2\.weight was clipped or scaled"):
        optimizer.step()


def test_a_replica_that_overwrites_its_shards_alone_gets_an_error(here, mesh, replicated):
    model, optimizer = distributed(mesh, graph="complete")
    train(here, model, optimizer, range(3))
    is_alone = mesh["replicate"].get_local_rank() == 0
    if is_alone:
        model[2].bias.data.fill_(8)
    with pytest.raises(ValueError, match=r"has overwritten 2\.bias") if is_alone else nullcontext():
        train(here, model, optimizer, range(3, 6))


def test_loaded_replicas_that_differ_continue_from_their_mean(here, mesh, replicated):
    model, twin = sharded(mesh), sharded(mesh)
    earlier = hvd.DistributedOptimizer(OPTIMIZERS["adamw"](model.parameters()), algorithm="local_sgd:period=50")
    train(here, model, earlier, range(4))
    optimizer = hvd.DistributedOptimizer(OPTIMIZERS["adamw"](twin.parameters()), algorithm="mean")
    twin.load_state_dict(model.state_dict())
    optimizer.load_state_dict(copy.deepcopy(earlier.state_dict()))
    optimizer.param_groups[0]["lr"] = 0.0
    train(here, twin, optimizer, [4])
    torch.testing.assert_close(values(twin), hvd.allreduce(values(model)))


@pytest.mark.exhaustive
def test_all_shards_have_the_same_cap_of_the_gain(here, mesh, replicated, monkeypatch):
    # Two replicas stay too close for the real limit.
    monkeypatch.setattr("hvd_gossip.algorithms.feedback.gain.MAX_EXCESS", 0.002)
    monkeypatch.setattr("hvd_gossip.algorithms.feedback.gain.NOISE_MARGIN", 0)
    model = sharded(mesh)
    optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters(), lr=0.2), graph="ring:weights=lazy")
    caps = []
    for step in range(30):
        train(here, model, optimizer, [step])
        caps.append(optimizer.gossip.feedback.gain_cap.value)
    assert min(caps) < 1.2
    assert all(other == caps for other in here.allgather(caps))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("options", [{"graph": "complete"}, {}, {"compression": "int4"}], ids=str)
def test_layers_may_be_frozen_and_added_and_ranks_may_join(here, mesh, options):
    model = sharded(mesh)
    model[2].requires_grad_(False)
    optimizer = hvd.DistributedOptimizer(OPTIMIZERS["adamw"]([*model[2:].parameters()]), **options)
    frozen = whole(model[2].weight).clone()
    train(here, model, optimizer, range(2))
    assert torch.equal(whole(model[2].weight), frozen)
    model[2].requires_grad_(True)
    optimizer.add_param_group({"params": list(model[0].parameters())})
    train(here, model, optimizer, range(2, 4 + mesh["replicate"].get_local_rank()))
    hvd.join()
    assert optimizer.gossip.step_count == 3 + mesh["replicate"].size()
    assert not torch.equal(whole(model[2].weight), frozen)
    assert hvd.consensus_distance(model) < 1e-12


@pytest.mark.usefixtures("replicated")
@pytest.mark.sampled(2)
@pytest.mark.parametrize("idle", [0, 1])
@pytest.mark.parametrize(
    "options", [{}, {"algorithm": "gossip:delay=true"}, {"algorithm": "allreduce"}, {"graph": "ring"}], ids=str
)
def test_a_replica_may_join_before_its_first_step(here, mesh, options, idle, monkeypatch):
    always_delay(monkeypatch.setattr)
    model, optimizer = distributed(mesh, **options)
    if mesh["replicate"].get_local_rank() == idle:
        # The others must already be waiting in their first step when the notice of the join arrives.
        time.sleep(0.5)
    else:
        train(here, model, optimizer, range(3))
    hvd.join()
    assert optimizer.gossip.step_count == 3
    train(here, model, optimizer, range(3, 6))
    assert optimizer.gossip.step_count == 6
    if "graph" not in options:
        optimizer.gossip.cancel_pending()
        optimizer.gossip.engine.show_common_model()
        assert hvd.consensus_distance(model) < 1e-12


def test_replicas_with_uneven_shards_use_the_graph_of_one_epoch(here, mesh):
    n = mesh["replicate"].size()
    by_epoch = [graphs.schedule(spec, n)(0) for spec in ("ring:weights=lazy", "complete")]
    model, optimizer = distributed(mesh, graph=graphs.FunctionSchedule("own", n, lambda round, epoch: by_epoch[epoch]))
    epochs = []
    optimizer.gossip.observers.append(lambda: epochs.append(optimizer.gossip.engine.epoch))
    for epoch in range(2):
        optimizer.set_epoch(epoch)
        train(here, model, optimizer, range(1 + mesh["replicate"].get_local_rank()))
    hvd.join()
    assert epochs == [0] * n + [1] * n
    assert hvd.consensus_distance(model) < 1e-12


def test_averaged_merge_and_consensus_distance(here, mesh, monkeypatch):
    model, optimizer = distributed(mesh, algorithm="solo")
    train(here, model, optimizer, range(3))
    before = replicas(here, mesh, model)
    mean = network()
    nn.utils.vector_to_parameters(before.mean(dim=0), mean.parameters())
    x = batches(9, 1)[0][0]
    with monkeypatch.context() as patch:
        patch.setattr(DTensor, "full_tensor", lambda *_: pytest.fail("a whole parameter was gathered"))
        with torch.no_grad():
            # FSDP keeps the gathered parameters of the root after such a pass.
            own = model(x)
            distance = hvd.consensus_distance(model)
            model(x)
            with hvd.averaged(model):
                torch.testing.assert_close(model(x), mean(x))
            assert torch.equal(model(x), own)
            hvd.merge(model)
    assert distance == pytest.approx(float((before - before.mean(dim=0)).square().sum(dim=1).mean().sqrt()), abs=1e-12)
    torch.testing.assert_close(values(model), values(mean))


@pytest.mark.usefixtures("replicated")
@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["mean", "gossip:delay=true"])
@pytest.mark.parametrize("is_local", [False, True])
def test_the_write_of_one_replica_wins_in_averaged_and_merge(here, mesh, algorithm, is_local, monkeypatch):
    always_delay(monkeypatch.setattr)
    model, optimizer = distributed(mesh, algorithm=algorithm)
    train(here, model, optimizer, range(7))
    if mesh["replicate"].get_local_rank() == 1:
        with torch.no_grad():
            (model[2].weight.to_local() if is_local else model[2].weight).mul_(0.5)
    before = replicas(here, mesh, model)
    with hvd.averaged(model):
        inside = replicas(here, mesh, model)
    after = replicas(here, mesh, model)
    hvd.merge(model)
    merged = replicas(here, mesh, model)
    written = before[1].expand_as(before)
    torch.testing.assert_close(inside, written, rtol=0, atol=1e-14)
    assert torch.equal(after, before)
    torch.testing.assert_close(merged, written, rtol=0, atol=1e-14)


def test_a_merged_model_loads_into_a_plain_one(here, mesh, folder):
    model, optimizer = distributed(mesh, algorithm="solo")
    train(here, model, optimizer, range(2))
    hvd.merge(model)
    dcp.save(get_model_state_dict(model), checkpoint_id=folder)
    plain = network(seed=1)
    dcp.load(plain.state_dict(), checkpoint_id=folder, no_dist=True)
    assert torch.equal(values(plain), values(model))


def test_the_broadcasts_send_the_replica_of_the_root(here, mesh):
    model, optimizer = distributed(mesh, "adamw", seed=mesh["replicate"].get_local_rank(), algorithm="diloco:gain=true")
    train(here, model, optimizer, range(2))
    moments = here.bcast(whole(optimizer.state[model[2].weight]["exp_avg"]), here.size - 1)
    expected = replicas(here, mesh, model)[-1]
    hvd.broadcast_parameters(model.state_dict(), root_rank=here.size - 1)
    hvd.broadcast_optimizer_state(optimizer, root_rank=here.size - 1)
    assert torch.equal(values(model), expected)
    assert torch.equal(whole(optimizer.state[model[2].weight]["exp_avg"]), moments)
    train(here, model, optimizer, range(2, 4))
    assert optimizer.gossip.step_count == 4


class LongBytes(bytes):
    def __iter__(self):
        raise AssertionError("This would take half an hour for 2 GiB.")


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_byte_string_in_a_state_is_broadcast_whole(here, mesh, is_wrapped):
    model = sharded(mesh)
    optimizer = OPTIMIZERS["sgd"](model.parameters())
    if is_wrapped:
        optimizer = hvd.DistributedOptimizer(optimizer)
    is_root = mesh["replicate"].get_local_rank() == 0
    optimizer.state[model[2].weight]["packed"] = LongBytes(b"root" if is_root else b"other")
    hvd.broadcast_optimizer_state(optimizer)
    assert optimizer.state[model[2].weight] == {"packed": b"root"}


@pytest.mark.ranks(2, reason="one receiver is enough for 2 GiB")
def test_a_state_above_2_gib_is_broadcast(here, initialized):
    model = sharded(hvd.init_device_mesh(1, "cpu"))
    optimizer = OPTIMIZERS["sgd"](model.parameters())
    # Unlike a tensor, an array is pickled without a copy, which keeps the memory of this test low.
    optimizer.param_groups[0]["large"] = np.zeros(2**31 + 8 if here.rank == 0 else 1, np.uint8)
    optimizer.param_groups[0]["large"][-1] = 7 - here.rank
    hvd.broadcast_optimizer_state(optimizer)
    assert optimizer.param_groups[0]["large"][2**31 + 7] == 7


RESUMED = [("adamw", {}), ("adamw", {"compression": "int4"}), METHODS[0], METHODS[3], METHODS[7], METHODS[14]]


@pytest.mark.sampled(6)
@pytest.mark.parametrize(("kind", "options"), RESUMED, ids=str)
def test_a_stopped_job_resumes_bit_for_bit(here, mesh, folder, kind, options):
    model, optimizer = distributed(mesh, kind, **options)
    train(here, model, optimizer, range(5))
    dcp.save({"replicas": hvd.ReplicaState(model, optimizer)}, checkpoint_id=folder)
    train(here, model, optimizer, range(5, 11))
    resumed, optimizer = distributed(mesh, kind, seed=1, **options)
    dcp.load({"replicas": hvd.ReplicaState(resumed, optimizer)}, checkpoint_id=folder)
    train(here, resumed, optimizer, range(5, 11))
    assert torch.equal(values(resumed), values(model))


def test_unsharded_replicas_keep_their_own_states_too(here, mesh, folder):
    model = network(seed=here.rank)
    optimizer = hvd.DistributedOptimizer(OPTIMIZERS["momentum"](model.parameters()), algorithm="solo")
    train(here, model, optimizer, range(2))
    expected = copy.deepcopy(model)
    dcp.save({"replicas": hvd.ReplicaState(model, optimizer)}, checkpoint_id=folder)
    train(here, model, optimizer, range(2))
    dcp.load({"replicas": hvd.ReplicaState(model, optimizer)}, checkpoint_id=folder)
    assert torch.equal(values(model), values(expected))


@pytest.mark.parametrize("algorithm", ["dpsgd", "diloco:period=2"])
def test_a_checkpoint_that_kept_one_state_for_all_is_told(here, mesh, replicated, folder, recwarn, algorithm):
    model, optimizer = distributed(mesh, algorithm=algorithm)
    train(here, model, optimizer, range(3))
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    dcp.save(state, checkpoint_id=folder)
    dcp.load(state, checkpoint_id=folder)
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    train(here, model, optimizer, range(3, 5))
    assert sum(here.allgather(any("hvd.ReplicaState" in str(warning.message) for warning in recwarn))) >= 1


class Custom(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_the_gradients_of_a_custom_optimizer_are_averaged(here, mesh, algorithm):
    model = sharded(mesh, seed=mesh["replicate"].get_local_rank())
    optimizer = hvd.DistributedOptimizer(Custom(model.parameters(), lr=0.05, momentum=0.9), algorithm=algorithm)
    train(here, model, optimizer, range(1))
    with pytest.raises(ValueError, match=r"only the optimizers of torch\.optim"):
        optimizer.set_graph("ring")
    train(here, model, optimizer, range(1, 3))
    first, *others = replicas(here, mesh, model)
    assert all(torch.equal(first, other) for other in others)


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"overlap": True}, "`overlap` cannot be combined with a sharded model"),
        ({"fit_to_link": True}, "`fit_to_link` cannot be combined with a sharded model"),
        ({"algorithm": "adpsgd"}, "'adpsgd', which needs the whole model"),
        ({"algorithm": "periodic_gossip:period=2,base=choco"}, "which needs the whole model"),
        ({"algorithm": "average_state"}, "which needs the whole model"),
        ({"algorithm": "adaptive_period"}, "which needs the whole model"),
        ({"kind": Custom, "algorithm": "dpsgd"}, "only the optimizers of torch.optim"),
    ],
    ids=str,
)
def test_what_needs_a_whole_model_is_refused(mesh, options, message):
    model = sharded(mesh)
    options = {name: model if name == "overlap" else value for name, value in options.items()}
    with pytest.raises(ValueError, match=message):
        hvd.DistributedOptimizer(options.pop("kind", torch.optim.SGD)(model.parameters(), lr=0.1), **options)


def refused(model, message):
    with pytest.raises(ValueError, match=message) as error:
        hvd.DistributedOptimizer(OPTIMIZERS["sgd"](model.parameters()))
    assert "\n" not in str(error.value)


def test_a_mesh_that_averages_over_the_replicas_is_refused(mesh):
    refused(fully_shard(network(), mesh=mesh), "HSDP")


def test_replicas_that_are_sharded_differently_are_refused(here, mesh, replicated):
    is_first = here.rank < 2
    refused(sharded(mesh) if is_first else network(), "sharded differently")
    refused(sharded(mesh) if is_first else fully_shard(network(), mesh=mesh["shard"]), "sharding of the parameters")


@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")
def test_fsdp1_is_refused(here, mesh):
    if here.size == 1:
        pytest.skip("one rank has the whole model")
    refused(dist.fsdp.FullyShardedDataParallel(network(), device_id=torch.device("cpu")), "FSDP1")


def test_the_mesh_has_one_replica_per_node_and_checks_its_size(here, initialized):
    mesh = hvd.init_device_mesh()
    assert (mesh.mesh_dim_names, mesh.shape) == (("replicate", "shard"), (1, here.size))
    for size, message in [(here.size + 1, "must divide the number of ranks"), (0, "shard_size")]:
        with pytest.raises(ValueError, match=message):
            hvd.init_device_mesh(size)


@pytest.mark.usefixtures("replicated")
def test_balanced_batches_need_fixed_shares_and_train_the_model_of_one_process(mesh):
    model, optimizer = distributed(mesh, compression=hvd.Compression.none)
    dataset = torch.utils.data.TensorDataset(*(rows.flatten(0, 1) for rows in batches(0, 10)))
    with pytest.raises(ValueError, match=r"FSDP.*fixed `shares`"):
        next(iter(hvd.BalancedLoader(dataset, 4)))
    loader = hvd.BalancedLoader(dataset, 4, shares=[2, 3, 5, 6])
    for x, y in loader:
        optimizer.zero_grad()
        (nn.functional.mse_loss(model(x), y) * loader.weight).backward()
        optimizer.step()
    expected = network()
    optimizer = OPTIMIZERS["momentum"](expected.parameters())
    for x, y in torch.utils.data.DataLoader(dataset, 16):
        optimizer.zero_grad()
        nn.functional.mse_loss(expected(x), y).backward()
        optimizer.step()
    torch.testing.assert_close(values(model), values(expected))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("edit", ["factor", "norm", "one replica", "one shard"])
def test_an_edit_of_sharded_gradients_is_harmless_or_refused_on_all_ranks(here, mesh, replicated, edit):
    def take_step(step, is_edited):
        x, y = (values[here.rank] for values in batches(step, here.size))
        optimizer.zero_grad()
        squared_error(model, x, y).backward()
        gradient = model[2].weight.grad
        if is_edited and edit == "one shard":
            gradient.to_local().mul_(1 + (here.rank == 0))
        elif is_edited and (edit != "one replica" or mesh["replicate"].get_local_rank() == 0):
            gradient.div_(gradient.norm().full_tensor() if edit == "norm" else 3)
        optimizer.step()

    model, optimizer = distributed(mesh)
    # PyTorch counts no write to the local part, so only a step that compares values finds it.
    last = 4 if edit == "one shard" else 5
    for step in range(last):
        take_step(step, is_edited=False)
    before = values(model)
    is_even = edit in ("factor", "norm")
    with nullcontext() if is_even else pytest.raises(ValueError, match="edited the mean gradient differently"):
        take_step(last, is_edited=True)
    assert torch.equal(values(model), before) != is_even
