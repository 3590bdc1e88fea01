"""Checks of models that DistributedDataParallel or FSDP2 wraps."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

import hvd_gossip.torch as hvd
from gpu_checks.means import packed_compressions
from gpu_checks.ranks import Setup, SkipError, Verdict, restart
from gpu_checks.training import (
    SGD,
    STEPS,
    create_model,
    create_training,
    distance,
    judge_bits,
    judge_replicas,
    on_cpu,
    parameters_of,
    take_steps,
    train,
)
from hvd_gossip.comm.runtime import world as worlds
from hvd_gossip.comm.transport.default_group import start_default_group
from hvd_gossip.ddp import Int4State, int4_hook, register_fsdp_hook
from hvd_gossip.sim import Simulator

MAX_ROUNDING = 0.05
"""The part of its path by which 4 bits may move a model. They move it by 0.01 on CPUs."""


def judge_hook(setup: Setup, name: str, model: nn.Module, state: Int4State, members: int) -> Iterator[Verdict]:
    """Compare steps through a hook with exact means on CPUs. `members` ranks or nodes exchange 4 bits."""
    reference = create_training(on_cpu(setup), compression="none")
    start = parameters_of(reference[0])
    train(*reference)
    expected = train(*reference)
    optimizer = SGD(model.parameters())
    # The first means have 16 bits, also after DDP has rebuilt its buckets.
    take_steps(model, optimizer, range(STEPS))
    field = "inter_node_bytes" if state.compression == "auto" else "bytes"
    before = getattr(state._traffic, field)
    take_steps(model, optimizer, range(STEPS, 2 * STEPS))
    sent = getattr(state._traffic, field) - before
    found = parameters_of(model)
    error = float((found - expected).norm() / (expected - start).norm())
    yield Verdict(name, error < MAX_ROUNDING, f"off by {error:.3f} of the exact path, by {setup.transport}")
    yield judge_replicas(setup, name, found)
    if members > 1:
        yield judge_bits(setup, f"4 bits with {name}", sent, STEPS * len(found), members)


def ddp_hook(setup: Setup) -> Iterator[Verdict]:
    """Check DistributedDataParallel without a hook, and with `int4_hook`."""
    start_default_group(setup.world, setup.transport)
    plain = nn.parallel.DistributedDataParallel(create_model(setup.device))
    take_steps(plain, SGD(plain.parameters()), range(STEPS))
    yield judge_replicas(setup, "no hook", parameters_of(plain))
    for compression in packed_compressions(setup):
        model = nn.parallel.DistributedDataParallel(create_model(setup.device))
        state = Int4State(compression=compression)
        model.register_comm_hook(state, int4_hook)
        members = len(set(setup.world.nodes())) if compression == "auto" else hvd.size()
        yield from judge_hook(setup, f"compression {compression}", model, state, members)


def mean_beside_default_group(setup: Setup) -> Iterator[Verdict]:
    """Check that the mean overlaps although the script has a communicator, and takes a sum during the pass."""
    for compression in packed_compressions(setup):
        restart()
        start_default_group(worlds.current(), setup.transport)
        expected = train(*create_deep_training(on_cpu(setup), compression))
        model, optimizer = create_deep_training(setup, compression)
        rounds = optimizer.gossip.engine.agreement.reducer.rounds
        have_begun: list[bool] = []
        next(model.parameters()).register_hook(partial(take_sum, rounds, have_begun))
        found = train(model, optimizer)
        error = distance(found, expected)
        yield Verdict(f"compression {compression}", error < 1e-3, f"error {error:.1e}")
        yield judge_replicas(setup, f"compression {compression}", found)
        yield Verdict(f"overlap with compression {compression}", have_begun[-1], f"in steps {have_begun}")


def create_deep_training(setup: Setup, compression: str) -> tuple[nn.Module, Any]:
    """Return a model whose gradients fill several buckets, and its distributed optimizer."""
    model = create_model(torch.device("cpu"))
    model = nn.Sequential(*model[:2], nn.Linear(256, 256), nn.Tanh(), model[2]).to(setup.device)
    return model, hvd.DistributedOptimizer(SGD(model.parameters()), transport=setup.transport, compression=compression)


def take_sum(rounds: Any, have_begun: list[bool], gradient: Tensor) -> None:
    """Use the default group in a backward pass, and note whether the mean has begun."""
    have_begun.append(rounds.has_begun)
    torch.distributed.all_reduce(gradient.new_ones(4))


@cache
def mesh_of_pairs(device_type: str) -> DeviceMesh:
    """Return the mesh of replicas with two ranks each. DTensor's caches would confuse a second one with the first."""
    if hvd.size() < 4 or hvd.size() % 2:
        raise SkipError(f"sharded replicas need an even number of at least 4 ranks, but there are {hvd.size()}")
    return hvd.init_device_mesh(2, device_type)


def shard(model: nn.Sequential, mesh: DeviceMesh) -> nn.Sequential:
    """Shard a model in two units."""
    # This import takes time, which other checks should not pay.
    from torch.distributed.fsdp import fully_shard

    for unit in (model[0], model):
        fully_shard(unit, mesh=mesh["shard"])
    return model


def fsdp_hook(setup: Setup) -> Iterator[Verdict]:
    """Check `register_fsdp_hook`."""
    mesh = mesh_of_pairs(setup.device.type)
    model = shard(create_model(setup.device), mesh)
    state = Int4State(mesh.get_group("replicate"), compression="int4")
    register_fsdp_hook(model, state)
    yield from judge_hook(setup, "compression int4", model, state, mesh["replicate"].size())


def uneven_model() -> nn.Sequential:
    """Return a model that has uneven and empty shards on two ranks, in float64 so that GPUs and CPUs agree."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 255), nn.Tanh(), nn.Linear(255, 1)).double()


def mean_square(model: nn.Module, inputs: Tensor) -> Tensor:
    """Return the loss of the sharded replicas."""
    return model(inputs).square().mean()


def sharded_replicas(setup: Setup) -> Iterator[Verdict]:
    """Compare replicas that FSDP2 shards over two ranks with whole replicas in the simulator, on the CPU."""
    mesh = mesh_of_pairs(setup.device.type)
    replicas = mesh["replicate"].size()
    adamw = partial(torch.optim.AdamW, lr=0.01)
    cases: dict[str, dict[str, Any]] = {
        "dpsgd": {"algorithm": "dpsgd:gain=true", "graph": "ring:weights=lazy"},
        "diloco": {"algorithm": "diloco:period=3,gain=false"},
        "the exact mean": {},
    }
    for name, options in cases.items():
        model = shard(uneven_model().to(setup.device), mesh)
        # Between nodes the default would take 4 bits, which this simulation does not know about.
        own = options or {"compression": "none"}
        optimizer = hvd.DistributedOptimizer(adamw(model.parameters()), transport=setup.transport, **own)
        simulator = Simulator(uneven_model(), replicas, adamw, mean_square, **(options or {"algorithm": "allreduce"}))
        for step in range(2 * STEPS):
            inputs = torch.randn(hvd.size(), 16, 64, generator=torch.Generator().manual_seed(step)).double()
            optimizer.zero_grad()
            mean_square(model, inputs[hvd.rank()].to(setup.device)).backward()
            optimizer.step()
            simulator.step((inputs.view(replicas, -1, 64),))
        expected = torch.cat([stack.detach().flatten(1) for stack in simulator.stack.parameters.values()], dim=1)
        error = distance(parameters_of(model), expected[mesh["replicate"].get_local_rank()])
        holds = error < 1e-6 and optimizer.gossip.transport == setup.transport
        yield Verdict(name, holds, f"error {error:.1e} by {optimizer.gossip.transport_details}")
        hvd.merge(model)
        error = distance(parameters_of(model), expected.mean(dim=0))
        yield Verdict(f"merge after {name}", error < 1e-6, f"error {error:.1e}")
