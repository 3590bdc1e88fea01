"""Watches the transfers of NCCL and Gloo through MPI: whether the peers have started them, and whether they end."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from hvd_gossip.comm.runtime import job, mpi as MPI, shutdown, stall, tree
from hvd_gossip.comm.runtime.communicators import receive_notices, send_notice
from hvd_gossip.membership import link
from hvd_gossip.utils.accelerator import Mark, ignoring_captures, using

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Prequest

__all__ = ["TRANSFER_SECONDS", "Deadline", "Notices", "Wait"]

TRANSFER_SECONDS = float(os.environ.get("HVD_GOSSIP_TRANSFER_SECONDS", "1800"))
"""Time for a transfer, in addition to the time for which any rank is late."""
CHECKS = 100
"""Within that time. News of a late rank crosses one edge of a tree in each check."""
QUIET_PART = 0.25
"""For this part of that time after a transfer, nothing is checked or sent."""
MAX_KEPT = 16
"""For so many sets of peers, the requests are kept for reuse."""
SEND_SECONDS = 1.0
"""How long a rank waits for its own notices once it has those of its peers. Open MPI completes some sends only when
the receiver calls it again, and that rank may have launched the operation already, and be waiting for its GPU."""

Wait = Callable[[], None]
"""Waits for the notices of an operation."""


class Channel(NamedTuple):
    """Persistent requests that send the first row of a matrix to each peer, and receive the other rows."""

    rows: np.ndarray
    requests: list[Prequest]

    def free(self) -> None:
        for request in self.requests:
            request.Free()


_stranded: list[Channel] = []
"""Channels whose sends were not complete in time, and whose memory MPI may still read."""


class Notices:
    """Tells peers that this rank has started an operation, with one call however many they are."""

    def __init__(self, comm: Intracomm) -> None:
        self._comm = comm
        self._idle: dict[tuple[int, ...], list[Channel]] = {}

    def send(self, peers: tuple[int, ...], key: tuple[int, int]) -> Wait:
        """Send the notices of an operation. The wait for those of the peers raises a RuntimeError if a key differs."""
        channel = self._idle[peers].pop() if self._idle.get(peers) else self._open(peers)
        # Notices are matched by their order, as the messages are. A key in the tag would miss two swapped batches.
        channel.rows[0] = key
        MPI.Prequest.Startall(channel.requests)
        context = stall.current_context()
        deadline = math.inf

        def is_done() -> bool:
            nonlocal deadline
            if MPI.Request.Testall(channel.requests):
                deadline = math.inf
                return True
            if deadline == math.inf and MPI.Request.Testall(channel.requests[: len(peers)]):
                deadline = time.monotonic() + SEND_SECONDS
            return time.monotonic() > deadline

        def wait() -> None:
            context.wait(is_done)
            if deadline == math.inf:
                self._release(peers, channel)
            else:
                _stranded.append(channel)
            if channel.rows.tobytes() != channel.rows[0].tobytes() * len(channel.rows):
                other = peers[(channel.rows[1:] != channel.rows[0]).any(1).argmax()]
                raise RuntimeError(
                    f"Ranks {self._comm.Get_rank()} and {other} have started different averages. All ranks must take "
                    "the same number of steps, and call the same operations in the same order."
                )

        return wait

    def _open(self, peers: Sequence[int]) -> Channel:
        rows = np.zeros((1 + len(peers), 2), np.uint64)
        requests = [self._comm.Recv_init(row, peer, 0) for row, peer in zip(rows[1:], peers, strict=True)]
        requests += [self._comm.Send_init(rows[0], peer, 0) for peer in peers]
        return Channel(rows, requests)

    def _release(self, peers: tuple[int, ...], channel: Channel) -> None:
        if peers not in self._idle and len(self._idle) >= MAX_KEPT:
            self.free()
        self._idle.setdefault(peers, []).append(channel)

    def free(self) -> None:
        """Give the idle requests back to MPI."""
        while self._idle:
            for channel in self._idle.popitem()[1]:
                channel.free()


def is_reached(mark: Mark) -> bool:
    # A new thread would otherwise create a context on GPU 0.
    with using(mark.device), ignoring_captures():
        return bool(mark.event.query())


_deadlines: set[Deadline] = set()


class Deadline:
    """Ends the job if a transfer hangs. Calls that may block the host run inside `with deadline`.

    A transfer that all its peers have started may still queue behind one that waits for a late rank. So a rank that is
    busy in its script tells all others, whose time then starts again. During a hang, no rank stays busy for long.

    Attributes:
        marks: the GPU reaches these when the last transfer has ended.
    """

    def __init__(self, comm: Intracomm, library: str) -> None:
        self.marks: Sequence[Mark] = ()
        self._comm = comm
        self._library = library
        self._neighbors = tree.neighbors_of(comm.Get_rank(), comm.Get_size())
        self._is_in_call = False
        self._called_at = self._excused_at = time.monotonic()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="hvd_gossip deadline", daemon=True)

    def __enter__(self) -> None:
        self._called_at = time.monotonic()
        self._is_in_call = True

    def __exit__(self, *exception: object) -> None:
        self._is_in_call = False

    def start(self) -> None:
        """Begin to watch, in a thread that calls MPI."""
        if 0 < TRANSFER_SECONDS < threading.TIMEOUT_MAX:
            _deadlines.add(self)
            self._thread.start()

    def stop(self) -> None:
        """End that thread. Calling it again does nothing."""
        _deadlines.discard(self)
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join()

    def _watch(self) -> None:
        while not self._stopping.wait(TRANSFER_SECONDS / CHECKS) and shutdown.takes_part() and not MPI.Is_finalized():
            if self.has_expired():
                shutdown.log_reason(
                    f"rank {job.comm().Get_rank()} has waited {TRANSFER_SECONDS:g} s for a transfer of "
                    f"{self._library}, although no rank is late. Check the network and the GPUs, or raise "
                    "HVD_GOSSIP_TRANSFER_SECONDS. The job ends."
                )
                shutdown.fail_job(1)

    def has_expired(self) -> bool:
        """Pass on news of late ranks, and return whether a transfer has taken too long."""
        if not self._is_quiet():
            return False
        heard = {sender for sender, _ in receive_notices(self._comm, "late")}
        if heard:
            self._excused_at = time.monotonic()
        is_late = not (link.is_waiting() or any(other._is_stuck() for other in {self, *_deadlines}))
        send_notice(self._comm, [rank for rank in self._neighbors if is_late or heard - {rank}], "late", None)
        return self._is_stuck() and time.monotonic() - max(self._called_at, self._excused_at) > TRANSFER_SECONDS

    def _is_quiet(self) -> bool:
        return time.monotonic() - self._called_at > QUIET_PART * TRANSFER_SECONDS

    def _is_stuck(self) -> bool:
        return self._is_quiet() and (self._is_in_call or not all(map(is_reached, self.marks)))
