"""The ways to train that benchmarks compare: those of PyTorch, of other packages, and of this one."""

from __future__ import annotations

import importlib.util
import warnings
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms.gossip import Delays
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import horovod as horovod_transport
from hvd_gossip.comm.transport.default_group import start_default_group
from hvd_gossip.utils.user_warning import warn_user

__all__ = [
    "DEFAULT",
    "POLLING",
    "MakeOptimizer",
    "Method",
    "Training",
    "allow_late_steps",
    "alone",
    "bf16_hook",
    "default",
    "is_rival",
    "orders_of_gossip",
    "rivals",
    "settings_of_gossip",
    "start_gloo",
]

DEFAULT = "default, mean gradient"
"""The name of `hvd.DistributedOptimizer` without arguments."""
POLLING = ("Horovod", "AD-PSGD", "horovod", "adpsgd", "a2cid2")
"""Parts of the names of methods whose threads take cores from the others until they are freed."""


class Training(NamedTuple):
    """A model as a method trains it.

    Attributes:
        forward: the model, as the method wraps it.
        optimizer: None where the backward pass updates the parameters.
        finish: complete what goes on in the background.
        is_asynchronous: whether ranks may take different numbers of steps.
        free: end its threads, on all ranks together.
        is_balanced: whether its batches come from a `BalancedLoader`.
    """

    forward: nn.Module
    optimizer: torch.optim.Optimizer | None
    finish: Callable[[], None] = lambda: None
    is_asynchronous: bool = False
    free: Callable[[], None] = lambda: None
    is_balanced: bool = False

    def step(
        self, loss: Callable[[Tensor, Tensor], Tensor], inputs: Tensor, targets: Tensor, weight: float = 1
    ) -> None:
        """Take one step on a batch."""
        if self.optimizer:
            self.optimizer.zero_grad()
        value = loss(self.forward(inputs), targets)
        weighted = value if weight == 1 else value * weight
        weighted.backward()
        if self.optimizer:
            self.optimizer.step()


MakeOptimizer = Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer]
"""Makes the optimizer that a method wraps."""
Method = Callable[[nn.Module, MakeOptimizer], Training]
"""Called on all ranks together."""


def rivals(world: World, periods: Sequence[int] = (), low_ranks: Sequence[int] = (4,)) -> dict[str, Method]:
    """Return the methods of other packages that are available in this job, by name, with each period and rank."""
    methods: dict[str, Method] = {"no communication": alone}
    if horovod_transport.installed():
        methods["Horovod"] = partial(horovod, world)
        methods["Horovod, fp16"] = partial(horovod, world, fp16=True)
    if world.size == 1 or not start_gloo(world):
        return methods
    methods["DistributedDataParallel"] = data_parallel
    methods["DDP, fp16"] = partial(data_parallel, hook=default_hooks.fp16_compress_hook)
    methods |= {f"DDP, PowerSGD of rank {rank}": partial(power_sgd, rank=rank) for rank in low_ranks}
    methods |= {f"PeriodicModelAverager({period})": partial(periodic_average, period=period) for period in periods}
    if importlib.util.find_spec("decent_dp"):
        methods["decent-dp ring"] = partial(decent_dp, world)
    return methods


def allow_late_steps(optimizer: object) -> None:
    """Skip the slow start of gossip, so that a short benchmark times late steps. Other methods stay as they are."""
    if isinstance(optimizer, hvd.GossipOptimizer) and isinstance(delays := optimizer.gossip.feedback, Delays):
        delays.skip_slow_start()


def orders_of_gossip(graphs: Sequence[str]) -> dict[str, Method]:
    """Return D-PSGD on each graph in both orders, with and without overlap."""
    return {
        f"gossip {graph}, {order}{', overlap' * overlap}": partial(
            gossip, graph=graph, algorithm=f"dpsgd:order={order}", overlap=overlap
        )
        for graph in graphs
        for order in ("atc", "awc")
        for overlap in (False, True)
    }


def settings_of_gossip(graphs: Sequence[str], periods: Sequence[int]) -> dict[str, Method]:
    """Return gossip without a graph, D-PSGD on each graph, and the settings for slow links."""
    one_peer = partial(gossip, graph="one_peer_exponential", compression=hvd.Compression.bf16)
    return {
        "gossip": gossip,
        "gossip, bf16, overlap": partial(gossip, compression=hvd.Compression.bf16, overlap=True),
        "gossip, dpsgd": partial(gossip, algorithm="dpsgd"),
        **{f"gossip {graph}": partial(gossip, graph=graph) for graph in graphs},
        "gossip one peer, bf16, overlap": partial(one_peer, algorithm="dpsgd:order=awc", overlap=True),
        **{
            f"gossip one peer, bf16, period {period}": partial(one_peer, algorithm=f"periodic_gossip:period={period}")
            for period in periods
        },
        **{f"DiLoCo, period {period}": partial(gossip, algorithm=f"diloco:period={period}") for period in periods},
        **{
            f"gossip NoLoCo, period {period}": partial(
                gossip, graph="random_matching", algorithm=f"noloco:period={period}"
            )
            for period in periods
        },
        "gossip, fit_to_link": partial(gossip, fit_to_link=True),
        "gossip CHOCO, 1 %": partial(
            gossip, graph="ring", algorithm="choco:compressor=(top_k:fraction=0.01),gamma=0.1"
        ),
        "gossip AD-PSGD": partial(gossip, graph="ring", algorithm="adpsgd"),
        **{
            f"gossip AD-PSGD, period {period}": partial(gossip, graph="ring", algorithm=f"adpsgd:rate={1 / period:f}")
            for period in periods
        },
    }


def is_rival(name: str) -> bool:
    """Return whether the method of this name communicates, and is neither gossip nor the default."""
    return not name.startswith(("default", "gossip", "no "))


def megabytes(model: nn.Module) -> float:
    """Return the size of a model's parameters in MiB."""
    return sum(parameter.nbytes for parameter in model.parameters()) / 2**20


def alone(model: nn.Module, local: MakeOptimizer) -> Training:
    """Train without communication."""
    return Training(model, local(model.parameters()))


def default(model: nn.Module, local: MakeOptimizer, **options: Any) -> Training:
    """Train by this package's default, the mean gradient."""
    return gossip(model, local, algorithm="auto", **options)


def gossip(
    model: nn.Module, local: MakeOptimizer, overlap: bool = False, balanced: bool = False, **options: Any
) -> Training:
    """Train by this package; without an algorithm or a graph, by gossip."""
    options.setdefault("algorithm", "auto" if "graph" in options or "fit_to_link" in options else "gossip")
    with warnings.catch_warnings():
        # The named methods are measured as their papers define them.
        warnings.filterwarnings("ignore", "steps of .* shorter")
        optimizer = hvd.DistributedOptimizer(local(model.parameters()), overlap=model if overlap else None, **options)
    optimizer.set_epoch(0)
    runner = optimizer.gossip
    runner.methods.prints_name = False
    runner.reports_payoff = False
    runner.monitor.remedies = {}
    if not runner.requested_algorithm.asynchronous:
        return Training(model, optimizer, runner.cancel_pending, is_balanced=balanced)
    return Training(model, optimizer, runner.cancel_pending, is_asynchronous=True, free=runner.mixer.free)


def horovod(world: World, model: nn.Module, local: MakeOptimizer, fp16: bool = False) -> Training:
    """Train by Horovod's own optimizer, which begins during the backward pass."""
    library = horovod_transport.start(world)
    compression = library.Compression.fp16 if fp16 else library.Compression.none
    optimizer = library.DistributedOptimizer(local(model.parameters()), model.named_parameters(), compression)
    return Training(model, optimizer, free=horovod_transport.stop)


def data_parallel(
    model: nn.Module, local: MakeOptimizer, hook: Any = None, state: Any = None, **options: Any
) -> Training:
    """Train by DistributedDataParallel over Gloo."""
    wrapped = nn.parallel.DistributedDataParallel(model, **options)
    if hook:
        wrapped.register_comm_hook(state, hook)
    return Training(wrapped, local(model.parameters()))


def bf16_hook(state: Any, bucket):  # type: ignore[no-untyped-def]  # noqa: ANN001, ANN201
    """Call PyTorch's bf16 hook. DDP refuses that on CPUs by its name, and refuses annotations that are strings."""
    return default_hooks.bf16_compress_hook(state, bucket)


def power_sgd(model: nn.Module, local: MakeOptimizer, rank: int) -> Training:
    """Train by PowerSGD, from the earliest step that it allows."""
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=rank, start_powerSGD_iter=2)
    # The hook starts sums from callbacks: with several buckets, ranks could start them in different orders.
    return data_parallel(model, local, powerSGD_hook.powerSGD_hook, state, bucket_cap_mb=1 + int(megabytes(model)))


def periodic_average(model: nn.Module, local: MakeOptimizer, period: int) -> Training:
    """Train by PyTorch's local SGD, whose first average follows as many steps as the later ones."""
    optimizer, averager = local(model.parameters()), PeriodicModelAverager(period, warmup_steps=period - 1)
    optimizer.register_step_post_hook(lambda *_: averager.average_parameters(model.parameters()))
    return Training(model, optimizer)


def decent_dp(world: World, model: nn.Module, local: MakeOptimizer) -> Training:
    """Train by decent-dp on its ring, where a rank exchanges with one neighbor in each round."""
    from decent_dp.ddp import DecentralizedDataParallel

    wrapped = DecentralizedDataParallel(
        model,
        lambda named: local([parameter for _, parameter in named]),
        topology="ring",
        _local_world_size=world.node.Get_size(),
    )
    return Training(wrapped, None)


def start_gloo(world: World) -> bool:
    """Start torch.distributed on the ranks of the job, unless it runs; return False, with a warning, if it cannot."""
    try:
        start_default_group(world, "gloo")
    except ValueError as error:
        if world.rank == 0:
            warn_user(f"Skipping Gloo. {error}")
        return False
    return True
