"""Every order in which agents, messages and updates can follow each other, for up to five learners.

The control state of all agents is searched exhaustively. x is carried along: which steps are possible does not depend
on it, and the sum is checked after every single step.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from hvd_gossip.asynchronous.protocol import Agent, Stage, Wish

SLICES = 2


class World:
    """Learners on nodes, with messages between these: the `Exchanger` of all agents.

    Args:
        node_of: the node of each learner.
        wishes: the partners that each learner wants, in order.
        updates: how often each owner changes its x, at any moment.
        deaths: how many learners die, at any moment.
    """

    def __init__(
        self, node_of: Sequence[int], wishes: Sequence[Sequence[int]], updates: int = 0, deaths: int = 0
    ) -> None:
        n = len(node_of)
        self.agents = [Agent(r, {q for q in range(n) if node_of[q] == node_of[r]}) for r in range(n)]
        for agent, partners in zip(self.agents, wishes, strict=True):
            agent.wishes.extend(Wish(partner) for partner in partners)
        self.holder: list[int | None] = [None] * n
        self.updates = [updates] * n
        self.messages: tuple[tuple[str, int, int, bool], ...] = ()
        self.sent: dict[int, int] = {}  # by offering learner: slices averaged by its partner, and added here
        self.added: dict[int, int] = {}
        self.updates_at_offer: dict[int, int] = {}
        self.progress = [0] * n
        self.x = [[float(1 << 2 * r)] * SLICES for r in range(n)]
        self.differences: dict[int, list[float]] = {}
        self.snapshots: dict[int, list[float]] = {}
        self.applied = 0.0
        self.total = sum(map(sum, self.x))
        self.acting = 0
        self.deaths, self.dead = deaths, frozenset[int]()
        self.known = [self.dead] * n  # by learner, the dead that it knows of

    def try_hold(self, rank: int) -> bool:
        if self.holder[rank] is not None:
            return False
        self.holder[rank] = self.acting
        return True

    def release(self, rank: int) -> None:
        assert self.holder[rank] == self.acting, "released by somebody else"
        self.holder[rank] = None

    def ask(self, rank: int) -> None:
        assert rank < self.acting
        self.messages += (("ask", self.acting, rank, False),)

    def average(self, lower: int, higher: int) -> bool:
        assert self.holder[lower] == self.holder[higher] == self.acting
        s = self.progress[self.acting]
        self.x[lower][s] = self.x[higher][s] = (self.x[lower][s] + self.x[higher][s]) / 2
        return self._next_slice(self.acting)

    def _next_slice(self, rank: int) -> bool:
        self.progress[rank] = (self.progress[rank] + 1) % SLICES
        return self.progress[rank] == 0

    def offer(self, rank: int, is_requested: bool) -> bool:
        own = self.acting
        assert rank > own and self.holder[own] == own
        if rank in self.dead:
            return self._forget_offer(own)
        if own not in self.sent:
            self.sent[own], self.added[own], self.updates_at_offer[own] = 0, 0, self.updates[own]
            self.snapshots[own], self.differences[own] = list(self.x[own]), []
            self.messages += (("offer", own, rank, is_requested),)
        elif self.added[own] < self.sent[own]:
            self.x[own][self.added[own]] += self.differences[own][self.added[own]]
            self.added[own] += 1
        return self.added[own] == SLICES and self._forget_offer(own)

    def _forget_offer(self, rank: int) -> bool:
        self.sent.pop(rank, None)
        self.added.pop(rank, None)
        return True

    def answer(self, rank: int) -> bool:
        own, s = self.acting, self.progress[self.acting]
        assert rank < own and self.holder[own] == own
        if rank in self.dead:
            self.progress[own] = 0
            return True
        assert self.holder[rank] == rank
        difference = (self.x[own][s] - self.snapshots[rank][s]) / 2
        self.x[own][s] -= difference
        self.differences[rank].append(difference)
        self.sent[rank] += 1
        return self._next_slice(own)

    def die(self, rank: int) -> None:
        """End a process: the system releases what it holds, and messages to it are lost."""
        self.deaths, self.dead = self.deaths - 1, self.dead | {rank}
        self.holder = [None if holder == rank else holder for holder in self.holder]
        self.messages = tuple(message for message in self.messages if message[2] != rank)
        self.updates[rank] = 0
        self._forget_offer(rank)

    def lose(self, message: tuple[str, int, int, bool]) -> None:
        remaining = list(self.messages)
        remaining.remove(message)
        self.messages = tuple(remaining)

    def deliver(self, message: tuple[str, int, int, bool]) -> None:
        kind, source, destination, is_requested = message
        self.lose(message)
        agent = self.agents[destination]
        if kind == "ask":
            agent.wishes.append(Wish(source, True))
        else:
            agent.offers.append(Wish(source, is_requested))

    def update(self, rank: int) -> None:
        self.updates[rank] -= 1
        for s in range(SLICES):
            self.x[rank][s] += 1024.0
        self.applied += 1024.0 * SLICES

    def check_sum(self) -> None:
        """Check that nothing is lost or counted twice; answers on their way are part of the sum.

        A learner that dies takes its half of an exchange along. The others keep means of what there was.
        """
        if self.dead:
            most = float(1 << 2 * len(self.x)) + self.applied
            assert all(1 <= value <= most for row in self.x for value in row)
            return
        away = sum(sum(self.differences[r][self.added[r] :]) for r in self.added)
        assert abs(sum(map(sum, self.x)) + away - self.total - self.applied) < 1e-9

    def control(self) -> tuple[Any, ...]:
        """Return everything that decides what can happen next."""
        agents = tuple(
            None
            if a.rank in self.dead
            else (a.stage, a.wish, tuple(a.wishes), tuple(a.offers), tuple(a.asked), a.exchanges)
            for a in self.agents
        )
        # Whether x has changed since it was offered decides what an answer must not overwrite.
        flights = tuple(sorted((r, self.sent[r], self.added[r], self.updates_at_offer[r]) for r in self.sent))
        messages = tuple(sorted(self.messages))
        lives = self.deaths, self.dead, tuple(self.known)
        return agents, tuple(self.holder), tuple(self.updates), messages, flights, tuple(self.progress), lives

    def copy(self) -> World:
        new = object.__new__(type(self))
        new.__dict__.update(self.__dict__)
        for name in ("holder", "updates", "progress", "known"):
            setattr(new, name, list(getattr(self, name)))
        for name in ("sent", "added", "updates_at_offer", "snapshots"):
            setattr(new, name, dict(getattr(self, name)))
        new.x = [list(row) for row in self.x]
        new.differences = {r: list(values) for r, values in self.differences.items()}
        new.agents = []
        for agent in self.agents:
            twin = object.__new__(type(agent))
            twin.__dict__.update(agent.__dict__)
            twin.wishes, twin.offers, twin.asked = deque(agent.wishes), deque(agent.offers), list(agent.asked)
            new.agents.append(twin)
        return new

    def successors(self) -> Iterator[World]:
        """Return what one step of an agent, a message, an update or news of a death makes of this world."""
        for rank in self.alive:
            if self.known[rank] != self.dead:
                new = self.copy()
                new.agents[rank].forget(self.dead)
                new.known[rank] = self.dead
                yield new
            new = self.copy()
            new.acting = rank
            if new.agents[rank].step(new) or new.control() != self.control():
                yield new
        for message in set(self.messages):
            new = self.copy()
            new.deliver(message)
            yield new
            if message[1] in self.dead:
                new = self.copy()
                new.lose(message)
                yield new
        for rank, left in enumerate(self.updates):
            if left:
                new = self.copy()
                new.update(rank)
                yield new

    def deadly_successors(self) -> Iterator[World]:
        """Return what a death makes of this world."""
        for rank in self.alive if self.deaths else ():
            new = self.copy()
            new.die(rank)
            yield new

    @property
    def alive(self) -> list[int]:
        return [rank for rank in range(len(self.agents)) if rank not in self.dead]

    @property
    def is_done(self) -> bool:
        is_idle = all(self.agents[rank].is_idle and self.known[rank] == self.dead for rank in self.alive)
        return is_idle and not self.messages and not any(self.updates)


def search(start: World) -> int:
    """Visit every state, check that each can reach one without unfulfilled wishes, and return how many there are.

    No state needs a death for that.
    """
    numbers = {start.control(): 0}
    before: list[list[int]] = [[]]
    ends, waiting = [], deque([(0, start)])
    wanted = sum(len(agent.wishes) for agent in start.agents)
    while waiting:
        number, world = waiting.pop()
        if world.is_done:
            ends.append(number)
            near = sum(agent.exchanges for agent in world.agents)
            assert near >= wanted or world.dead, "an exchange was lost"
            assert all(holder is None for holder in world.holder)
            assert all(world.agents[rank].stage is Stage.FREE for rank in world.alive)
        stuck, deaths = True, list(world.deadly_successors())
        for new in itertools.chain(deaths, world.successors()):
            is_death = new.deaths < world.deaths
            stuck = stuck and is_death
            new.check_sum()
            control = new.control()
            if control not in numbers:
                numbers[control] = len(before)
                before.append([])
                waiting.append((numbers[control], new))
            if not is_death:
                before[numbers[control]].append(number)
        assert not stuck or world.is_done, f"deadlock: {world.control()}"
    reached, waiting_ends = set(ends), list(ends)
    while waiting_ends:
        for number in before[waiting_ends.pop()]:
            if number not in reached:
                reached.add(number)
                waiting_ends.append(number)
    assert len(reached) == len(before), "from some states, some learner never gets its exchange"
    return len(before)


def partitions(n: int) -> list[tuple[int, ...]]:
    """Return every way to put n learners on nodes."""
    return [p for p in itertools.product(range(n), repeat=n) if all(p[i] <= max((-1, *p[:i])) + 1 for i in range(n))]


@pytest.mark.sampled(7, shift=3)
@pytest.mark.parametrize("nodes", [*partitions(2), *partitions(3)])
def test_every_wish_on_every_layout(nodes: tuple[int, ...]) -> None:
    """Each learner wants any one partner, on any node, while every owner updates its x once."""
    n = len(nodes)
    choices = [[r for r in range(n) if r != rank] for rank in range(n)]
    visited = [
        search(World(nodes, [(partner,) for partner in partners], updates=1))
        for partners in itertools.product(*choices)
    ]
    assert min(visited) > 10


WISHES = {
    "a ring, each its successor": [(1,), (2,), (3,), (0,)],
    "a ring, each its predecessor": [(3,), (0,), (1,), (2,)],
    "all the lowest": [(1,), (0,), (0,), (0,)],
    "all the highest": [(3,), (3,), (3,), (2,)],
    "pairs that want each other": [(1,), (0,), (3,), (2,)],
    "crossed pairs": [(3,), (2,), (1,), (0,)],
}


@pytest.mark.sampled(8)
@pytest.mark.parametrize("nodes", partitions(4))
def test_four_learners(nodes: tuple[int, ...]) -> None:
    assert all(search(World(nodes, wishes)) > 10 for wishes in WISHES.values())


@pytest.mark.exhaustive
def test_two_wishes_and_an_update_each() -> None:
    assert search(World((0, 0, 1), [(1, 2), (2, 0), (0, 1)], updates=1)) > 1000


@pytest.mark.sampled(5, shift=1)
@pytest.mark.parametrize("nodes", partitions(3))
def test_two_of_three_learners_die(nodes: tuple[int, ...]) -> None:
    """Whoever dies, and whenever: the others come to rest, and hold nothing."""
    for partners in [(1, 2, 0), (2, 0, 1), (1, 0, 0)]:
        assert search(World(nodes, [(partner,) for partner in partners], deaths=2)) > 100


def test_one_of_four_learners_dies() -> None:
    assert search(World((0, 0, 1, 1), WISHES["pairs that want each other"], deaths=1)) > 1000


@pytest.mark.sampled(3, shift=1)
@pytest.mark.slow
@pytest.mark.parametrize("nodes", [(0, 0, 0, 0, 0), (0, 0, 1, 1, 1), (0, 1, 0, 1, 2)])
def test_an_odd_ring_of_five(nodes: tuple[int, ...]) -> None:
    assert search(World(nodes, [((rank + 1) % 5,) for rank in range(5)])) > 100


class OwnFirst(Agent):
    """An agent that holds its own learner first, whatever the ranks."""

    def step(self, exchanger: Any) -> bool:
        if self.stage is Stage.HOLDING_LOWER:
            return exchanger.try_hold(self.wish.partner) and self._enter(Stage.AVERAGING)
        if self.stage is Stage.FREE and self.wishes:
            if not exchanger.try_hold(self.rank):
                return False
            self.wish = self.wishes.popleft()
            return self._enter(Stage.HOLDING_LOWER)
        return super().step(exchanger)


def test_the_search_finds_a_deadlock() -> None:
    world = World((0, 0, 0), [(1,), (2,), (0,)])
    for agent in world.agents:
        agent.__class__ = OwnFirst
    with pytest.raises(AssertionError, match="deadlock"):
        search(world)


def test_the_search_finds_a_lost_update() -> None:
    class Overwriting(World):
        """A higher rank's answer replaces x, with the updates made meanwhile."""

        def offer(self, rank: int, is_requested: bool) -> bool:
            own, added = self.acting, self.added.get(self.acting, 0)
            done = super().offer(rank, is_requested)
            if self.added.get(own, SLICES if done else 0) > added:
                self.x[own][added] = self.snapshots[own][added] + self.differences[own][added]
            return done

    search(World((0, 1), [(1,), ()], updates=1))
    with pytest.raises(AssertionError):
        search(Overwriting((0, 1), [(1,), ()], updates=1))
