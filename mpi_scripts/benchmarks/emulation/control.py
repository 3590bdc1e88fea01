"""MPI's control messages between emulated ranks: votes, notices, barriers and gathers.

All ranks say the same at the same time. A message takes one hop of `LATENCY_SECONDS`, and a collective log2(ranks). MPI
has no thread of its own, so the first hop overlaps with whatever follows, but each later one starts in a test.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Sequence
from functools import partialmethod
from typing import Any, NoReturn

import numpy as np
from mpi4py import MPI

from emulation.network import LATENCY_SECONDS

COMMUNICATES = re.compile("send|recv|reduce|gather|scatter|bcast|barrier|alltoall|scan", re.IGNORECASE)
"""Finds the methods of a communicator that reach other ranks."""

_unfinished: list[Request] = []
"""The collectives that have hops left to start."""
_lock = threading.Lock()


def make_progress() -> None:
    """Start the next hop of each collective whose last one has arrived, as any test of MPI does."""
    with _lock:
        now = time.perf_counter()
        for request in _unfinished:
            if now >= request.arrival:
                request.arrival = now + LATENCY_SECONDS
                request.hops_left -= 1
        _unfinished[:] = [request for request in _unfinished if request.hops_left]


class Request(MPI.Request):
    """A request within this process, which is complete only after its hops. It stands for persistent ones too.

    Attributes:
        arrival: When the current hop ends.
        hops_left: The number of hops after the current one.
    """

    arrival = 0.0
    hops_left = 0

    def travel(self, hops: int) -> Request:
        """Start the first of some hops, and return this request."""
        self.arrival = time.perf_counter() + LATENCY_SECONDS
        self.hops_left = hops - 1
        if self.hops_left:
            with _lock:
                _unfinished.append(self)
        return self

    @classmethod
    def Startall(cls, requests: Sequence[Request]) -> None:
        MPI.Prequest.Startall(requests)
        for request in requests:
            request.travel(1)

    @classmethod
    def Testall(cls, requests: Sequence[Request]) -> bool:
        make_progress()
        now = time.perf_counter()
        if any(request.hops_left or now < request.arrival for request in requests):
            return False
        return MPI.Request.Testall(requests)

    def Test(self) -> bool:
        return self.Testall([self])

    def Wait(self) -> None:
        while not self.Test():
            pass


class Communicator(MPI.Intracomm):
    """A communicator of many ranks. Messages go to this process, and cost the host real calls."""

    _size: int
    _local_size: int

    def __new__(cls, size: int, local_size: int) -> Any:
        """Return a communicator of this many ranks, of which `local_size` share a node."""
        self = super().__new__(cls, MPI.COMM_SELF.Dup())
        self._size = size
        self._local_size = local_size
        return self

    def __init__(self, size: int, local_size: int) -> None:
        self._hops = max(1, (size - 1).bit_length())

    def Get_size(self) -> int:
        return self._size

    def Dup(self, *_: object, **__: object) -> Communicator:
        return Communicator(self._size, self._local_size)

    def Split_type(self, *_: object, **__: object) -> Communicator:
        return Communicator(self._local_size, self._local_size)

    def Ibarrier(self) -> Request:
        return Request(super().Ibarrier()).travel(self._hops)

    def Barrier(self) -> None:
        self.Ibarrier().Wait()

    def Iallreduce(self, sent: Any, values: np.ndarray, op: MPI.Op = MPI.SUM) -> Request:
        if op == MPI.SUM:
            values *= self._size
        return Request(super().Iallreduce(sent, values, op)).travel(self._hops)

    def bcast(self, value: Any, root: int = 0) -> Any:
        # A collective of objects exchanges their sizes first.
        self.Barrier()
        self.Barrier()
        return value

    def allreduce(self, value: Any, op: MPI.Op = MPI.SUM) -> Any:
        return self.bcast(value * self._size if op == MPI.SUM else value)

    def allgather(self, value: Any) -> list[Any]:
        return self.bcast([value] * self._size)

    def gather(self, value: Any, root: int = 0) -> list[Any]:
        return self.allgather(value)

    def isend(self, *_: object) -> Request:
        return Request().travel(1)

    def Send_init(self, values: np.ndarray, peer: int, tag: int) -> Request:
        return Request(super().Send_init(values, 0, tag=peer))

    def Recv_init(self, values: np.ndarray, peer: int, tag: int) -> Request:
        return Request(super().Recv_init(values, 0, tag=peer))

    def _refuse(self, name: str, *_: object, **__: object) -> NoReturn:
        raise NotImplementedError(f"MPI's {name} is not emulated, so it would take no time.")


for _name in filter(COMMUNICATES.search, dir(MPI.Intracomm)):
    if _name not in vars(Communicator):
        setattr(Communicator, _name, partialmethod(Communicator._refuse, _name))
