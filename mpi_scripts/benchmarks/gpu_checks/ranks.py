"""Runs checks on all ranks, and reports their verdicts."""

from __future__ import annotations

import atexit
import faulthandler
import gc
import logging
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist

import hvd_gossip.torch as hvd
from gpu_checks import events
from hvd_gossip.comm.runtime import world as worlds
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.torch_group import nccl_host
from hvd_gossip.train.backends import device as devices
from hvd_gossip.utils import accelerator


class Verdict(NamedTuple):
    """What one rank has found.

    Attributes:
        claim: What was checked.
        holds: Whether it is true.
        seen: The evidence.
        known_fault: Why the claim is expected to be false. The check fails once it is true on all ranks.
    """

    claim: str
    holds: bool
    seen: str
    known_fault: str | None = None


class SkipError(Exception):
    """All ranks have found that a check cannot run here, before it has created anything."""


class Setup(NamedTuple):
    """Where a check runs.

    Attributes:
        transport: The one to check.
        folder: A folder that all ranks see.
        shares_gpu: Whether any ranks share a GPU.
        lacks_nccl: Whether NCCL would refuse them for that.
    """

    device: torch.device
    transport: str
    folder: Path
    shares_gpu: bool
    lacks_nccl: bool

    @property
    def world(self) -> World:
        return worlds.current()

    @property
    def is_on_gpu(self) -> bool:
        return self.device.type == "cuda"


Check = Callable[[Setup], Iterable[Verdict]]


def restart() -> None:
    """Free the communicators of all optimizers so far, because the default overlaps only beside none of them."""
    hvd.shutdown()
    gc.collect()
    hvd.init()


def find_setup(folder: Path) -> Setup:
    """Make this rank's device the current one, and find out who shares it."""
    world = worlds.current()
    device = devices.choose("auto", world.local_rank, world.local_size)
    accelerator.use(device)
    devices.share_cores(world.local_size)
    if device.type != "cuda":
        return Setup(device, "gloo", folder, shares_gpu=False, lacks_nccl=False)
    gpus = world.allgather(accelerator.identify(device))
    hosts = world.allgather(nccl_host() or world.node_of[world.rank])
    lacks_nccl = len(set(zip(hosts, gpus, strict=True))) < world.size
    return Setup(device, "nccl", folder, len(set(gpus)) < world.size, lacks_nccl)


def report(verdict: Verdict) -> None:
    """Send a verdict as the first rank on which it fails has seen it."""
    ranks = worlds.current().allgather((bool(verdict.holds), verdict.seen))
    worst = next((rank for rank, (holds, _) in enumerate(ranks) if not holds), 0)
    holds, seen = ranks[worst]
    text = f"{verdict.claim}: {seen}" if holds else f"{verdict.claim}: {seen} (rank {worst})"
    if verdict.known_fault is None:
        events.send("verdict", "PASS" if holds else "FAIL", text)
    elif holds:
        events.send("verdict", "FAIL", f"{text}; this was expected to fail, because {verdict.known_fault}")
    else:
        events.send("verdict", "XFAIL", f"{text}; {verdict.known_fault}")


def run_checks(checks: Mapping[str, Check], folder: Path, seconds: float) -> None:
    """Run checks in order. An error ends the job, because other ranks may wait for this one, or CUDA may be broken."""
    faulthandler.enable()
    devices.use_launched("auto")
    hvd.init()
    setup = find_setup(folder)
    # Each optimizer would announce its method.
    logging.disable(logging.INFO)
    # The first optimizer imports PyTorch's compiler. The collection after each check would search all its objects.
    torch.optim.SGD([torch.zeros(1)])
    gc.freeze()
    # Triton would list its frozen objects as leaks at the end, also after an error.
    atexit.register(gc.unfreeze)
    for name, check in checks.items():
        events.send("begin", name)
        # No rank may crash before the driver knows which check runs.
        setup.world.barrier("begin a check")
        faulthandler.dump_traceback_later(0.9 * seconds)
        try:
            for verdict in check(setup):
                report(verdict)
        except SkipError as reason:
            events.send("verdict", "SKIP", str(reason))
        else:
            accelerator.wait_for_all(setup.device)
            restart()
        faulthandler.cancel_dump_traceback_later()
        events.send("end")
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()
    hvd.shutdown()
