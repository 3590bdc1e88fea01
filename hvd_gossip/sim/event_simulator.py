"""Asynchronous training on virtual time: every replica takes its steps at its own pace, with real gradients."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms import LocalOptimizer
from hvd_gossip.algorithms.adpsgd import ADPSGD, decayed_for
from hvd_gossip.algorithms.state import AlgorithmState
from hvd_gossip.algorithms.step_checks import seeding, take_step, transform_gradient
from hvd_gossip.algorithms.step_context import Phase
from hvd_gossip.asynchronous.pace import Pace
from hvd_gossip.asynchronous.partners import MAX_ROUNDS_LATE, Partners, rounds_of_step
from hvd_gossip.graphs.analysis.machine import Machine
from hvd_gossip.mixing.base import Buffers, DelegatingMixer
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.sim.batches import Batch
from hvd_gossip.sim.compute_times import ComputeTimes
from hvd_gossip.sim.event_queue import Event, EventQueue, to_seconds, to_ticks
from hvd_gossip.sim.exchanges import Exchanges, StackedMomentum
from hvd_gossip.sim.simulator import Simulator
from hvd_gossip.utils.autocast import with_script_autocast, without_autocast

__all__ = ["EventSimulator", "StepLoss"]


class StepLoss(NamedTuple):
    """The loss of a gradient step.

    Attributes:
        rank: the replica.
        loss: before the step, a scalar.
    """

    rank: int
    loss: Tensor


class NewestMixer(DelegatingMixer):
    """The mixer of a replica whose x is changed by exchanges as soon as they are over."""

    @contextmanager
    def newest(self, buffers: Buffers) -> Iterator[None]:
        """Do nothing: x is always the newest."""
        yield


class EventSimulator:
    """Simulate n replicas that run AD-PSGD in virtual time.

    Each replica computes a gradient on a copy of its model, which takes its compute time. The local optimizer's update
    is then added to the current model, which exchanges may have changed in the meantime. The next gradient computation
    starts immediately and overlaps with the exchanges of this step.

    Args:
        sim: a `Simulator` with algorithm "adpsgd" and `uneven=True`, which gives each replica its own optimizer.
        next_batch: a function that returns the next batch of a replica. It returns None for a replica without data,
            which then only takes part in exchanges.
        compute_times: how long each step takes.
        machine: the simulated nodes and network links.
        seed: the seed for choosing among several neighbors.

    Attributes:
        steps: the step count of each replica, as an int64 array of shape `[n]`.
        pace: the progress of each replica since the last record.

    Raises:
        ValueError: the simulator uses a different algorithm, or an optimizer shared by several replicas.

    Example:
        >>> from torch import nn
        >>> sgd = lambda parameters: torch.optim.SGD(parameters, lr=0.1)
        >>> sim = Simulator(nn.Linear(2, 2), 4, sgd, graph="ring", algorithm="adpsgd", uneven=True)
        >>> batch = torch.zeros(8, 2), torch.zeros(8, dtype=torch.int64)
        >>> events = EventSimulator(sim, lambda rank: batch, ComputeTimes(4, stragglers=["slow:rank=0,factor=10"]))
        >>> losses = events.run(steps=60)
        >>> events.steps.tolist(), round(events.seconds, 6)
        ([2, 20, 19, 19], 2.0)

    Source: Lian et al., Asynchronous Decentralized Parallel Stochastic Gradient Descent (2018), arXiv:1710.06952.
    """

    def __init__(
        self,
        sim: Simulator,
        next_batch: Callable[[int], Batch | None],
        compute_times: ComputeTimes,
        machine: Machine | None = None,
        seed: int = 0,
    ) -> None:
        if not isinstance(sim.mixer, MatrixMixer) or (sim.n > 1 and not sim.algorithm.asynchronous):
            name = sim.requested_algorithm.name
            raise ValueError(f"EventSimulator requires an asynchronous algorithm, but got {name!r}. Use adpsgd.")
        if sim.optimizers.stacked:
            raise ValueError(
                "EventSimulator requires one optimizer per replica. Create the Simulator with uneven=True."
            )
        # One replica has nobody to exchange with and runs plain steps.
        method = sim.algorithm if sim.algorithm.asynchronous else ADPSGD()
        self.sim, self.method, self._next_batch, self._compute_times = sim, method, next_batch, compute_times
        self.queue, self.pace, n = EventQueue(), Pace(sim.n), sim.n
        buffers, clock = sim.stack.buffers, (self.queue, self.pace)
        self._pairing = pairing = method.pairing(sim.mixer.schedule)
        self.momentum = StackedMomentum(buffers, pairing.momentum, pairing.weight, self.queue)
        self.exchanges = Exchanges(
            buffers,
            pairing.weight,
            machine or Machine(),
            *clock,
            sim.mixer.traffic,
            self._choose,
            self.momentum,
            sim.mixer.compression,
        )
        self._partners = [Partners(sim.mixer.schedule, rank, seed) for rank in range(n)]
        self._mixer = NewestMixer(sim.mixer)
        self._states = [AlgorithmState() for _ in range(n)]
        sim.gradients.stack = self._pulled = sim.stack.pulled()
        self._batches: dict[int, Batch] = {}  # of gradients that are not computed yet
        self._losses = buffers[0].new_zeros(n, dtype=buffers[0].dtype.to_real())
        self.steps, self._is_training = np.zeros(n, np.int64), np.zeros(n, bool)
        self._steps_read = [0] * n  # of all replicas, before the pull
        self._ready: dict[int, int] = {}  # replicas whose gradients are computed, and since when
        self._has_begun = False

    @property
    def seconds(self) -> float:
        """The current virtual time in seconds."""
        return to_seconds(self.queue.now)

    def run(self, steps: int) -> list[StepLoss]:
        """Run `steps` more steps, counted over all replicas together, and return their losses in order."""
        self.sim.check_graph()
        if not self._has_begun:
            self._has_begun = True
            for rank in range(self.sim.n):
                self._begin(rank)
            if not self._is_training.any():
                raise ValueError("no replica has a batch. At least one replica must have data.")
        losses: list[StepLoss] = []
        while len(losses) < steps:
            if (ready := self._next_ready()) is None:
                self._occur(self.queue.next())
            else:
                losses.append(self._update(ready))
        # Saved states hold gradients, but no batches.
        self._compute_gradients()
        return losses

    def _begin(self, rank: int) -> None:
        """Pull x and begin to compute a gradient there."""
        batch = self._next_batch(rank)
        if batch is None:
            return
        self._is_training[rank], self._batches[rank] = True, batch
        for pulled, x in zip(self._pulled.buffers, self.sim.stack.buffers, strict=True):
            pulled[rank] = x[rank]
        self._steps_read[rank] = int(self.steps.sum())
        duration = float(self._compute_times(int(self.steps[rank]))[rank])
        self.pace.compute_seconds[rank] += duration
        self.momentum.step_seconds[rank] = duration
        self.queue.schedule(self.queue.now + to_ticks(duration), ("computed", rank, rank, False))

    def _compute_gradients(self) -> None:
        """Compute all gradients that have begun: together they take less time than one after the other."""
        if self._batches:
            ranks = sorted(self._batches)
            batches = [self._batches.get(rank) for rank in range(self.sim.n)]
            self.sim.gradients.streams.steps = self.steps
            self._losses[ranks] = self.sim.gradients.compute(batches, keep=True)[ranks]
            self._batches.clear()

    @without_autocast()
    def _occur(self, event: Event) -> None:
        """Note that a gradient is ready, or go on with exchanges."""
        if event[0] == "computed":
            self._ready[event[1]] = self.queue.now
        else:
            self.exchanges.occur(event)

    def _next_ready(self) -> int | None:
        """Return a replica whose gradient is ready and that is not too far ahead of the slowest one, or None."""
        if self._pairing.staleness is None or not self._ready:
            return next(iter(self._ready), None)
        limit = self.steps[self._is_training].min() + self._pairing.staleness
        return next((rank for rank in self._ready if self.steps[rank] < limit), None)

    @torch.no_grad()
    @without_autocast()
    def _update(self, rank: int) -> StepLoss:
        """Apply a replica's gradient, let its exchanges begin, and go on with the next gradient."""
        self.pace.wait_seconds[rank] += to_seconds(self.queue.now - self._ready.pop(rank))
        if rank in self._batches:
            with_script_autocast(self._compute_gradients)()
        self.sim.clip_gradients(slice(rank, rank + 1))
        self.momentum.flow(rank)
        step = int(self.steps[rank])
        staleness = int(self.steps.sum()) - self._steps_read[rank]
        elapsed = (staleness + 1) / self.sim.n if self.method.has_global_momentum else 1.0
        with decayed_for(self.sim.optimizer, elapsed):
            self._run_algorithm(rank, step)
        self.pace.count_step(rank, staleness)
        self.steps[rank] += 1
        if self.sim.gain_loop and self.steps.sum() % self.sim.n == 0:
            self.sim.gain_loop.end_step(blocks=int(self._is_training.sum()))
        loss = StepLoss(rank, self._losses[rank].clone())
        rounds = self.exchanges.rounds[rank]
        if len(rounds) < MAX_ROUNDS_LATE * max(1, self._pairing.rate):
            rounds.extend((t, self.sim.epoch) for t in rounds_of_step(step, self._pairing.rate))
        self._begin(rank)
        self.exchanges.advance(rank)
        return loss

    def _run_algorithm(self, rank: int, step: int) -> None:
        """Take a step of one replica, which has its own state of the algorithm, as a rank does."""
        sim = self.sim
        algorithm = sim.algorithm
        x = [buffer[rank] for buffer in sim.stack.buffers]
        state = self._states[rank]
        if not state.is_created:
            with seeding(sim.step_context(Phase.INIT, 0, rank)):
                state.create(algorithm, x)
        update = partial(sim.optimizers.update_block, rank, sim.gain_loop)
        local = LocalOptimizer(update, step, sim.learning_rates, context=sim.step_context(Phase.STEP, step, rank))
        if algorithm.needs_gradient:
            g = [values[rank] for values in sim.gradients.values]
            local = replace(local, gradients=lambda: list(g))
            before = replace(local, update=lambda: None, context=sim.step_context(Phase.GRADIENT, step, rank))
            state.value = transform_gradient(algorithm, x, g, before, self._mixer, state.value)
        state.value = take_step(algorithm, x, local, self._mixer, state.value)

    def _choose(self, rank: int, round: int, epoch: int) -> int | None:
        """Return the partner of a replica in a round, or None."""
        is_free = self.exchanges.is_free if self._pairing.prefers_free else None
        return self._partners[rank].choose(round, epoch, is_free)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the simulation. Call this method between calls to `run`."""
        gradients = self.sim.gradients
        states = [state.pack() for state in self._states]
        return {
            "simulator": self.sim.state_dict(),
            "queue": self.queue.state_dict(),
            "exchanges": self.exchanges.state_dict(),
            "pace": self.pace.state_dict(),
            "momentum": self.momentum.state_dict(),
            "gradients": {"values": gradients.values, "present": gradients.present, "losses": self._losses},
            "replicas": [self.steps.tolist(), self._is_training.tolist(), self._steps_read],
            "ready": self._ready,
            "has_begun": self._has_begun,
            **({"algorithm": states} if any(state is not None for state in states) else {}),
        }

    @torch.no_grad()
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state returned by `state_dict`. The simulation then continues bit for bit."""
        for name, part in (("simulator", self.sim), ("queue", self.queue), ("pace", self.pace)):
            part.load_state_dict(state[name])
        self.momentum.load_state_dict(state["momentum"])
        self.exchanges.load_state_dict(state["exchanges"])
        for own, packed in zip(self._states, state.get("algorithm", [None] * self.sim.n), strict=True):
            own.reset(packed)
        saved, gradients = state["gradients"], self.sim.gradients
        for value, other in zip(gradients.values, saved["values"], strict=True):
            value.copy_(other)
        gradients.present.copy_(saved["present"])
        self._losses.copy_(saved["losses"])
        self.steps[:], self._is_training[:], self._steps_read[:] = state["replicas"]
        self._ready, self._has_begun = dict(state["ready"]), state["has_begun"]
