"""Waiting for all ranks: at one place of the script, or at the end of the data of this one while others go on."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from hvd_gossip.comm.collectives.joined_steps import serve_until_all_join
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, coordinator_of, global_process_set
from hvd_gossip.torch.collective_ops.submission import run
from hvd_gossip.torch.engine.registry import active_runners, meeting

__all__ = ["barrier", "join"]


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Block until all ranks of the process set have called this function or `join`.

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
    """Signal that this rank has run out of data, and block until all ranks have done so.

    Use this function when ranks have uneven numbers of batches. While the rank waits, its model is still averaged with
    its neighbors in each step that the other ranks take. It contributes zeros to all forms of `allreduce`, including
    averages, and `barrier` does not wait for it. Other collective operations need all ranks and raise an error.

    Args:
        device: Accepted for compatibility with Horovod. The device follows from the optimizers' parameters.

    Returns:
        The rank that joined last. With a synchronous algorithm, a rank that has taken more steps counts as later.

    Example:
        >>> import torch, hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> for batch in range(3 + hvd.rank()):
        ...     mean = hvd.allreduce(torch.ones(1))
        >>> hvd.join() == hvd.size() - 1
        True
    """
    last = serve_until_all_join(coordinator_of(global_process_set))
    for runner in active_runners():
        runner.end_join()
    return last
