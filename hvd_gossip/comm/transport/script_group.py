"""A process group of torch.distributed that the script has created. Using it needs no MPI."""

from __future__ import annotations

import atexit
import os
import secrets
import socket
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from hvd_gossip.comm.runtime.emulated_nodes import emulated_node
from hvd_gossip.comm.transport.subgroups import Members, Subgroups
from hvd_gossip.comm.transport.torch_group import LAUNCH_ORDER, Messages, as_bytes, has_launch_order, wait_for
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.torch_internals import store_and_timeout
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["Caller", "Promise", "ScriptGroup"]

TAG = 0x4B175
"""Keeps our messages apart from those of the script over Gloo. NCCL has no tags."""

_thread = ThreadPoolExecutor(1, "hvd_gossip exchange")
"""All groups share one thread, so their messages leave in the order of the script's calls, which all ranks share."""


class Caller(NamedTuple):
    """Who gathers values in a process group, where any gather of one rank meets any gather of another.

    Attributes:
        purpose: What the ranks are about to do, for an error message.
        advice: The sentences that end that message.
        name: Tells callers with the same purpose apart.
    """

    purpose: str
    advice: str = ""
    name: str = ""

    def allgather(self, value: Any, group: Any) -> list[Any]:
        """Return the values of all ranks.

        Raises:
            ValueError: On every rank that has called this method, if some rank gathers for another caller.
        """
        entries: list[Any] = [None] * dist.get_world_size(group)
        dist.all_gather_object(entries, Entry(self, value), group)
        callers = [entry.caller if isinstance(entry, Entry) else None for entry in entries]
        if len(set(callers)) == 1:
            return [entry.value for entry in entries]
        # A caller with advice knows the rule that the script has broken.
        named = max(filter(None, callers), key=lambda caller: bool(caller.advice))
        other = next(rank for rank, caller in enumerate(callers) if caller != named)
        raise ValueError(
            f"Rank {callers.index(named)} is about to {named.purpose}, but rank {other} is not.{named.advice}"
        )


class Entry(NamedTuple):
    caller: Caller
    value: Any


class Promise(NamedTuple):
    """A tensor that an exchange will write, the future that it completes, and the one that the caller waits for."""

    values: Tensor
    source: Future[Any]
    future: Future[Tensor]


HOOK = Caller("exchange the settings of the 4-bit hook")


@cache
def subgroups_of(group: Any, device: torch.device) -> Subgroups:
    """Return the subgroups that all hooks of a group share. Ranks free their models at different times."""
    subgroups = Subgroups(group, device)
    atexit.register(close_at_exit, subgroups)
    return subgroups


def close_at_exit(subgroups: Subgroups) -> None:
    """Close the subgroups if the script has ended its own group. That waits for all ranks, so a failed one must not."""
    if not dist.is_initialized() and not hasattr(sys, "last_value"):
        subgroups.shutdown()


class ScriptGroup:
    """Carries batches of messages, as `TorchGroup` does. All ranks of the group create it together.

    Args:
        group: the process group, or None for the default one.
        device: of the tensors that travel.
        caller: who uses the group.

    Attributes:
        blocks_host: whether a wait holds up the caller, as Gloo's does; NCCL's holds up the current stream.
        nodes: the node of each rank, named by its first rank.
    """

    def __init__(self, group: dist.ProcessGroup | None, device: torch.device, caller: Caller = HOOK) -> None:
        self._group = group
        self._caller = caller
        self.device = device
        self.rank = dist.get_rank(group)
        self.size = dist.get_world_size(group)
        self.blocks_host = f"{device.type}:nccl" not in dist.get_backend_config(group)
        self._global_ranks = dist.get_process_group_ranks(group or dist.group.WORLD)
        # NCCL wants a collective of all ranks before any message.
        names = self.allgather((name_node(), emulated_node(self._global_ranks[self.rank])))
        firsts: dict[object, int] = {}
        self.nodes = [firsts.setdefault(name, rank) for rank, name in enumerate(names)]
        self.spans_nodes = len(firsts) > 1
        self.subgroups = None if self.blocks_host else subgroups_of(group or dist.group.WORLD, device)

    def connect(self, stages: Sequence[Members]) -> None:
        """Let this rank's group of each stage use `collective` if NCCL allows that. All ranks call this together."""
        if self.subgroups is None:
            return
        reports = self.allgather((bool(self.subgroups.missing(stages)), has_launch_order(), secrets.token_hex(8)))
        are_missing, keep_order, names = zip(*reports, strict=True)
        if any(are_missing) and all(keep_order):
            store, timeout = store_and_timeout(self.subgroups.parent, self.device)
            # The store may have outlived an earlier start of the job.
            self.subgroups.connect(stages, dist.PrefixStore(names[0], store), timeout)
        elif any(are_missing) and self.rank == 0:
            warn_user(
                f"The hook makes a call for each peer, which is slow on many nodes. Set {LAUNCH_ORDER}=1, or leave it "
                "unset and import hvd_gossip.ddp before init_process_group.",
                RuntimeWarning,
            )

    def collective(self, members: Members, start: Callable[[Any], Any], key: int | None) -> Callable[[], None]:
        """Let a function start a collective on one of the `subgroups`; return a function as `batch` does."""
        assert self.subgroups is not None
        return partial(wait_for, [start(self.subgroups.get(members))], start)

    def allgather(self, value: Any) -> list[Any]:
        """Return the values of all ranks. This waits for the GPU."""
        with accelerator.using(self.device):
            return self._caller.allgather(value, self._group)

    def start_mean(self, values: Tensor) -> Future[Tensor]:
        """Start to replace a tensor by its exact mean, as DistributedDataParallel does without a hook."""
        return self.start_allreduce(values.div_(self.size), dist.ReduceOp.SUM)

    def start_allreduce(self, values: Tensor, op: Any) -> Future[Tensor]:
        """Start to reduce a tensor in place."""
        work = dist.all_reduce(values, op=op, group=self._group, async_op=True)
        if self.blocks_host:
            # Gloo's thread would need the GIL to free a callback, and a model that is deleted after
            # `destroy_process_group` joins that thread while it holds the GIL.
            return self.start(work.wait, values)
        return work.get_future().then(lambda future: future.value()[0])

    def start(self, exchange: Callable[[], object], values: Tensor) -> Future[Tensor]:
        """Start a function that calls `batch` and writes a tensor, beside the computation."""
        promise = self.promise(values)
        self.fulfill(exchange, [promise])
        return promise.future

    def promise(self, values: Tensor) -> Promise:
        """Return the future of a tensor whose exchange has not started yet."""
        source: Future[Any] = Future(devices=[values.device] if values.is_cuda else None)
        # C++ would take an exception for the result, unless a callback raises it.
        return Promise(values, source, source.then(lambda done: done.value()) if self.blocks_host else source)

    def fulfill(self, exchange: Callable[[], object], promises: Sequence[Promise]) -> None:
        """Do what `start` does, for several tensors on one device.

        NCCL gets its calls from this thread, so that they keep their order among those of the script.
        """

        def run() -> None:
            accelerator.keep_for_current_stream(tuple(promise.values for promise in promises[1:]))
            exchange()
            for promise in promises:
                promise.source.set_result(promise.values)

        task = accelerator.enqueued_beside(run, promises[0].values)
        if not self.blocks_host:
            task()
            return

        def run_in_thread() -> None:
            try:
                task()
            except Exception as error:
                for promise in promises:
                    promise.source.set_exception(error)

        _thread.submit(run_in_thread)

    def batch(self, sent: Messages, received: Messages, key: int = 0) -> Callable[[], None]:
        """Start messages, and return a function that waits for them, to be called once."""
        operations = self._operations(dist.irecv, received) + self._operations(dist.isend, sent)
        works = dist.batch_isend_irecv(operations) if operations else []
        return partial(wait_for, works, (sent, received))

    def _operations(self, function: Callable[..., Any], messages: Messages) -> list[dist.P2POp]:
        return [
            dist.P2POp(function, vector, self._global_ranks[rank], self._group, TAG)
            for rank, vector in as_bytes(messages, self.blocks_host)
        ]


def name_node() -> tuple[str | None, ...]:
    """Return what tells this node from others. Containers on different machines may have the same host name."""
    boot = None
    with suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()
    # This is the number that torchrun has given to the node.
    return socket.gethostname(), boot, os.environ.get("GROUP_RANK")
