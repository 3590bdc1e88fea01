"""All replicas stacked in one process, without MPI."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.asynchronous.pace import Pace
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.graphs.resized import remaining_groups, resized
from hvd_gossip.graphs.schedules import StaticSchedule
from hvd_gossip.graphs.topologies.cayley import Circulant
from hvd_gossip.mean_gradients.simulated import FourBitMixer
from hvd_gossip.metrics.probe import Probe
from hvd_gossip.mixing.base import IdentityMixer
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.sim import Simulator, Stack, probe
from hvd_gossip.sim.compiled_passes import CompiledPasses
from hvd_gossip.sim.new_replicas import add_replicas
from hvd_gossip.sim.simulator import build_mixer
from hvd_gossip.train.backends import device as devices, initial_model
from hvd_gossip.train.backends.base import Backend
from hvd_gossip.train.backends.clocks import attach_clock
from hvd_gossip.train.backends.evaluation import Evaluator
from hvd_gossip.train.backends.loading import Batch
from hvd_gossip.train.backends.optimizer_layout import layout_of
from hvd_gossip.train.backends.step_losses import Losses, StepLosses
from hvd_gossip.train.backends.task_model import check_simulated_model
from hvd_gossip.train.backends.vmap_defaults import count_fitting_replicas
from hvd_gossip.train.config import remaining_failures
from hvd_gossip.train.interruptions import StopCheck
from hvd_gossip.train.norms import NormRecorder, as_dense, total_norm
from hvd_gossip.train.options import ClockConfig
from hvd_gossip.train.own_recipe import simulated_optimizers
from hvd_gossip.train.process_group import SingleProcess
from hvd_gossip.train.recipe import peak_of
from hvd_gossip.train.records.entries import Evaluation, Scores
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils.cores import usable_cores

__all__ = ["SimulatedBackend", "clock_entries"]


class SimulatedBackend(Backend):
    """n simulated replicas with their data.

    Args:
        setup: of the run.
    """

    is_simulated = True

    def __init__(self, setup: Setup) -> None:
        config = setup.config
        n = config.n
        assert n is not None
        super().__init__(setup, SingleProcess(), devices.choose(config.device, 0, 1), n, usable_cores())
        self.device_text, self._numbers = devices.describe(self._device, 1), list(range(n))
        is_uneven = min(self.shards.lengths) < self.steps_per_epoch
        obstacle = check_simulated_model(self.model, self._setup, self._device)
        state = initial_model.load(self.model, config, self.task)
        # A model that vmap cannot follow may use a layer on some replicas only, whose optimizers then step differently.
        may_skip_layers = bool(obstacle) and setup.conventions.expects_conditional_layers
        may_differ = may_skip_layers and not setup.algorithm.averages_state
        fills_gpu = self._device.type == "cuda" and self.task.recipe.vmap_on_gpu and n > 1
        may_batch = (self.computation.is_plain or fills_gpu) and not (obstacle or self._accumulates)
        self.sim = Simulator(
            self.model,
            n,
            simulated_optimizers(config, self.task, self.model, peak_of(config.lr, n)),
            self._step_loss(self._loss, Tensor.backward),
            graph=AUTO if setup.algorithm.centralized else setup.schedule,
            algorithm=setup.algorithm,
            compression=COMPRESSION_DTYPES.get(config.compression),
            group_size=None if config.group_size is None else int(config.group_size),
            chunk=None if may_batch else 1,
            uneven=is_uneven or may_differ or setup.algorithm.asynchronous or bool(self._failures),
            seed=config.seed,
            clip_norm=config.optimizer.clip_norm or None,
        )
        is_batched = self.sim.gradients.chunk is None and not self.sim.gradients.obstacle
        self._fitting_samples = 0
        if is_batched and fills_gpu:
            self._fill_gpu()
        # The trainer has checked the graph against the length of the run.
        self.sim.skip_graph_checks()
        self.sim.stack.load_changes([state.attributes] * n)
        if config.clock.spans_nodes(n):
            self.sim.span_nodes(config.overlap)
        self.optimizer, self.stepper = self.sim.optimizer, self.sim
        self.quantities = self.sim.quantities
        optimizers = self.sim.optimizers
        named = [list(zip(self.sim.stack.parameters, own, strict=True)) for own in optimizers.parameters]
        self.optimizer_layout = layout_of(self.optimizer, named[0], optimizers.stacked)
        for optimizer, parameters in zip(optimizers.all, named, strict=True):
            initial_model.install_optimizer_state(optimizer, parameters, state, optimizers.stacked)
        measure = partial(measure_norms, self.sim)
        self.norms = NormRecorder(list(self.sim.stack.parameters), measure, config.norms_every)
        self.sim.observers.append(self._observe_norms)
        self._loaded: list[Batch | None] = []
        self._saved_deaths: dict[str, Any] | None = None
        has_clock = config.clock != ClockConfig() and not setup.algorithm.asynchronous
        if isinstance(self.sim.mixer, FourBitMixer):
            self.sim.mixer.place_on(tuple(self.nodes), begins_in_nodes=isinstance(setup.algorithm, Gossip))
        self._clock = attach_clock(self.sim, config) if has_clock else None

    def _fill_gpu(self) -> None:
        """Compute as many replicas together as the GPU has room for, in chunks of equal length."""
        config = self._setup.config
        assert config.data.batch_size
        fitting = count_fitting_replicas(self.model, self._setup, self._device)
        chunks = math.ceil(self.replicas / fitting)
        self.sim.gradients.fitting_chunk = math.ceil(self.replicas / chunks)
        self._fitting_samples = fitting * config.data.batch_size
        # Asynchronous replicas are ready in groups of any size.
        if config.compile and not self._setup.algorithm.asynchronous:
            self.sim.gradients.compiled = CompiledPasses(self.model, config.data.batch_size)

    def _loss(self, call: Callable[..., Any], inputs: Any, targets: Any) -> Tensor:
        """Return a replica's loss. Its model is compiled only if the replicas are not compiled together."""
        return self.computation.loss(call, inputs, targets, may_compile=not self._fills_gpu)

    @property
    def _fills_gpu(self) -> bool:
        return self._fitting_samples > 0 and not self.sim.gradients.obstacle

    def describe_method(self) -> str:
        return self._describe(self.sim.method, spans_nodes=True)

    @property
    def nodes(self) -> list[int]:
        return [number // self._setup.config.clock.ranks_per_node for number in self._numbers]

    def start_epoch(self, epoch: int, step: int = 0) -> None:
        """Start all replicas' passes over their shards, or go on after so many steps of them."""
        self.sim.epoch = epoch
        self.sim.stack.train()
        super().start_epoch(epoch, step)
        if self._saved_deaths:
            self.shards.resume_dealt(epoch, step, self._saved_deaths["shards"])
            self._died = self._saved_deaths["entries"]
            self._epoch_replicas = self.shards.size
            self._epoch_steps = max(self.shards.lengths)
            self._saved_deaths = None

    def load_batches(self) -> bool:
        """Load the next batch of each replica that has one left."""
        self._loaded = self.shards.load()
        return any(batch is not None for batch in self._loaded)

    def _lose(self, dead: list[int]) -> None:
        """Let replicas die in a step, in which the others average with nobody, and go on without them."""
        rows, algorithm = [row for row in range(self.replicas) if row not in dead], self._setup.algorithm
        self._loaded = [None if row in dead else batch for row, batch in enumerate(self._loaded)]
        if algorithm.centralized:
            # Without the mean gradient nobody updates its parameters.
            self._step_with(self.sim.gradients.compute)
            self._observe_norms()
            self.sim.step_count += 1
        else:
            no_edges = StaticSchedule(Circulant("no edges", self.replicas, ()))
            mixer = self.sim.mixer
            # Shared squares and sketches are global means, which fail too.
            is_coupled = algorithm.uses_gain and algorithm.capabilities.averages_every_step
            alone = IdentityMixer(self.replicas, Traffic()) if is_coupled else MatrixMixer(no_edges)
            self.sim.mixer = alone
            self._step_with(self.sim.step)
            self.sim.mixer = mixer
        self.shards.lose(dead, self.shards.taken)
        self._epoch_steps = max(self.shards.lengths)
        self._losses = StepLosses(self._losses.of_replicas(rows))
        self.norms.keep(rows)
        self._died.append({"ranks": [self._numbers[row] for row in dead], "left": len(rows), "seconds": 0.0})
        self._keep(rows)

    def _keep(self, rows: list[int]) -> None:
        """Go on with some of the replicas, on the graph of so many."""
        config, self._rows = self._setup.config, len(rows)
        self._numbers = [self._numbers[row] for row in rows]
        groups = remaining_groups(self._numbers, int(config.group_size or 1))
        graph = resized(self._setup.schedule, list(groups), check=self._setup.algorithm.prepare)
        compression = COMPRESSION_DTYPES.get(config.compression)
        self.sim.keep(rows, build_mixer(self._setup.algorithm, graph, compression, list(groups.values())))
        self.shards.generators = [self.shards.generators[row] for row in rows]

    def probe(self, rate: float) -> Probe:
        """Probe decentralized SGD on the loaded batches."""
        loss = self.sim.gradients.loss
        compiled = self.sim.gradients.compiled
        self.sim.gradients.compiled = None
        self.sim.gradients.loss = self._step_loss(self.computation.plain_loss, Tensor.backward)
        result = probe(self.sim, self._loaded, rate)
        self.sim.gradients.loss = loss
        self.sim.gradients.compiled = compiled
        return result

    def step(self) -> None:
        """Take one step of all replicas."""
        if dead := self._failures.get(self.sim.step_count):
            self._lose([self._numbers.index(number) for number in dead])
            return
        if self._clock is None:
            self._step_with(self.sim.step)
            return
        with self._clock.step(self.sim.step_count, np.array([batch is not None for batch in self._loaded])):
            self._step_with(self.sim.step)

    def _step_with(self, compute: Callable[[list[Batch | None]], Tensor]) -> None:
        """Compute the loaded batches with their weights, and record the losses."""
        counts = list(self.shards.counts.values())
        weights = self._step_weights(counts)
        if any(weight != 1 for weight, count in zip(weights, counts, strict=True) if count.samples):
            self.sim.gradients.weights = torch.tensor(weights, dtype=torch.float64, device=self._device)
        self._losses.append(compute(self._loaded), [count.density for count in counts])
        self.sim.gradients.weights = None

    def details(self) -> dict[str, Any]:
        """Return what virtual time shows since the last call, and which replicas have died or been replaced."""
        clock = {} if self._clock is None else clock_entries(self._clock.seconds, self._clock.pace)
        return {**clock, **super().details()}

    def _gradient_norm(self) -> Tensor | None:
        if self.sim.unclipped_norms is not None:
            return self.sim.unclipped_norms[0]
        return total_norm([view[0] for view in self.sim.gradients.views])

    def _replica_losses(self) -> list[Losses]:
        """Return each replica's losses in the steps of the epoch that had a batch for it."""
        # The callers read each replica's losses on the host, and would wait for a GPU every time.
        values, densities = self._losses.all()
        losses = StepLosses(Losses(values.cpu(), densities))
        return [losses.of_replicas(i, length) for i, length in enumerate(self.shards.lengths)]

    def _scored_stack(self) -> Stack:
        """Return the replicas, or a copy of the scored ones."""
        if not self.unscored:
            return self.sim.stack
        stack = copy.copy(self.sim.stack)
        stack.keep(sorted(set(self._own).difference(self.unscored)))
        return stack

    def _consensus_distance(self) -> float:
        return self._scored_stack().consensus_distance()

    def _evaluate(self, evaluator: Evaluator, epoch: int, each: bool, check: StopCheck) -> Evaluation:
        if self._fills_gpu:
            return evaluator.of_stack_on_gpu(self._scored_stack(), epoch, each, check, self._fitting_samples)
        return evaluator.of_stack(self._scored_stack(), epoch, each, check)

    @contextmanager
    def _merged(self, epoch: int, check: StopCheck) -> Iterator[Scores]:
        """Let the model be the mean of all replicas inside, and yield its scores on the test set."""
        self.sim.stack.train(False)
        with self._scored_stack().use_mean() as model:
            yield self._evaluator.merge(model, epoch, check)

    def _settled_optimizers(self) -> list[torch.optim.Optimizer]:
        self.sim.optimizers.follow_averages()
        return self.sim.optimizers.all

    def _has_changed_attributes(self) -> bool:
        return any(self.sim.stack.changes)

    def check_state(self, state_dict: dict[str, Any]) -> None:
        """Check that the replicas in a state have the tensors of this model."""
        self.sim.stack.check_model(state_dict.get("events", state_dict)["simulator"])

    def state_dict(self) -> dict[str, Any]:
        """Return the simulator and the random numbers of the augmentation."""
        clock = self._clock and self._clock.state_dict()
        return {
            "simulator": self.sim.state_dict(),
            "augmentation": self.shards.random_states(),
            "clock": clock,
            **super().state_dict(),
            "numbers": self._numbers,
            # The record of an epoch takes the entries, so these are deaths in the epoch that is under way.
            "deaths": {"entries": self._died, "shards": self.shards.dealt_state()} if self._died else None,
        }

    def _with_new_replicas(self, state_dict: dict[str, Any], numbers: list[int]) -> dict[str, Any]:
        """Return a state with further replicas in the places of dead ones."""
        dead = sorted(set(self._numbers).difference(numbers))
        self._replacements = [{"ranks": dead, "size": self.replicas, "seconds": 0.0}]
        self._failures = remaining_failures(self._failures, state_dict["simulator"]["step_count"])
        augmentation = self.shards.random_states()[len(numbers) :]
        return {
            **state_dict,
            "simulator": add_replicas(state_dict["simulator"], numbers, self.replicas),
            "augmentation": state_dict["augmentation"] + augmentation,
        }

    def start_new_replicas(self, saved: int) -> bool:
        """Return whether replicas have started as the mean of the others when the state was loaded."""
        return bool(self._replacements)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        numbers = state_dict["numbers"]
        if len(numbers) < self.replicas and self._setup.config.on_failure == "replace":
            state_dict = self._with_new_replicas(state_dict, numbers)
        elif len(numbers) < self.replicas:
            self._keep(numbers)
            self._saved_deaths = state_dict["deaths"]
        self.sim.load_state_dict(state_dict["simulator"])
        self.shards.set_random_states(state_dict["augmentation"])
        if self._clock:
            self._clock.load_state_dict(state_dict["clock"])
        super().load_state_dict(state_dict)


def clock_entries(seconds: float, pace: Pace) -> dict[str, Any]:
    """Return virtual time and what each replica has done in it, as entries of a record."""
    return {"modelled_seconds": seconds, "asynchrony": pace.record()}


def measure_norms(sim: Simulator) -> Tensor:
    """Return the L2 norms of parameters and gradients of all replicas, float32 `[2, n, tensors]`."""
    gradients = stacked_norms(sim.gradients.views)
    gradients[~sim.gradients.present] = torch.nan
    return torch.stack([stacked_norms(list(sim.stack.parameters.values())), gradients])


def stacked_norms(tensors: list[Tensor]) -> Tensor:
    """Return the L2 norm of each tensor `[n, *shape]` on each replica, float32 `[n, tensors]`."""
    vectors = (as_dense(tensor).reshape(len(tensor), -1) for tensor in tensors)
    return torch.stack([torch.linalg.vector_norm(vector, dim=1).float() for vector in vectors], dim=1).cpu()
