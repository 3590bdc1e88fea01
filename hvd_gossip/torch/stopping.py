"""Lets a script save and exit when a signal announces the end of its job."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack

import torch

from hvd_gossip.comm.collectives.coordinator import Handle
from hvd_gossip.comm.collectives.process_set import coordinator_of, global_process_set
from hvd_gossip.comm.runtime import children, mpi as MPI, world
from hvd_gossip.torch.collective_ops.allreduce import allreduce_async
from hvd_gossip.torch.collective_ops.reduce_op import Max
from hvd_gossip.torch.collective_ops.submission import synchronize
from hvd_gossip.torch.engine.registry import has_own_pace
from hvd_gossip.utils.signals import StopSignal, VoteSchedule, handle_pending, shielding_children

__all__ = ["StopVotes", "should_stop"]

_votes: dict[world.World, StopVotes] = {}


def should_stop() -> bool:
    """Return whether SIGUSR1, SIGTERM or Ctrl-C has asked any rank to stop. Call it on all ranks after each step.

    The first call waits for all ranks, and installs the signal handlers. Make it right after `init`, so that the
    workers of data loaders survive these signals too. Later, the ranks vote in the background about once a second.
    All of them get True in the same step, within two votes of the signal, and in every call after that.

    With uneven shards or an asynchronous algorithm, ranks have no common last step. Leave the loop on True, call
    `join`, and call this function again: the first call after `join` returns the same value on all ranks.

    Raises:
        ValueError: If `init` has not been called.
        KeyboardInterrupt: Anywhere in the script, on a second Ctrl-C.

    Example:
        >>> import sys, hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> for step in range(100):
        ...     if hvd.should_stop():
        ...         sys.exit(75)  # after saving a checkpoint
        >>> hvd.shutdown()
    """
    if children.is_importing_script():
        return False
    MPI.check_not_forked()
    ranks = world.current()
    if ranks not in _votes:
        cleanups = ExitStack()
        signal = cleanups.enter_context(StopSignal())
        _votes[ranks] = StopVotes(lambda: signal.received is not None, "should_stop")
        coordinator_of(global_process_set).before_join = _votes[ranks].leave
        cleanups.enter_context(shielding_children())
        cleanups.callback(_votes.pop, ranks)
        ranks.register_cleanup(cleanups.close)
    return _votes[ranks].after_step()


class StopVotes:
    """Votes by `allreduce_async`, which also works without ranks that have joined or died.

    A vote is read when the next one is due, so that it delays a step only if a rank is that far behind.

    Args:
        has_signal: Returns whether this rank has been asked to stop.
        name: The name of the allreduce.
    """

    def __init__(self, has_signal: Callable[[], bool], name: str) -> None:
        self._has_signal = has_signal
        self._name = name
        self._schedule = VoteSchedule()
        self._pending: Handle | None = None
        self._is_stopped = False
        self._has_schedule = False

    def after_step(self) -> bool:
        """Vote if that is due, and return whether the ranks have decided to stop."""
        if not self._has_schedule:
            self._has_schedule = True
            self._start()
            self._read()
            self._schedule.restart(0)
        elif not self._is_stopped and self._schedule.count_step() and not self._would_wait_for_straggler():
            slowest = self._read()
            if not self._is_stopped:
                self._start()
            self._schedule.restart(slowest)
        return self._is_stopped

    def leave(self) -> None:
        """Prepare for `join`, after which the ranks have counted different numbers of steps."""
        self._read()
        self._has_schedule = False

    def _would_wait_for_straggler(self) -> bool:
        return self._pending is not None and has_own_pace() and not self._pending.done()

    def _start(self) -> None:
        handle_pending()
        ballot = torch.tensor([self._has_signal(), self._schedule.milliseconds()], device="cpu")
        self._pending = allreduce_async(ballot, name=self._name, op=Max)

    def _read(self) -> int:
        """Finish the pending vote. Return the milliseconds per step of the slowest rank, or 0 without a vote."""
        if self._pending is None:
            return 0
        has_signal, slowest = synchronize(self._pending).tolist()
        self._pending = None
        self._is_stopped |= bool(has_signal)
        return int(slowest)
