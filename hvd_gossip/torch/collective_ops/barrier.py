"""Waiting for all ranks: at one place of the script, or at the end of the data of this one while others go on."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from hvd_gossip.comm.collectives.joined_steps import serve_until_all_join
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, coordinator_of, global_process_set
from hvd_gossip.torch.collective_ops.submission import run
from hvd_gossip.torch.runners import meeting

__all__ = ["barrier", "join"]


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Wait until all ranks of a set have called this; ranks that have joined count as being here.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.barrier()
    """
    with meeting() if process_set is global_process_set else nullcontext():
        run(process_set, "barrier", "barrier", lambda: Plan("barrier", do_nothing, substitute=do_nothing))


def do_nothing(comm: Any) -> None:
    """Return at once: an operation takes place when all ranks have submitted it."""


def join(device: int = -1) -> int:
    """Take part in what other ranks do until all ranks have called this; return the last one.

    A rank that has fewer batches than others calls this at the end of its data. Its model is averaged with those of
    its neighbors in each step that other ranks take. In `allreduce` in all its forms it counts as zeros, also in the
    means, and `barrier` does not wait for it. Other operations need all ranks, and fail.

    Args:
        device: accepted as Horovod does; zeros are made in main memory.

    Example:
        >>> import torch, hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> for batch in range(3 + hvd.rank()):
        ...     mean = hvd.allreduce(torch.ones(1))
        >>> hvd.join() == hvd.size() - 1
        True
    """
    return serve_until_all_join(coordinator_of(global_process_set))
