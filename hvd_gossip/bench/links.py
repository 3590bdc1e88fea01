"""The machine as `recommend` needs it: its links, measured between a few ranks, and the pace of its computation."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterable, Mapping, Sequence

import numpy as np
import torch

from hvd_gossip.bench.measure import Candidate, measure
from hvd_gossip.comm.runtime import mpi as MPI, stall, world as worlds
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.base import chunk_bytes
from hvd_gossip.graphs.analysis.machine import Link
from hvd_gossip.models import SmallGPT
from hvd_gossip.tasks.text import cross_entropy
from hvd_gossip.train.backends import device as devices
from hvd_gossip.utils import spec_string

__all__ = ["link_options", "measure_links", "network_report"]

Peers = Mapping[int, tuple[int, int]]
"""For each rank that takes part, the rank that it sends to and the one that it receives from."""
ROUND_TRIPS = 50
SMALL_MESSAGES = 100
LINK_BYTES = 8 << 20
"""Bytes that pass a link in each direction while its bandwidth is measured."""
SECONDS, TURN_SECONDS, MIN_TURNS = 0.5, 0.002, 3
"""Time of a measurement, and length and least number of its turns."""
WORDS, WIDTH, BATCH = 2000, 128, (16, 32)
"""The GPT whose step is measured: about that of the task python_topics."""
COMPUTE_SECONDS, NOTICED_SLOWDOWN = 1.0, 1.5


def network_report() -> str:
    """Measure the links between the ranks, and return a table and the command that uses them; all ranks call it."""
    worlds.start()
    ranks = worlds.current()
    if ranks.size == 1:
        return "Measuring the network requires at least two ranks, for example: mpirun -n 4 hvd-gossip doctor --network"
    links = measure_links(ranks)
    parameters, seconds = measure_computation(ranks)
    usual = statistics.median_low(seconds)
    model = f"--parameters {parameters} --compute {usual:.3g}"
    model += f" --slowdown {max(seconds) / usual:.2g}" * (max(seconds) > NOTICED_SLOWDOWN * usual)
    command = f"hvd-gossip recommend -n {ranks.size} --ranks_per_node {ranks.local_size} {link_options(links)} {model}"
    computation = (
        f"A training step of a small GPT takes {1e3 * usual:.3g} ms ({1e3 * max(seconds):.3g} ms on the slowest rank). "
        "For your own model, pass --runs FOLDER instead of --parameters and --compute."
    )
    return f"{link_table(links)}\n{computation}\n\n{command}"


def measure_computation(world: World) -> tuple[int, list[float]]:
    """Return the parameters of a small GPT, and the seconds of its step on each rank while all compute."""
    device = world.run_collectively(lambda: devices.choose("auto", world.local_rank, world.local_size))
    devices.share_cores(world.local_size)
    model = SmallGPT(WORDS, WIDTH).to(device)
    optimizer, words = torch.optim.SGD(model.parameters(), lr=0.01), torch.randint(WORDS, BATCH, device=device)

    def step() -> None:
        optimizer.zero_grad()
        cross_entropy(model(words), words).backward()
        optimizer.step()
        # Reading a value waits for the device.
        next(model.parameters())[0, 0].item()

    step()
    world.barrier()
    begin, steps = time.perf_counter(), 0
    while time.perf_counter() < begin + COMPUTE_SECONDS or not steps:
        step()
        steps += 1
    return sum(p.numel() for p in model.parameters()), world.allgather((time.perf_counter() - begin) / steps)


def link_table(links: Mapping[str, Link]) -> str:
    """Return the values of links in units that are easy to read."""
    lines = [f"{'':<10}{'one way':>12}{'latency':>12}{'overhead':>12}{'bandwidth':>14}"]
    for name, link in links.items():
        seconds = (link.latency + 2 * link.overhead, link.latency, link.overhead)
        times = "".join(f"{f'{1e6 * value:,.1f} µs':>12}" for value in seconds)
        lines.append(f"{name:<10}{times}{f'{link.bandwidth / 1e6:,.1f} MB/s':>14}")
    return "\n".join(lines)


def link_options(links: Mapping[str, Link]) -> str:
    """Return links as options of `hvd-gossip recommend`.

    Example:
        >>> link_options({"inter_node": Link(latency=2.5e-05, bandwidth=1.19e8, overhead=1e-6)})
        '--link inter_node:latency=2.5e-05,bandwidth=1.19e+08,overhead=1e-06'
    """
    texts = (
        spec_string.label(name, **{value: f"{number:.3g}" for value, number in vars(link).items()})
        for name, link in links.items()
    )
    return " ".join(f"--link {text}" for text in texts)


def measure_links(world: World) -> dict[str, Link]:
    """Measure the links of the machine that the ranks run on; all ranks call this function.

    Inside a node all ranks send at the same time, each to the next one. Between nodes each rank of one node exchanges
    with a rank of the other, and the bandwidth is that of all of them together. One node and three pairs of nodes take
    part at most; the other ranks sleep meanwhile.

    Returns:
        The links "intra_node" and "inter_node", as far as the job has them; the same on every rank.
    """
    nodes, links = node_ranks(world), {}
    node = max(nodes, key=len)
    if len(node) > 1:
        peers = {rank: (node[(i + 1) % len(node)], node[i - 1]) for i, rank in enumerate(node)}
        links["intra_node"] = median(measure_link(world, (node[0], rank), peers, 1) for rank in choose(node[1:]))
    if len(nodes) > 1:
        pairs = [list(zip(nodes[0], other, strict=False)) for other in choose(nodes[1:])]
        links["inter_node"] = median(measure_link(world, pair[0], both_ways(pair), len(pair)) for pair in pairs)
    return links


def choose[T](items: Sequence[T]) -> list[T]:
    """Return the first, the middle and the last one.

    Example:
        >>> choose(range(9)), choose("a")
        ([0, 4, 8], ['a'])
    """
    return [items[i] for i in sorted({0, len(items) // 2, len(items) - 1})]


def both_ways(pairs: Iterable[tuple[int, int]]) -> Peers:
    """Return the peers of ranks that exchange in pairs.

    Example:
        >>> both_ways([(0, 2)])
        {0: (2, 2), 2: (0, 0)}
    """
    return {rank: (other, other) for pair in pairs for rank, other in (pair, pair[::-1])}


def median(links: Iterable[Link]) -> Link:
    """Return a link with the median of each value."""
    values = [(link.latency, link.bandwidth, link.overhead) for link in links]
    return Link(*map(statistics.median, zip(*values, strict=True)))


def measure_link(world: World, pair: tuple[int, int], peers: Peers, sharing: int) -> Link:
    """Measure latency and overhead between a pair of ranks, and the bandwidth while all peers exchange.

    Args:
        world: the ranks.
        pair: the two ranks.
        peers: the ranks that exchange large messages.
        sharing: the number of ranks that share the bandwidth.
    """
    chunk = chunk_bytes(world)
    small = LinkProbe(world, both_ways([pair]).get(world.rank), SMALL_MESSAGES)
    large = LinkProbe(world, peers.get(world.rank), max(1, LINK_BYTES // sharing // chunk), chunk)
    small_candidates = [
        Candidate("round trips", lambda: small.ping_pong(ROUND_TRIPS)),
        Candidate("small messages", lambda: small.exchange(spins=True)),
    ]
    round_trips, messages = measure(world, small_candidates, SECONDS, TURN_SECONDS, MIN_TURNS)
    (transfer,) = measure(world, [Candidate("large messages", large.exchange)], SECONDS, TURN_SECONDS, MIN_TURNS)
    for probe in (small, large):
        probe.free()
    one_way = round_trips.median / ROUND_TRIPS / 2
    # A message occupies its sender and its receiver; what is left of its way is the latency.
    overhead = min(messages.median / SMALL_MESSAGES / 2, one_way / 2)
    return Link(one_way - 2 * overhead, sharing * large.nbytes / transfer.median, overhead)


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
        self._receives = [world.comm.Recv_init(message, source) for message in received]
        self._sends = [world.comm.Send_init(message, destination) for message in sent]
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
