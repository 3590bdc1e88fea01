"""The moment at which all ranks are at the same place."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set
from hvd_gossip.torch.collective_ops.submission import run
from hvd_gossip.torch.runners import meeting

__all__ = ["barrier"]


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
