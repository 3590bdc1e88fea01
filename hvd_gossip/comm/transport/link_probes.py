"""Messages that show what a link between ranks can do: there and back, or many at the same time."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.runtime.world import World

if TYPE_CHECKING:
    from mpi4py.MPI import Prequest

__all__ = ["LinkProbe", "node_ranks"]


class LinkProbe:
    """Messages that this rank sends to one rank and receives from another, again and again.

    Every rank calls the same methods; one without peers sends nothing.

    Args:
        world: the ranks.
        peers: the rank that messages go to, and the one that they come from; None for a rank without peers.
        count: number of messages in each direction.
        nbytes: size of a message.

    Attributes:
        nbytes: size of all messages in one direction.
    """

    def __init__(self, world: World, peers: tuple[int, int] | None, count: int = 1, nbytes: int = 1) -> None:
        self.nbytes = count * nbytes
        destination, source = peers or (MPI.PROC_NULL, MPI.PROC_NULL)
        sent, received = np.ones((2, count, nbytes), np.uint8)
        self._receives: list[Prequest] = [world.comm.Recv_init(message, source) for message in received]
        self._sends: list[Prequest] = [world.comm.Send_init(message, destination) for message in sent]
        self._sends_first = world.rank < destination

    def ping_pong(self, round_trips: int) -> None:
        """Send the first message there and back; between two ranks, of which the lower one begins."""
        send, receive = self._sends[0], self._receives[0]
        for _ in range(round_trips):
            for request in (send, receive) if self._sends_first else (receive, send):
                request.Start()
                request.Wait()

    def exchange(self, spins: bool = False) -> None:
        """Send and receive all messages at the same time.

        Args:
            spins: wait as MPI does, without a nap; only for ranks that have a core of their own.
        """
        requests = [*self._receives, *self._sends]
        MPI.Prequest.Startall(requests)
        if spins:
            MPI.Prequest.Waitall(requests)
        else:
            stall.wait(lambda: MPI.Request.Testall(requests))

    def free(self) -> None:
        """Give the requests back to MPI."""
        for request in (*self._receives, *self._sends):
            request.Free()


def node_ranks(world: World) -> list[list[int]]:
    """Return the ranks of each node, the same on every rank."""
    nodes = world.nodes()
    return [[rank for rank, node in enumerate(nodes) if node == first] for first in sorted(set(nodes))]
