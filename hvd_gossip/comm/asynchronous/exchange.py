"""Exchanges of pairs of learners: in shared memory on a node, by messages between nodes.

Between nodes the lower rank offers its x in parts, the higher rank averages each with its own and answers by how far
the two move, and both directions of the link are in use at once. Whatever owners do to x meanwhile stays: an answer is
a difference, which is added. With compression, the offer and the answer are both rounded. The two learners still move
by the same amount in opposite directions, so rounding does not change their mean.

A learner whose script has replaced parameters does not average with one that has yet to reach that place of the script:
the old values would come back.
"""

from __future__ import annotations

import threading
import time
import warnings
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.asynchronous.partners import Partners
from hvd_gossip.asynchronous.protocol import Agent, Stage, Wish
from hvd_gossip.comm.asynchronous.average import PairwiseAverage
from hvd_gossip.comm.asynchronous.memory import MEETING, Learner, Stamp
from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.failures import create_side_lock, failures_ignored, is_complete, is_rank_failure
from hvd_gossip.comm.transport.staging import mpi_buffer
from hvd_gossip.mixing.dtypes import as_real, from_sent, sent_bytes, sent_dtype, to_sent
from hvd_gossip.mixing.traffic import Traffic

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

__all__ = ["ExchangeThread", "PairwiseExchanger"]

ASK, OFFER, VALUES, ANSWER = range(4)
"""Tags of messages: a request to offer, the announcement of an offer, slices of x, and how far they move."""
SLICES_OF_PART = 8
"""Slices that are averaged at once between nodes, where Python's own time for a single one would count."""
MIN_PARTS = 8
"""A small model travels in shorter parts. The answer starts after the first one, and until then one direction idles."""
WINDOW = 5
"""Parts on their way to a partner before its answers are waited for: about 2 MiB."""
MAX_SECONDS_APART, MAX_EXCHANGES_APART = 5.0, 20
"""After both, learners average although one is behind: a rank that is always slower must not train alone."""
MIN_NAP_SECONDS, MAX_NAP_SECONDS = 2e-5, 1e-3
"""Sleep between two looks while the thread waits for another rank."""
SLOW_NAP_SECONDS = 8e-3
"""The longest sleep on links that take much longer for a part: each look disturbs the computation."""


class Part(NamedTuple):
    """Some slices of a buffer, by their numbers."""

    buffer: int
    slices: slice


def split_into_parts(slice_counts: Sequence[int]) -> list[Part]:
    """Return the parts in which buffers with these numbers of slices are exchanged."""
    length = min(max(1, sum(slice_counts) // MIN_PARTS), SLICES_OF_PART)
    return [
        Part(index, slice(first, min(first + length, count)))
        for index, count in enumerate(slice_counts)
        for first in range(0, count, length)
    ]


class PairwiseExchanger:
    """Does for an agent what its protocol asks for.

    Args:
        rank: this learner.
        node: learners whose memory is reached, by rank, this one included.
        average: how two learners move towards each other.
        comm: for messages between nodes, in the agent's thread alone; None on a single node.
        chunk_bytes: at most so many bytes travel in one message.
        traffic: what is counted.
        local_ranks: the learners of this node. Without shared memory, they get messages too.
        compression: the dtype that messages are rounded to, or None. Averages in shared memory are not rounded.

    Attributes:
        max_nap: seconds that the thread may sleep, by the pace of the last exchange by messages.
    """

    def __init__(
        self,
        rank: int,
        node: Mapping[int, Learner],
        average: PairwiseAverage,
        comm: Intracomm | None,
        chunk_bytes: int,
        traffic: Traffic,
        compression: torch.dtype | None = None,
        local_ranks: Container[int] = (),
    ) -> None:
        self._local_ranks = local_ranks
        self._own, self._node, self._average, self._comm, self._traffic = node[rank], node, average, comm, traffic
        self._chunk_bytes = chunk_bytes
        self._parts = split_into_parts([len(buffer.moved) for buffer in self._own.buffers])
        self._nbytes = sum(buffer.pair[0].nbytes for buffer in self._own.buffers)
        self._compression = compression
        self._message_bytes = sum(sent_bytes(buffer.pair[0], compression) for buffer in self._own.buffers)
        self._under_way: Iterator[None] | None = None
        self._requests: deque[Request] = deque()
        self._receives: list[Request] = []  # of the exchange under way
        self._rank, self._begun, self.max_nap = rank, 0.0, MAX_NAP_SECONDS
        self._offered: dict[int, Stamp] = {}
        self._apart: dict[int, tuple[float, int]] = {}

    @property
    def has_messages(self) -> bool:
        """Whether there are learners on other nodes, which may ask for something at any time."""
        return self._comm is not None

    def is_free(self, rank: int) -> bool:
        """Return whether a learner takes part in no exchange now; of one on another node nobody knows."""
        if rank in self._node and not self._node[rank].try_hold():
            return False
        if rank in self._node:
            self._node[rank].release()
        return True

    def try_hold(self, rank: int) -> bool:
        return self._node[rank].try_hold()

    def release(self, rank: int) -> None:
        self._node[rank].release()

    def ask(self, rank: int) -> None:
        self._send(np.zeros(3, np.int64).view(np.uint8), rank, ASK)

    def average(self, lower: int, higher: int) -> bool:
        a, b = self._node[lower].stamp, self._node[higher].stamp
        if not self._may_average(lower + higher - self._rank, a, b):
            return True
        self._average.average(self._node[lower], self._node[higher], (a.replaced, b.replaced))
        self._node[lower].count_exchange()
        self._node[higher].count_exchange()
        self._count(self._nbytes, 0)
        return True

    def _may_average(self, partner: int, a: Stamp, b: Stamp) -> bool:
        """Return whether neither learner is behind the other, or they have stayed apart for too long."""
        if not a.is_behind(b) and not b.is_behind(a):
            self._apart.pop(partner, None)
            return True
        if max(a.replaced, b.replaced) & MEETING == MEETING:
            # The one that is ahead does not train, but waits for the other.
            return False
        since, count = self._apart.get(partner, (time.monotonic(), 0))
        self._apart[partner] = since, count + 1
        if count < MAX_EXCHANGES_APART or time.monotonic() < since + MAX_SECONDS_APART:
            return False
        warnings.warn(
            "The parameters were written in a step that a slower rank has not reached yet, so they are averaged with "
            "that rank's old values. If all ranks write their parameters, call hvd.barrier() afterwards.",
            RuntimeWarning,
            stacklevel=1,
        )
        return True

    def offer(self, rank: int, is_requested: bool) -> bool:
        return self._go_on(rank, lambda: self._offering(rank, is_requested))

    def answer(self, rank: int) -> bool:
        return self._go_on(rank, lambda: self._answering(rank))

    def _go_on(self, partner: int, begin: Callable[[], Iterator[None]]) -> bool:
        """Begin an exchange by messages, or go on with it; return whether it is complete."""
        if self._under_way is None:
            self._under_way, self._begun = begin(), time.perf_counter()
        with failures_ignored():
            # The generator ends where a partner has died.
            if next(self._under_way, self) is None:
                return False
        self._under_way = None
        seconds = (time.perf_counter() - self._begun) / max(1, len(self._parts))
        self.max_nap = min(max(MAX_NAP_SECONDS, seconds / WINDOW), SLOW_NAP_SECONDS)
        # What a rank has sent before it died may still arrive: the buffers have to stay.
        self._requests.extend(self._receives)
        self._receives.clear()
        self._own.count_exchange()
        self._count(self._message_bytes, -(-self._message_bytes // self._chunk_bytes))
        if partner not in self._local_ranks:
            self._traffic.inter_node_bytes += self._message_bytes
        return True

    def _count(self, nbytes: int, messages: int) -> None:
        self._traffic.bytes += nbytes
        self._traffic.messages += messages
        self._traffic.neighbors += 1

    def receive(self, agent: Agent) -> bool:
        """Hand requests and offers that have arrived to the agent; return whether there were any."""
        if self._comm is None:
            return False
        status, header = MPI.Status(), np.zeros(3, np.int64)
        arrived = False
        while self._requests and is_complete(self._requests[0]):
            self._requests.popleft()
        try:
            for tag, wishes in ((ASK, agent.wishes), (OFFER, agent.offers)):
                while self._comm.Iprobe(tag=tag, status=status):
                    self._comm.Recv(header.view(np.uint8), status.Get_source(), tag)
                    wishes.append(Wish(status.Get_source(), tag == ASK or bool(header[0])))
                    self._offered[status.Get_source()] = Stamp(*header[1:].tolist())
                    arrived = True
        except MPI.Exception as error:
            if not is_rank_failure(error):
                raise
            # From now on messages of any rank can be looked for again.
            self._comm.Ack_failed()
        return arrived

    def _send(self, data: np.ndarray, rank: int, tag: int) -> None:
        """Send in chunks without waiting; the requests keep the data alive. What is sent to a dead rank is lost."""
        assert self._comm is not None
        size = len(data) if tag in (ASK, OFFER) else self._chunk_bytes
        with failures_ignored():
            for start in range(0, len(data), size):
                self._requests.append(self._comm.Isend(data[start : start + size], rank, tag))

    def _receive(self, vector: Tensor, rank: int, tag: int) -> deque[Request]:
        """Return the requests by which a vector arrives."""
        assert self._comm is not None
        data = mpi_buffer(vector)
        starts = range(0, len(data), self._chunk_bytes)
        requests = [self._comm.Irecv(data[start : start + self._chunk_bytes], rank, tag) for start in starts]
        self._receives += requests
        return deque(requests)

    def _values(self, part: Part) -> Tensor:
        """Return a vector with the length and the dtype of a part."""
        buffer = self._own.buffers[part.buffer]
        return buffer.pair[0][buffer.values(part.slices)]

    def _offering(self, rank: int, is_requested: bool) -> Iterator[None]:
        """Send x part by part, and add what comes back; yield whenever there is something to wait for."""
        stamp = self._own.stamp
        self._send(np.array([is_requested, *stamp], np.int64).view(np.uint8), rank, OFFER)
        waiting: deque[tuple[Part, Tensor, deque[Request]]] = deque()
        flow = self._average.take_flow(self._own)
        for part in [*self._parts, None]:
            while waiting and (part is None or len(waiting) == WINDOW):
                done, difference, requests = waiting[0]
                if has_arrived(requests):
                    with self._own.locked():
                        if self._own.stamp.replaced == stamp.replaced:
                            self._average.move(self._own, *done, from_sent(difference, self._values(done).dtype))
                    waiting.popleft()
                else:
                    yield
            if part is not None:
                with self._own.locked():
                    values = to_sent(self._average.flow(self._own, *part, flow), self._compression).clone()
                difference = torch.empty_like(values)
                waiting.append((part, difference, self._receive(difference, rank, ANSWER)))
                self._send(mpi_buffer(values), rank, VALUES)

    def _answering(self, rank: int) -> Iterator[None]:
        """Average what arrives part by part, and send back how far the other learner has to move."""
        arriving: deque[tuple[Tensor, deque[Request]]] = deque()
        parts, flow = iter(self._parts), self._average.take_flow(self._own)
        stamp = self._own.stamp
        may_average = self._may_average(rank, stamp, self._offered[rank])
        for part in self._parts:
            while len(arriving) < WINDOW and (ahead := next(parts, None)):
                like = as_real(self._values(ahead))
                values = torch.empty_like(like, dtype=sent_dtype(like.dtype, self._compression))
                arriving.append((values, self._receive(values, rank, VALUES)))
            values, requests = arriving.popleft()
            while not has_arrived(requests):
                yield
            with self._own.locked():
                own = self._average.flow(self._own, *part, flow)
                # Rounded before it is used, so that both move by the same.
                difference = self._average.difference(values, to_sent(own, self._compression)).to(values.dtype)
                if not may_average or self._own.stamp.replaced != stamp.replaced:
                    difference.zero_()
                self._average.move(self._own, *part, -from_sent(difference, own.dtype))
            self._send(mpi_buffer(difference), rank, ANSWER)


def has_arrived(requests: deque[Request]) -> bool:
    """Return whether all requests are complete; those that are, are removed."""
    while requests and requests[0].Test():
        requests.popleft()
    return not requests


class ExchangeThread:
    """Runs an agent: begins the exchanges of this rank, and answers those of others.

    It is a daemon, so that a rank that fails is not kept alive by it.

    Args:
        agent: of this rank.
        exchanger: does what the agent's protocol asks for.
        partners: choose whom to average with.
        prefers_free: whether neighbors that take part in no exchange come first.
        takes_part: whether this rank exchanges already; if not, whoever wants to average with it has to wait.

    Attributes:
        rounds: that have not begun, with their epochs.
        seconds: taken by exchanges that this thread began or answered.
    """

    def __init__(
        self,
        agent: Agent,
        exchanger: PairwiseExchanger,
        partners: Partners,
        prefers_free: bool,
        takes_part: bool,
    ) -> None:
        self.rounds: deque[tuple[int, int]] = deque()
        self.seconds = 0.0
        self._agent, self._exchanger, self._partners = agent, exchanger, partners
        self._is_free = exchanger.is_free if prefers_free else None
        self._changed = threading.Condition()
        self._is_idle = self._ended = False
        self._dead: Container[int] = ()
        self._takes_part, self._is_held = takes_part, False
        self._thread = threading.Thread(target=self._work, name="hvd_gossip exchange", daemon=True)
        self._thread.start()

    def begin(self, rounds: range, epoch: int) -> None:
        """Begin the exchanges of these rounds as soon as those before are done."""
        if rounds:
            with self._changed:
                self.rounds.extend((t, epoch) for t in rounds)
                self._is_idle = False
                self._changed.notify()

    def go_on_without(self, dead: Container[int], partners: Partners, takes_part: bool) -> None:
        """Expect nothing of ranks that have died, choose among other partners, and take part if that is due."""
        with self._changed:
            self._dead, self._partners, self._takes_part = dead, partners, takes_part
            self._changed.notify()

    def is_idle(self) -> bool:
        """Return whether this rank has nothing left to do; it still answers others."""
        with self._changed:
            return self._is_idle

    def _work(self) -> None:
        nap = MIN_NAP_SECONDS
        calls = create_side_lock() if self._exchanger.has_messages else nullcontext()
        while not self._ended:
            start, is_exchanging = time.perf_counter(), self._agent.stage is not Stage.FREE
            with calls:
                has_moved = self._advance()
            if has_moved:
                # Where a part takes long, the next one is not there in a moment.
                nap = self._exchanger.max_nap if self._exchanger.max_nap > MAX_NAP_SECONDS else MIN_NAP_SECONDS
            elif self._agent.is_idle:
                self._wait()
            else:
                time.sleep(nap)
                nap = min(2 * nap, self._exchanger.max_nap)
            self.seconds += is_exchanging * (time.perf_counter() - start)

    def _hold_back(self) -> None:
        """Hold this learner, as an exchange would, exactly as long as it takes no part in any."""
        if self._is_held and self._takes_part:
            self._exchanger.release(self._agent.rank)
            self._is_held = False
        elif not self._is_held and not self._takes_part:
            self._is_held = self._exchanger.try_hold(self._agent.rank)

    def _advance(self) -> bool:
        """Do what can be done now without waiting; return whether that was anything."""
        self._hold_back()
        has_received = self._exchanger.receive(self._agent)
        if self._dead:
            self._agent.forget(self._dead)
        return self._agent.step(self._exchanger) or self._begin_round() or has_received

    def _wait(self) -> None:
        """Wait for the next round, or a moment for messages; on a single node nobody sends any."""
        with self._changed:
            if not self.rounds and not self._ended and self._is_held != self._takes_part:
                self._is_idle = True
                self._changed.wait(self._exchanger.max_nap if self._exchanger.has_messages else None)
                self._is_idle = False

    def _begin_round(self) -> bool:
        """Choose the partner of the next round once the last one's exchange has begun."""
        # Requests that a slow link cannot keep up with would pile up at the partners, until all ranks wait for them.
        if not self.rounds or self._agent.wishes or self._agent.asked:
            return False
        partner = self._partners.choose(*self.rounds[0], self._is_free)
        if partner is not None:
            self._agent.wishes.append(Wish(partner))
        self.rounds.popleft()
        return True

    def free(self) -> None:
        """End the thread after the exchange under way; calling it again does nothing."""
        with self._changed:
            self._ended = True
            self._changed.notify()
        self._thread.join()
