"""The seconds that synchronous steps would take: a replica waits for those that it averages with, and for the links."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import lru_cache, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.asynchronous.pace import Pace
from hvd_gossip.compression.four_bits import BLOCK, BLOCK_BYTES
from hvd_gossip.graphs import Topology
from hvd_gossip.graphs.analysis.cost import (
    allreduce_seconds,
    edge_cost,
    group_cost,
    staged_mean_seconds,
)
from hvd_gossip.graphs.analysis.machine import Machine
from hvd_gossip.graphs.analysis.step_time import FORWARD_PART
from hvd_gossip.graphs.topologies.cliques import Cliques, Nodes
from hvd_gossip.graphs.topologies.derived import GroupMeans
from hvd_gossip.graphs.topologies.lattices import Lattice, blocks_of
from hvd_gossip.mixing.base import Average, Buffers, Compressor, DelegatingMixer, Mixer
from hvd_gossip.mixing.dtypes import INT4, sent_dtype
from hvd_gossip.mixing.matrix import GroupedMixer, MatrixMixer, real_numbers
from hvd_gossip.mixing.packed_means import Packed, stages
from hvd_gossip.mixing.work import Work
from hvd_gossip.sim.compute_times import ComputeTimes

__all__ = ["StepClock"]

WAIT_DIGITS = 12
"""Shorter waits are rounding errors."""


class StepClock:
    """The modelled time of n replicas that take their steps together.

    Replica i is through with step t at `T_i = max_j (T_j + c_j) + s`: c_j is the compute time, j runs over i and those
    that it receives from, and s are the seconds of the average by `hvd_gossip.graphs.analysis.cost`. An allreduce runs
    over all replicas, and a dense lattice over the block of i and the adjacent blocks. An average that overlaps with a
    fraction h of the computation gives `T_i = max(T_i + c_i, max_j (T_j + (1 - h) c_j) + s)`.

    Args:
        mixer: of the replicas; `mixer` takes its place.
        compute_times: how long each step takes.
        machine: nodes and links.
        compression: the dtype that exchanged values are rounded to, or None.
        is_hidden: whether averages go on while gradients are computed.
        delay: the steps by which the models that gradients belong to are older than those that they are applied to.
        scale: messages are timed as those of a model with so many times the parameters.
        averages_later: whether what an algorithm leaves for later travels until it is needed.
        during_backward: whether the average is a mean of gradients that travels during the backward pass.
        during_forward: whether hidden averages must end with the forward pass, which uses their result.
        begins_in_nodes: whether a packed mean sums within each node first.

    Attributes:
        mixer: averages as the mixer given, and tells the clock.
        times: when each replica was through with its last step, in seconds, float64 `[n]`.
        pace: what each replica has done since the last record.

    Example:
        >>> from hvd_gossip.graphs import schedule
        >>> clock = StepClock(MatrixMixer(schedule("ring", 4)), ComputeTimes(4, stragglers=["slow:rank=0,factor=10"]))
        >>> with clock.step(0, np.ones(4, bool)):
        ...     clock.mixer.set_round(0, 0)
        ...     clock.mixer.mix([torch.zeros(4, 1000)])
        >>> clock.times.round(3).tolist()
        [1.0, 1.0, 0.1, 1.0]
    """

    def __init__(
        self,
        mixer: Mixer,
        compute_times: ComputeTimes,
        machine: Machine | None = None,
        compression: torch.dtype | None = None,
        is_hidden: bool = False,
        delay: int = 0,
        scale: float = 1.0,
        averages_later: bool = False,
        during_backward: bool = False,
        during_forward: bool = False,
        begins_in_nodes: bool = False,
    ) -> None:
        self._during_backward = during_backward
        self._overlapped_part = 0.0
        if during_backward:
            self._overlapped_part = 1 - FORWARD_PART
        elif is_hidden:
            self._overlapped_part = FORWARD_PART if during_forward else 1.0
        self.mixer = ClockedMixer(mixer, self, compression, scale, averages_later)
        self._arrivals = np.zeros(mixer.size)
        self._compute_times = compute_times
        self._machine = machine or Machine()
        self.times, self.pace, self._staleness = np.zeros(mixer.size), Pace(mixer.size), delay * (mixer.size - 1)
        self._averaged, self._exchange_seconds, self._exchanges = self.times, 0.0, 0
        self._group_cost = lru_cache(maxsize=64)(group_cost)
        self._edge_cost = lru_cache(maxsize=64)(edge_cost)
        self._packed_seconds = lru_cache(maxsize=64)(self._time_stages)
        self._latest = lru_cache(maxsize=64)(latest_function)
        self._nodes = tuple(replica // self._machine.ranks_per_node for replica in range(mixer.size))
        self._stages = [stage.groups for stage in stages(mixer.size, self._nodes if begins_in_nodes else ())]
        if isinstance(mixer, MatrixMixer | GroupedMixer):
            mixer.place_on(self._nodes)

    @property
    def seconds(self) -> float:
        """The time at which the last replica was through with its last step."""
        return float(self.times.max())

    @contextmanager
    def step(self, step: int, has_batch: np.ndarray) -> Iterator[None]:
        """Let a step take its time; its averages take place inside.

        Args:
            step: its index.
            has_batch: which replicas compute a gradient, bool `[n]`.
        """
        start = self.times
        compute = self._compute_times(step) * has_batch
        computed = self._computed = start + compute
        self._overlapped = self._overlapped_part * compute
        self._is_late = False
        self._averaged = computed - self._overlapped
        self._exchange_seconds = 0.0
        self._exchanges = 0
        yield
        exposed = np.maximum(self._exchange_seconds - self._overlapped, 0)
        # The last bucket of a mean needs the gradients of the slowest replica.
        waits_for_all = self._during_backward and not self._is_late
        self.times = np.maximum(computed.max() if waits_for_all else computed, self._averaged)
        pace = self.pace
        for rank in np.flatnonzero(has_batch).tolist():
            pace.count_step(rank, self._staleness)
        pace.exchanges += self._exchanges
        pace.compute_seconds += compute
        # As on ranks, only the part of a mean that holds up the step counts.
        pace.exchange_seconds += exposed if self._during_backward else self._exchange_seconds
        pace.wait_seconds += np.maximum(self.times - computed - exposed, 0).round(WAIT_DIGITS)

    @contextmanager
    def in_background(self) -> Iterator[None]:
        """Start the averages inside without waiting for them; `wait_for_background` waits."""
        averaged = self._averaged
        exchange_seconds = self._exchange_seconds
        # New averages queue up behind those that are still on the links.
        self._averaged = np.maximum(averaged, self._arrivals)
        yield
        self._arrivals = self._averaged
        self._averaged = averaged
        self._exchange_seconds = exchange_seconds

    @contextmanager
    def after_backward(self, is_late: bool) -> Iterator[None]:
        """Let the mean inside begin only after the computation, and after the last late mean has arrived."""
        self._averaged = np.maximum(self._computed, self._arrivals)
        self._overlapped = np.zeros_like(self._overlapped)
        self._is_late = is_late
        with self.in_background() if is_late else nullcontext():
            yield

    def wait_for_background(self) -> None:
        """Let each replica wait for its background averages."""
        self._averaged = np.maximum(self._averaged, self._arrivals)

    def allreduce(self, nbytes: float) -> None:
        """Wait for all replicas and their allreduce, over a ring or a tree, whichever is faster."""
        seconds = allreduce_seconds(len(self.times), nbytes, self._machine, 1)
        self._end_average(np.full_like(self._averaged, self._averaged.max()), seconds)

    def packed_mean(self, nbytes: float) -> None:
        """Wait for all replicas and the mean of their packed vectors."""
        self._end_average(np.full_like(self._averaged, self._averaged.max()), self._packed_seconds(nbytes))

    def _time_stages(self, nbytes: float) -> float:
        return staged_mean_seconds(len(self.times), self._stages, nbytes, self._machine)

    def gossip(self, topology: Topology, nbytes: float, group_size: int = 1, is_compressed: bool = False) -> None:
        """Wait for the in-neighbors and their messages; of groups, for an allreduce within each group before.

        Args:
            topology: the graph of replicas, or of groups.
            nbytes: the size of a whole vector in a message.
            group_size: replicas of a group.
            is_compressed: whether these are 16 bits in place of 32.
        """
        groups = self._averaged.reshape(-1, group_size).max(axis=1)
        width = 2 if is_compressed else 4
        seconds = self._group_cost(topology, group_size, nbytes / width, self._machine, width).seconds
        self._end_average(self._latest(topology, self._nodes[::group_size])(groups).repeat(group_size), seconds)

    def send_payloads(self, topology: Topology, nbytes: float) -> None:
        """Wait for the in-neighbors and their encoded vectors, which cannot be cut into slices."""
        seconds = self._edge_cost(topology, nbytes, self._machine).seconds
        self._end_average(self._latest(topology, None)(self._averaged), seconds)

    def _end_average(self, times: np.ndarray, seconds: float) -> None:
        self._averaged = times + seconds
        self._exchange_seconds += seconds
        self._exchanges += 1

    def state_dict(self) -> dict[str, Any]:
        """Return times and counts."""
        return {"times": self.times.tolist(), "pace": self.pace.state_dict(), "arrivals": self._arrivals.tolist()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken."""
        self.times, self._arrivals = np.array(state["times"]), np.array(state.get("arrivals", state["times"]))
        self.pace.load_state_dict(state["pace"])


def latest_function(topology: Topology, nodes: Nodes | None) -> Callable[[np.ndarray], np.ndarray]:
    """Return the function from the time of each replica to the latest time among it and those that it waits for.

    Args:
        topology: the graph of the round.
        nodes: those of its replicas, or None if whole vectors travel even on a dense lattice.
    """
    if isinstance(topology, GroupMeans):
        between = latest_function(topology.between, nodes and topology.nodes_of_groups(nodes))
        return lambda times: between(latest_of_groups(topology.groups, times))[topology.groups]
    if topology.lattice and nodes is not None:
        return partial(latest_of_blocks, topology.lattice, blocks_of(topology.lattice, nodes))
    if cliques := topology.cliques:
        return lambda times: latest_of_groups(cliques.labels, times)[cliques.labels]
    destinations, sources, _ = topology.coordinates()
    return partial(latest_of_edges, destinations, sources)


def latest_of_blocks(lattice: Lattice, blocks: Cliques, times: np.ndarray) -> np.ndarray:
    """Return the latest time in the block of each replica, and in the adjacent blocks that it receives from."""
    own = latest_of_groups(blocks.labels, times)
    previous = np.roll(own, 1) if lattice.before else own
    following = np.roll(own, -1) if lattice.after else own
    return np.max([previous, own, following], axis=0)[blocks.labels]


def latest_of_groups(groups: np.ndarray, times: np.ndarray) -> np.ndarray:
    """Return the latest time in each group, given the group of each replica."""
    latest = np.zeros(groups.max() + 1)
    np.maximum.at(latest, groups, times)
    return latest


def latest_of_edges(destinations: np.ndarray, sources: np.ndarray, times: np.ndarray) -> np.ndarray:
    """Return the latest time among each replica and the sources of its edges."""
    latest = times.copy()
    np.maximum.at(latest, destinations, times[sources])
    return latest


class ClockedWork(Work):
    """A finished average that a clock still counts as running in the background."""

    def __init__(self, work: Work, clock: StepClock) -> None:
        super().__init__(work.source, work.result, is_pending=True)
        self._clock = clock

    def _finish(self) -> None:
        self._clock.wait_for_background()


class ClockedMixer(DelegatingMixer):
    """A mixer that tells a clock about each average.

    Args:
        mixer: does the averaging.
        clock: is told.
        compression: the dtype that exchanged values are rounded to, or None.
        scale: as for the clock.
        averages_later: likewise.
    """

    def __init__(
        self,
        mixer: Mixer,
        clock: StepClock,
        compression: torch.dtype | None,
        scale: float,
        averages_later: bool,
    ) -> None:
        super().__init__(mixer)
        self._clock, self._compression = clock, compression
        self._graph_of: Callable[[Any], Topology] = lambda schedule: schedule(0, 0)
        self._scale, self._averages_later = scale, averages_later
        self._late: Work | None = None
        self.after_backward = clock.after_backward

    def set_round(self, round: int, epoch: int) -> None:
        super().set_round(round, epoch)
        self._graph_of = lambda schedule: schedule(round, epoch)

    def can_overlap(self, average: Average) -> bool:
        return self._averages_later

    def start_packed(self, packed: Packed, in_background: bool = False) -> Work:
        """Compute the mean at once; on the clock, a mean in the background is waited for when its result is used."""
        work = super().start_packed(packed)
        nbytes = sum(map(self._timed_length, packed.vectors))
        with self._clock.in_background() if in_background else nullcontext():
            self._clock.packed_mean(nbytes)
        if not in_background:
            return work
        self._late = ClockedWork(work, self._clock)
        return self._late

    def start(self, average: Average, out: Buffers | None = None) -> Work:
        """Compute the average at once; on the clock it runs in the background if the algorithm's averages are late."""
        with self._clock.in_background() if self._averages_later else nullcontext():
            return super().start(average, out)

    def wait_all(self) -> None:
        self._clock.wait_for_background()
        if self._late:
            self._late.wait()

    def mix(self, buffers: Buffers) -> None:
        super().mix(buffers)
        nbytes = sum(map(self._timed_bytes, buffers))
        if isinstance(self._mixer, MatrixMixer | GroupedMixer):
            schedule = self._mixer.schedule
            group_size = self._mixer.size // schedule.n
            self._clock.gossip(self._graph_of(schedule), nbytes, group_size, self._compression is not None)
        elif self._compression is INT4:
            self._clock.packed_mean(nbytes)
        else:
            self._clock.allreduce(nbytes)

    def allreduce_mean(self, buffers: Buffers) -> None:
        super().allreduce_mean(buffers)
        self._clock.allreduce(sum(self._timed_length(x) * x.dtype.to_real().itemsize for x in buffers))

    def mix_compressed(self, buffers: Buffers, compressor: Compressor, seed: int) -> tuple[list[Tensor], list[Tensor]]:
        result = super().mix_compressed(buffers, compressor, seed)
        self._send_payloads(sum(compressor.nbytes(math.ceil(self._scale * x[0].numel()), x.dtype) for x in buffers))
        return result

    def neighbor_allgather(self, buffers: Buffers) -> list[Tensor]:
        received = super().neighbor_allgather(buffers)
        self._send_payloads(sum(map(self._timed_bytes, buffers)))
        return received

    def neighbor_alltoall(self, messages: Buffers) -> list[Tensor]:
        received = super().neighbor_alltoall(messages)
        self._send_payloads(sum(self._timed_bytes(message[0]) for message in messages if message.numel()))
        return received

    def _send_payloads(self, nbytes: int) -> None:
        assert isinstance(self._mixer, MatrixMixer)
        self._clock.send_payloads(self._graph_of(self._mixer.schedule), nbytes)

    def _timed_bytes(self, x: Tensor) -> int:
        """Return the size of a message. The first 4-bit mean, which ranks send in bfloat16, is timed as the others."""
        if self._compression is INT4:
            return BLOCK_BYTES * math.ceil(self._timed_length(x) / BLOCK)
        return self._timed_length(x) * sent_dtype(x.dtype, self._compression).itemsize

    def _timed_length(self, x: Tensor) -> int:
        """Return the real numbers in a message; one number, such as the weight of push-sum, does not grow."""
        return real_numbers(x[0]) if x[0].numel() == 1 else math.ceil(self._scale * real_numbers(x[0]))
