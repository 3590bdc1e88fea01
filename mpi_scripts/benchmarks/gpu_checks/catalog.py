"""The function behind each name of `plan.PARTS`, and what it needs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from unittest import mock

import torch

from gpu_checks import commands, graphs, kernels, means, timings, wrappers
from gpu_checks.ranks import Check, Setup, SkipError, Verdict
from hvd_gossip.comm.transport import staging
from hvd_gossip.utils import accelerator

CHECKS: dict[str, Check] = {
    "doctor": commands.doctor,
    "kernels": kernels.kernels,
    "values": graphs.values,
    "chunks": graphs.chunks,
    "rebuilt": graphs.rebuilt,
    "lattice": graphs.lattice,
    "algorithms": graphs.algorithms,
    "overlap": graphs.overlap,
    "resume": graphs.resume,
    "memory": graphs.memory,
    "means": means.means,
    "edits": means.edits,
    "late_steps": means.late_steps,
    "waits": means.waits,
    "default": partial(commands.train, graph="auto"),
    "ada": partial(commands.train, graph="ada"),
    "ddp": wrappers.ddp_hook,
    "beside_ddp": wrappers.mean_beside_default_group,
    "fsdp": wrappers.sharded_replicas,
    "fsdp_by_mpi": lambda setup: wrappers.sharded_replicas(setup._replace(transport="mpi")),
    "fsdp_hook": wrappers.fsdp_hook,
    "exchanges": timings.exchanges,
    "adamw": timings.steps,
    "vmap": timings.simulation,
}


def find_check(name: str) -> Check:
    """Return the check with the name PART/CHECK."""
    part, check = name.split("/")
    return partial(run_in_part, part, CHECKS[check])


def run_in_part(part: str, check: Check, setup: Setup) -> Iterator[Verdict]:
    """Run a check with its part's transport, or skip it if the ranks lack that."""
    if part == "direct" and not all(setup.world.allgather(setup.is_on_gpu and staging.cuda_aware())):
        raise SkipError("MPI is not aware of CUDA" if setup.is_on_gpu else "needs a GPU")
    if part not in ("machine", "staged", "direct", "simulation") and setup.lacks_nccl:
        raise SkipError("ranks share a GPU, which NCCL refuses; see shared_gpu.py")
    if part in ("speed", "steps") and setup.shares_gpu:
        raise SkipError("times mean nothing on a shared GPU; see gpu_steps.py")
    if part not in ("torch", "staged", "direct"):
        yield from check(setup)
        return
    variables = {staging.VARIABLE: "0"} if part == "staged" else {}
    # In a stream of the script's own, work that goes to the default stream by mistake gives wrong values.
    own_stream = accelerator.beside(accelerator.marks([torch.empty(1, device=setup.device)]))
    with mock.patch.dict(os.environ, variables), own_stream:
        yield from check(setup if part == "torch" else setup._replace(transport="mpi"))
