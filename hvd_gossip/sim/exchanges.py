"""Exchanges of pairs on virtual time: the protocol of `hvd_gossip.asynchronous`, with all learners in one process.

An exchange within a node takes the time in which both learners read each other's x. Between nodes the lower rank sends
its x, and the answer follows as soon as the first bytes have arrived, so that both directions of a link are used at the
same time: two latencies, four overheads and one transfer on an idle network.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.asynchronous.momentum import Momentum
from hvd_gossip.asynchronous.pace import Pace
from hvd_gossip.asynchronous.protocol import Agent, Stage, Wish
from hvd_gossip.graphs.analysis.machine import Machine
from hvd_gossip.migrations.states import upgrade_exchanges
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.dtypes import accumulation_dtype, drop_non_finite, from_sent, sent_bytes, to_sent
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.sim.event_queue import Event, EventQueue, to_seconds, to_ticks

__all__ = ["Arrival", "Exchanges", "Links", "StackedMomentum"]


class Arrival(NamedTuple):
    """When a message reaches its receiver, in ticks.

    Attributes:
        first: the first byte.
        last: the last byte.
    """

    first: int
    last: int


class Links:
    """The links of all nodes to the network.

    A message between nodes waits until those sent before it have passed the link of its own node, and then that of the
    other node. Each link carries `bandwidth` bytes per second in each direction. A message costs latency and twice the
    overhead on top, as in `hvd_gossip.graphs.analysis.cost`.

    Args:
        machine: the nodes and their links.

    Example:
        >>> from hvd_gossip.graphs.analysis.machine import Link, Machine
        >>> links = Links(Machine(inter_node=Link(latency=1.0, bandwidth=10.0)))
        >>> [links.send(0, 0, other, nbytes=20).last / 10**12 for other in (1, 2)]
        [3.0, 5.0]
    """

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._free: dict[tuple[str, int], int] = {}

    def is_near(self, rank: int, other: int) -> bool:
        """Return whether two replicas are on the same node."""
        return rank // self._machine.ranks_per_node == other // self._machine.ranks_per_node

    def near_seconds(self, nbytes: float) -> float:
        """Return the time in which two replicas of a node read each other's values."""
        link = self._machine.intra_node
        return 2 * link.overhead + link.latency + nbytes / link.bandwidth

    def send(self, now: int, source: int, destination: int, nbytes: float, after: int = 0) -> Arrival:
        """Send a message between replicas of different nodes, and return when it arrives.

        Args:
            now: the time, in ticks.
            source: the replica that sends.
            destination: the replica that receives.
            nbytes: the size of the message.
            after: the last byte leaves no earlier.
        """
        link, ranks = self._machine.inter_node, self._machine.ranks_per_node
        duration, time = to_ticks(nbytes / link.bandwidth), now
        # Small messages pass between the pieces of others.
        for end in (("out", source // ranks), ("in", destination // ranks)) if nbytes else ():
            time = max(time, self._free.get(end, 0))
            self._free[end] = time + duration
        delay = to_ticks(2 * link.overhead + link.latency)
        return Arrival(time + delay, max(time + duration, after) + delay)

    def state_dict(self) -> dict[str, Any]:
        """Return until when each link is taken."""
        return {"free": [(*end, time) for end, time in self._free.items()]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken."""
        self._free = {(direction, node): time for direction, node, time in state["free"]}


class StackedMomentum:
    """`z = x~ - x` of n replicas; see `hvd_gossip.asynchronous.momentum` for the equations.

    Without constants there is no momentum, and nothing is done.

    Args:
        buffers: x of all replicas, `[n, d]` each.
        momentum: the constants, or None.
        weight: of an exchange.
        queue: virtual time.

    Attributes:
        step_seconds: how long a step of each replica takes: the unit of the momentum's time.
    """

    def __init__(self, buffers: Buffers, momentum: Momentum | None, weight: float, queue: EventQueue) -> None:
        self._x, self._momentum, self._queue = buffers, momentum, queue
        self._ratio = momentum.ratio(weight) if momentum else 0.0
        self.z = [torch.zeros_like(x) for x in buffers] if momentum else []
        n = len(buffers[0])
        self.step_seconds, self._last = [0.0] * n, [0] * n

    @torch.no_grad()
    def flow(self, rank: int) -> None:
        """Let x of a replica take its momentum for the time since the last call."""
        if not self._momentum or not self.step_seconds[rank]:
            return
        now = self._queue.now
        elapsed, self._last[rank] = to_seconds(now - self._last[rank]), now
        part = self._momentum.flow(elapsed / self.step_seconds[rank])
        for x, z in zip(self._x, self.z, strict=True):
            x[rank] += part * z[rank]
            z[rank] *= 1 - 2 * part

    def move(self, rank: int, moves: Sequence[Tensor]) -> None:
        """Let the momentum follow an exchange that moves x of a replica."""
        for z, move in zip(self.z, moves, strict=False):
            z[rank] += self._ratio * move

    def state_dict(self) -> dict[str, Any]:
        """Return everything that changes."""
        return {"z": self.z, "last": self._last, "step_seconds": self.step_seconds}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken."""
        for z, saved in zip(self.z, state["z"], strict=True):
            z.copy_(saved)
        self._last, self.step_seconds = list(state["last"]), list(state["step_seconds"])


class Exchanges:
    """The agents of all learners, and the `Exchanger` of the one that is acting.

    An agent that finds a learner held is woken when that learner is released; no agent is asked in vain.

    Args:
        buffers: x of all learners, `[n, d]` each.
        weight: w in `x_i, x_j <- x_i + w (x_j - x_i), x_j - w (x_j - x_i)`.
        machine: the nodes and their links.
        queue: virtual time.
        pace: counts exchanges.
        traffic: counts what one learner sends, the mean over all.
        choose: return the partner of a learner in a round and epoch, or None.
        momentum: between x and its copies, if any.
        compression: the dtype that messages between nodes are rounded to, or None.

    Attributes:
        agents: one for each learner.
        rounds: of each learner, those that have not begun, with their epochs.
        is_held: whether an exchange holds a learner.
        changes: how often exchanges have changed each x.
    """

    def __init__(
        self,
        buffers: Buffers,
        weight: float,
        machine: Machine,
        queue: EventQueue,
        pace: Pace,
        traffic: Traffic,
        choose: Callable[[int, int, int], int | None],
        momentum: StackedMomentum,
        compression: torch.dtype | None = None,
    ) -> None:
        n, size = len(buffers[0]), machine.ranks_per_node
        nodes = [range(start, min(start + size, n)) for start in range(0, n, size)]
        self.agents = [Agent(rank, nodes[rank // size]) for rank in range(n)]
        self.rounds: list[deque[tuple[int, int]]] = [deque() for _ in range(n)]
        self.is_held, self.changes, self._choose = [False] * n, [0] * n, choose
        self._buffers, self._weight, self._queue, self._pace, self._traffic = buffers, weight, queue, pace, traffic
        self._links, self._nbytes = Links(machine), sum(buffer[0].nbytes for buffer in buffers)
        self._compression = compression
        self._message_bytes = sum(sent_bytes(buffer[0], compression) for buffer in buffers)
        self._saved_bytes = 0  # by compression, of all learners
        self._inter_node_bytes = 0  # of all learners
        self._sent, self._held_since, self._momentum = 0, [0] * n, momentum
        self._waiting: list[list[int]] = [[] for _ in range(n)]  # by learner, the agents that wait for its release
        self._ready: deque[int] = deque()
        self._acting = 0
        self._is_over: dict[int, bool] = {}  # by agent, whether the transfer that it has begun is over
        self._offers: dict[int, list[Tensor]] = {}  # by lower rank, the x that it has offered, then the answer
        self._last_bytes: dict[int, int] = {}  # by lower rank, when all of its offer has arrived

    def advance(self, rank: int) -> None:
        """Let an agent do what it can do now, and those that wait for learners that are released meanwhile."""
        self._ready.append(rank)
        while self._ready:
            self._acting = self._ready.popleft()
            # One step at a time: an agent that has released a learner must not take it again before others can.
            if self.agents[self._acting].step(self) or self._begin_round():
                self._ready.append(self._acting)

    def _begin_round(self) -> bool:
        """Choose the partner of the acting agent's next round once the exchange of the last one has begun."""
        rank = self._acting
        if not self.rounds[rank] or self.agents[rank].wishes:
            return False
        partner = self._choose(rank, *self.rounds[rank].popleft())
        if partner is not None:
            self.agents[rank].wishes.append(Wish(partner))
        return True

    def is_free(self, rank: int) -> bool:
        """Return whether a learner takes part in no exchange; of one on another node the acting agent cannot know."""
        return not self.is_held[rank] or not self._links.is_near(self._acting, rank)

    def occur(self, event: Event) -> None:
        """Deliver a message, or the end of a transfer."""
        kind, rank, other, is_requested = event
        if kind == "ask":
            self.agents[rank].wishes.append(Wish(other, True))
        elif kind == "offer":
            self.agents[rank].offers.append(Wish(other, is_requested))
        else:
            self._is_over[rank] = True
        self.advance(rank)

    def try_hold(self, rank: int) -> bool:
        if self.is_held[rank]:
            if self._acting not in self._waiting[rank]:
                self._waiting[rank].append(self._acting)
            return False
        self.is_held[rank], self._held_since[rank] = True, self._queue.now
        return True

    def release(self, rank: int) -> None:
        self.is_held[rank] = False
        self._pace.exchange_seconds[rank] += to_seconds(self._queue.now - self._held_since[rank])
        self._pace.exchanges[rank] += 1
        self._ready.extend(self._waiting[rank])
        self._waiting[rank].clear()

    def ask(self, rank: int) -> None:
        arrival = self._links.send(self._queue.now, self._acting, rank, 0)
        self._queue.schedule(arrival.last, ("ask", rank, self._acting, False))

    def average(self, lower: int, higher: int) -> bool:
        if self._acting not in self._is_over:
            duration = to_ticks(self._links.near_seconds(self._nbytes))
            self._begin_transfer(self._queue.now + duration, self._acting)
        if not self._end_transfer():
            return False
        self._momentum.flow(lower)
        values = [x[lower].clone() for x in self._buffers]
        self._add(lower, self._move_towards(higher, values, None))
        return True

    def offer(self, rank: int, is_requested: bool) -> bool:
        own, now = self._acting, self._queue.now
        if own not in self._is_over:
            self._is_over[own] = False
            self._momentum.flow(own)
            self._offers[own] = [x[own].clone() for x in self._buffers]
            first, self._last_bytes[own] = self._links.send(now, own, rank, self._message_bytes)
            self._queue.schedule(first, ("offer", rank, own, is_requested))
        if not self._end_transfer():
            return False
        self._count_message()
        self._add(own, self._offers.pop(own))
        return True

    def answer(self, rank: int) -> bool:
        own, now = self._acting, self._queue.now
        if own not in self._is_over:
            self._count_message()
            self._offers[rank] = self._move_towards(own, self._offers[rank], self._compression)
            arrival = self._links.send(now, own, rank, self._message_bytes, after=self._last_bytes.pop(rank))
            self._begin_transfer(arrival.last, rank, own)
        return self._end_transfer()

    def _begin_transfer(self, end: int, *agents: int) -> None:
        """Let a transfer end for some agents at a time, in ticks."""
        for rank in agents:
            self._is_over[rank] = False
            self._queue.schedule(end, ("end", rank, rank, False))

    def _end_transfer(self) -> bool:
        """Return whether the transfer of the acting agent is over, and forget it if so."""
        if not self._is_over[self._acting]:
            return False
        del self._is_over[self._acting]
        return True

    @torch.no_grad()
    def _move_towards(self, rank: int, values: list[Tensor], compression: torch.dtype | None) -> list[Tensor]:
        """Move x of a learner towards other values by the weight, and return by how much these have to move."""
        self._momentum.flow(rank)
        moves = []
        for x, value in zip(self._buffers, values, strict=True):
            dtype = accumulation_dtype(x.dtype)
            difference = as_sent(x[rank], compression).to(dtype) - as_sent(value, compression).to(dtype)
            moves.append(as_sent(drop_non_finite(self._weight * difference), compression))
        self._add(rank, [-move for move in moves])
        return moves

    @torch.no_grad()
    def _add(self, rank: int, moves: list[Tensor]) -> None:
        """Add what an exchange moves x of a learner by."""
        for x, move in zip(self._buffers, moves, strict=True):
            x[rank] += move
        self._momentum.move(rank, moves)
        self.changes[rank] += 1
        self._count_sent(self._sent + 1)

    def _count_message(self) -> None:
        self._saved_bytes += self._nbytes - self._message_bytes
        self._inter_node_bytes += self._message_bytes

    def _count_sent(self, total: int) -> None:
        """Set how many copies of x all learners have sent, one for each change."""
        n, self._sent = len(self.agents), total
        self._traffic.bytes = (total * self._nbytes - self._saved_bytes) // n
        self._traffic.inter_node_bytes = self._inter_node_bytes // n
        self._traffic.neighbors = total // n
        self._traffic.messages = total * len(self._buffers) // n

    def state_dict(self) -> dict[str, Any]:
        """Return what agents do and wait for, and all messages on their way, as plain values and tensors."""
        return {
            "agents": [
                (a.stage.value, tuple(a.wish), [*map(tuple, a.wishes)], [*map(tuple, a.offers)], a.asked, a.exchanges)
                for a in self.agents
            ],
            "rounds": [list(rounds) for rounds in self.rounds],
            **{name: getattr(self, name) for name in SAVED},
            "links": self._links.state_dict(),
            "saved_bytes": self._saved_bytes,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken."""
        state = upgrade_exchanges(state)
        for agent, saved in zip(self.agents, state["agents"], strict=True):
            stage, wish, wishes, offers, agent.asked, agent.exchanges = saved
            agent.stage, agent.wish = Stage(stage), Wish(*wish)
            agent.wishes, agent.offers = deque(Wish(*w) for w in wishes), deque(Wish(*w) for w in offers)
        self.rounds = [deque((t, epoch) for t, epoch in rounds) for rounds in state["rounds"]]
        for name in SAVED:
            setattr(self, name, copy.deepcopy(state[name]))
        self._saved_bytes = state["saved_bytes"]
        self._count_sent(sum(self.changes))
        self._links.load_state_dict(state["links"])


def as_sent(vector: Tensor, compression: torch.dtype | None) -> Tensor:
    """Return a vector as its receiver sees it."""
    return from_sent(to_sent(vector, compression), vector.dtype)


SAVED = ("is_held", "changes", "_held_since", "_waiting", "_is_over", "_offers", "_last_bytes", "_inter_node_bytes")
"""Attributes of `Exchanges` that are plain values."""
