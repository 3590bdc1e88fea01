"""The virtual time of a simulation, as the options of a run describe it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from hvd_gossip.algorithms.allreduce import Allreduce
from hvd_gossip.algorithms.compatibility import Options, runs_in_background
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.graphs.analysis.machine import Link
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES
from hvd_gossip.sim import Simulator
from hvd_gossip.sim.batches import Batch
from hvd_gossip.sim.event_simulator import EventSimulator
from hvd_gossip.sim.step_clock import StepClock
from hvd_gossip.train.config import clock_model
from hvd_gossip.train.options import TrainConfig

__all__ = ["attach_clock", "event_simulator"]


def attach_clock(sim: Simulator, config: TrainConfig) -> StepClock:
    """Return a clock of synchronous steps, which the simulator's mixer tells of each average from now on."""
    can = sim.requested_algorithm.capabilities
    in_background = runs_in_background(sim.requested_algorithm, Options(overlap=config.overlap))
    is_later = in_background and can.averages_later
    # Stale gradients have no other purpose than overlap, so they are timed that way even without the option.
    is_delayed = sim.requested_algorithm.mixes_copy and can.mixes_parameters
    clock = StepClock(
        sim.mixer,
        *clock_model(config, sim.n),
        COMPRESSION_DTYPES.get(config.compression),
        is_hidden=is_delayed or (in_background and not is_later),
        delay=int(is_delayed),
        scale=scale_of(sim, config),
        averages_later=is_later,
        # Ranks that may die average only in the step.
        during_backward=isinstance(sim.requested_algorithm, Allreduce) and not config.failures,
        during_forward=can.overlaps_forward and not can.overlaps_backward,
        begins_in_nodes=isinstance(sim.requested_algorithm, Gossip),
    )
    sim.mixer = clock.mixer
    return clock


def event_simulator(sim: Simulator, config: TrainConfig, next_batch: Callable[[int], Batch | None]) -> EventSimulator:
    """Return replicas that take their steps at their own pace."""
    times, machine = clock_model(config, sim.n)

    def narrower(link: Link) -> Link:
        # All messages are whole models, so a larger one takes as long as this one does on narrower links.
        return replace(link, bandwidth=link.bandwidth / scale_of(sim, config))

    machine = replace(machine, intra_node=narrower(machine.intra_node), inter_node=narrower(machine.inter_node))
    return EventSimulator(sim, next_batch, times, machine, config.seed)


def scale_of(sim: Simulator, config: TrainConfig) -> float:
    """Return how many times as large the model is that messages are timed for."""
    parameters = config.clock.parameters
    return parameters / sum(buffer[0].numel() for buffer in sim.buffers) if parameters else 1.0
