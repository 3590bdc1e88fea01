"""The replicas of this process with their data: all that is the same on a rank and in the simulator."""

from __future__ import annotations

import dataclasses
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cached_property, partial
from itertools import chain
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from hvd_gossip.algorithms.base import is_built_in
from hvd_gossip.algorithms.feedback.loop import Feedback
from hvd_gossip.algorithms.method_choice import Method
from hvd_gossip.algorithms.notices import describe_method
from hvd_gossip.algorithms.quantities import Quantities, quantity_entries
from hvd_gossip.metrics.probe import Probe
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.sim.gradients import Loss
from hvd_gossip.tasks import is_user_task
from hvd_gossip.tasks.validation import evaluated_on
from hvd_gossip.train import own_recipe
from hvd_gossip.train.backends.accumulation import accumulate
from hvd_gossip.train.backends.computation import Computation, warn_of_float16
from hvd_gossip.train.backends.device import capability
from hvd_gossip.train.backends.evaluation import Evaluator
from hvd_gossip.train.backends.label_weights import Count, LabelWeights, is_known_to_block
from hvd_gossip.train.backends.loading import BatchReader, Loader, fit_workers, loader_options
from hvd_gossip.train.backends.optimizer_layout import OptimizerLayout
from hvd_gossip.train.backends.resident_loading import resident_loader
from hvd_gossip.train.backends.same_data import check_ranks, check_workers
from hvd_gossip.train.backends.shards import Shards
from hvd_gossip.train.backends.step_losses import Losses, StepLosses
from hvd_gossip.train.backends.task_model import build_model, warn_of_lost_state
from hvd_gossip.train.config import parse_failures
from hvd_gossip.train.interruptions import Request, StopCheck, StoppedError
from hvd_gossip.train.norms import NormRecorder
from hvd_gossip.train.options import OWN
from hvd_gossip.train.process_group import ProcessGroup
from hvd_gossip.train.records.entries import Evaluation, Scores
from hvd_gossip.train.records.merged import portable_state
from hvd_gossip.train.setup import Setup, count_steps

__all__ = ["Backend"]


class Stepper(Protocol):
    """What runs the algorithm: the gossip of a rank's optimizer, or the simulator."""

    step_count: int

    @property
    def method(self) -> Method:
        """The method that runs."""

    @property
    def feedback(self) -> Feedback | None:
        """Measures the replicas, if the algorithm needs that."""

    @property
    def traffic(self) -> Traffic:
        """What one replica has sent so far."""


class Backend(ABC):
    """Model, shards, position in the run, losses, norms and deaths; a subclass says how replicas step and are averaged.

    Args:
        setup: of the run.
        group: the processes that share the run.
        device: of this process.
        rows: the number of replicas in each process.
        cores: of this process and its workers.
        take: returns the number of an epoch's next free batch, if all replicas share one order.

    Attributes:
        model: a model of the kind that is trained.
        task: with the defaults that depend on the model.
        computation: its precision, memory format and compilation.
        loader: reads all batches of this process.
        shards: the training batches of its replicas.
        unscored: the replicas that the results leave out.
        omitted: the parameters that are frozen because the task's optimizer leaves them out.
        epoch_samples: the number of samples in an epoch of all replicas.
        steps_per_epoch: until the last replica has used its shard.
        optimizer: where the learning rate is set.
        optimizer_layout: its class, and the names of its parameters.
        stepper: counts steps and traffic.
        norms: records the norms of parameters and gradients.
        quantities: what a user's algorithm has recorded in this epoch.
        is_simulated: whether one process holds all replicas.
        has_common_steps: whether all processes take the same step at the same time.
        device_text: the device of the first replica, and who shares it.
        allreduce_backend: the library that carries the exact mean of the gradients on ranks, or None.
    """

    optimizer: torch.optim.Optimizer
    optimizer_layout: OptimizerLayout
    stepper: Stepper
    norms: NormRecorder
    is_simulated: bool
    has_common_steps = True
    device_text: str
    allreduce_backend: str | None = None

    def __init__(
        self,
        setup: Setup,
        group: ProcessGroup,
        device: torch.device,
        rows: int,
        cores: int,
        take: Callable[[int], int] | None = None,
    ) -> None:
        self.group, self._device, self._rows = group, device, rows
        check_ranks(group, setup.task, setup.config.task)
        oldest = min(group.allgather(capability(device)))
        build = partial(build_model, setup, device, oldest, self.is_simulated)
        built = group.run_collectively(lambda: group.warn_on_rank_0(build))
        self.model: nn.Module = built[0]
        self._setup: Setup = built[1]
        self.task = self._setup.task
        self.unscored = setup.unscored
        self.epoch_samples = setup.epoch_samples or len(self.task.train)
        self._accumulates = (setup.config.data.accumulation or 1) > 1
        self.omitted: list[str] = group.run_collectively(lambda: group.warn_on_rank_0(self._try_own_recipe))
        self.computation: Computation = group.run_collectively(self._build_computation)
        self.loader: Loader = group.run_collectively(lambda: self._build_loader(cores))
        self.shards = Shards(self._setup, self.loader, device, self.replicas, self._own, take)
        self._evaluator = Evaluator(self._setup, self.loader, self.shards, self.computation, device)
        self._label_weights = LabelWeights(self._setup, group)
        self._epoch_replicas = self.shards.size
        self.steps_per_epoch = self._epoch_steps = self._count_steps()
        self._epoch = 0
        self._losses = StepLosses()
        self.quantities = Quantities()
        self._failures = parse_failures(setup.config.failures, setup.config.n or self.replicas)
        self._died: list[dict[str, Any]] = []
        self._replacements: list[dict[str, Any]] = []

    def _try_own_recipe(self) -> list[str]:
        config = self._setup.config
        if OWN not in (config.optimizer.name, config.lr.decay):
            return []
        steps = count_steps(config, self.task, self.replicas)
        uses_gain = bool(self._setup.algorithm.uses_gain) and self.replicas > 1
        return own_recipe.prepare(
            config,
            self.task,
            self.model,
            steps,
            uses_gain=uses_gain,
            checks_schedule=self._setup.conventions.checks_recipes,
            has_begun=self._setup.has_begun,
        )

    def _step_weights(self, counts: Sequence[Count]) -> list[float]:
        """Return the weights of this process's replicas in the next step; all processes call it."""
        return self._label_weights(counts, is_known_to_block(self.stepper.method, self.stepper.feedback))

    def _step_loss(self, loss: Loss, backward: Callable[[Tensor], object] | None = None) -> Loss:
        """Return the function that computes the loss of a step, given that of a batch; see `accumulate`."""
        return partial(accumulate, loss, backward) if self._accumulates else loss

    def _build_computation(self) -> Computation:
        precision = self._setup.config.precision or "fp32"
        self.group.warn_on_rank_0(lambda: warn_of_float16(precision, self.model, self._device))
        return Computation(self._setup, self.model, self._device, precision)

    def _build_loader(self, cores: int) -> Loader:
        config = self._setup.config
        recipe = self.task.recipe
        is_on_gpu = self._device.type == "cuda"
        reader = BatchReader.of(self._setup, self.computation.channels_last)
        may_reside = is_on_gpu and self.is_simulated
        if may_reside and (resident := resident_loader(self._setup, reader, self._device, self._rows)):
            return resident
        workers = config.data.workers
        if workers is None:
            busy = 1 if is_on_gpu else torch.get_num_threads()
            workers = fit_workers(recipe.workers, cores - busy, self.group.local_size)
        loader = Loader(reader, loader_options(workers, config.seed, self.group.rank, is_on_gpu), self._rows)
        if workers and is_user_task(config.task):
            check_workers(loader, self.task, config.task)
        return loader

    @abstractmethod
    def load_batches(self) -> bool:
        """Load the next batch of each replica; return False when the epoch has no further step."""

    @abstractmethod
    def probe(self, rate: float) -> Probe:
        """Probe decentralized SGD on the loaded batches; no result of the training changes."""

    @abstractmethod
    def step(self) -> None:
        """Take one step on the loaded batches."""

    def measure_step(self) -> Tensor:
        """Return the first replica's newest loss and its gradient norm before clipping, without waiting for a GPU."""
        missing = torch.full((), torch.nan, device=self._device)
        values = [missing if value is None else value for value in (self._newest_loss(), self._gradient_norm())]
        return torch.stack([value.reshape(()).float() for value in values])

    def _newest_loss(self) -> Tensor | None:
        losses = self._first_losses()
        if not len(losses.values) or not losses.densities[-1].flatten()[0]:
            return None
        return losses.values[-1].flatten()[0]

    def _first_losses(self) -> Losses:
        return self._losses.all()

    @abstractmethod
    def _gradient_norm(self) -> Tensor | None:
        """Return the norm that the first replica's gradient had in the last step, before it was clipped."""

    def newest_losses(self) -> list[float]:
        """Return the newest loss of each replica of this process whose last batch has had labels."""
        newest = [values[-1] for values, densities in self.losses() if len(values) and densities[-1]]
        return torch.stack(newest).tolist() if newest else []

    def losses(self) -> list[Losses]:
        """Return the losses of each replica of this process in the steps of the epoch. Unscored ones have none."""
        losses = self._replica_losses()
        for replica in self.unscored:
            if replica in self._own:
                losses[replica - self._own.start] = StepLosses().all()
        return losses

    @abstractmethod
    def _replica_losses(self) -> list[Losses]:
        """Return these losses for every replica, of shape [steps] each."""

    @abstractmethod
    def _consensus_distance(self) -> float:
        """Return the distance of the scored replicas from their mean."""

    @abstractmethod
    def _evaluate(self, evaluator: Evaluator, epoch: int, each: bool, check: StopCheck) -> Evaluation:
        """Evaluate the mean of the replicas on the test set, and each of them if asked."""

    @abstractmethod
    def _merged(self, epoch: int, check: StopCheck) -> AbstractContextManager[Scores]:
        """Let the model be the mean of all replicas inside, with BatchNorm recalibrated, and give its scores."""

    @abstractmethod
    def _has_changed_attributes(self) -> bool:
        """Return whether training has changed anything in the model that its `state_dict` may lack."""

    @abstractmethod
    def start_new_replicas(self, saved: int) -> bool:
        """Let replicas without a state in the checkpoint start as the mean of the others.

        Each gets the state of the optimizer of one of the others; the state of the algorithm is made anew on all.

        Args:
            saved: the number of processes that have saved a state.

        Returns:
            Whether there are such replicas.
        """

    @property
    def replicas(self) -> int:
        """The number of replicas that are left."""
        return self.group.size * self._rows

    @property
    @abstractmethod
    def nodes(self) -> list[int]:
        """The node of each of these replicas."""

    @property
    def _own(self) -> range:
        return range(self.group.rank * self._rows, (self.group.rank + 1) * self._rows)

    def _count_steps(self) -> int:
        """Return the steps of an epoch; a replica that is through with a shorter shard goes on averaging."""
        return max(self.group.allgather(max(self.shards.lengths)))

    def start_epoch(self, epoch: int, step: int = 0) -> None:
        """Start the replicas' passes over their shards, or go on after so many steps of them."""
        self.model.train()
        while self._epoch_replicas != self.replicas:
            self._epoch_replicas = self.replicas
            self.shards.divide(self.replicas, self._own)
            self._epoch_steps = self._count_steps()
        self._epoch = epoch
        self._start_shards(epoch, step)
        if not step:
            self._losses = StepLosses()

    def _start_shards(self, epoch: int, step: int) -> None:
        self.shards.start(epoch, step)

    @property
    def position(self) -> int:
        """The steps taken so far; where fewer replicas take more steps in an epoch, each counts less."""
        if self._epoch_steps == self.steps_per_epoch:
            return self.stepper.step_count
        return self._epoch * self.steps_per_epoch + self.shards.taken * self.steps_per_epoch // self._epoch_steps

    @abstractmethod
    def describe_method(self) -> str:
        """Return the start-up line of the method."""

    def _describe(self, method: Method, spans_nodes: bool) -> str:
        """Return that line, with the names that the user has typed."""
        setup = self._setup
        method = dataclasses.replace(method, name=setup.name or method.name)
        if self.replicas == 1:
            return f"algorithm {method.name}; a single replica takes plain steps"
        return describe_method(method, self.optimizer, setup.config.graph if setup.has_graph else None, spans_nodes)

    def _observe_norms(self) -> None:
        self.norms.observe(self.stepper.step_count + 1, is_last=self.shards.taken == self._epoch_steps)

    def compare_requests(self, values: Sequence[int]) -> Sequence[int]:
        """Return the largest of the numbers that processes have given, perhaps in an earlier step."""
        return self.group.maxima_of_last(values)

    def wait_for_averages(self) -> None:  # noqa: B027
        """Wait for the last step's average, so that its bytes and seconds are counted."""

    def finish_epoch(self) -> Request:
        """Wait for all replicas where they have their own pace; return what interrupts the epoch on all of them."""
        self.wait_for_averages()
        return Request.NOTHING

    def _mean_losses(self) -> list[tuple[float, float] | None]:
        """Return each replica's mean training loss and label density in the epoch, or None if it has had no labels."""
        means = []
        for losses in self.losses():
            counted = losses.labeled()
            if self.skips_overflows and counted.values.isfinite().any():
                counted = counted.where(counted.values.isfinite())
            means.append((counted.mean(), float(losses.densities.mean())) if len(counted.values) else None)
        return means

    @property
    def skips_overflows(self) -> bool:
        """Whether a step whose loss is not finite is skipped, as the gradient scaler does."""
        return self.computation.precision == "fp16"

    def results(self, epoch: int, is_evaluated: bool, check: StopCheck) -> dict[str, Any]:
        """Return losses, what replicas and their mean reach, and their distance; all processes call it."""
        means = [mean for replicas in self.group.allgather(self._mean_losses()) for mean in replicas]
        total = sum(loss * density for loss, density in filter(None, means))
        weight = sum(density for _, density in filter(None, means))
        return {
            "train_loss": total / weight if weight else math.nan,
            "train_loss_replicas": [mean and mean[0] for mean in means],
            **(self.test_results(epoch, check, self._setup.config.evaluate != "averaged") if is_evaluated else {}),
            "consensus_distance": self._consensus_distance(),
        }

    def quantity_entries(self) -> dict[str, float]:
        """Return the means of what the algorithm has recorded since the last call; all processes call it."""
        if is_built_in(self._setup.algorithm):
            return {}
        parts = self.group.allgather(self.quantities.state_dict())
        self.quantities.clear()
        return quantity_entries(chain(*parts), self.unscored)

    def test_results(self, epoch: int, check: StopCheck, each: bool) -> dict[str, Any]:
        """Return what the mean of the replicas reaches on the test set, and with `each` what each of them does."""
        return self._results_of(self._evaluator, epoch, check, each)

    def validation_results(self, epoch: int, check: StopCheck) -> dict[str, Any]:
        """Return what the mean of the replicas reaches on the task's validation set."""
        return self._results_of(self._validator, epoch, check, each=False)

    @cached_property
    def _validator(self) -> Evaluator:
        assert self.task.validation is not None
        setup = self._setup._replace(task=evaluated_on(self.task, self.task.validation))
        reader = BatchReader.of(setup, self.computation.channels_last)
        loader = Loader(reader, loader_options(0, setup.config.seed, self.group.rank))
        return Evaluator(setup, loader, self.shards, self.computation, self._device)

    def _results_of(self, evaluator: Evaluator, epoch: int, check: StopCheck, each: bool) -> dict[str, Any]:
        random_state = torch.get_rng_state()
        try:
            with self._evaluation_weights():
                return self._evaluate(evaluator, epoch, each, check).record(self.task.metric)
        except StoppedError:
            # A dataset may have drawn random numbers, which the resumed evaluation will draw again.
            torch.set_rng_state(random_state)
            raise

    def _evaluation_weights(self) -> AbstractContextManager[None]:
        return own_recipe.evaluation_weights(self._settled_optimizers() if self.optimizer_layout.has_modes else [])

    @abstractmethod
    def _settled_optimizers(self) -> Sequence[torch.optim.Optimizer]:
        """Return the optimizers of this process, once no average is under way."""

    def details(self) -> dict[str, Any]:
        """Return further entries of a record: which replicas have died or been replaced since the last call."""
        events = {"failures": self._died, "replacements": self._replacements}
        self._died, self._replacements = [], []
        return {name: entries for name, entries in events.items() if entries}

    def merge(self, epoch: int, check: StopCheck) -> tuple[dict[str, Any], Scores]:
        """Return the `state_dict` of the mean of all replicas on process 0, and its scores; all processes call it."""
        has_attributes = self._has_changed_attributes()
        with self._evaluation_weights(), self._merged(epoch, check) as scores:
            if self.group.rank:
                return {}, scores
            if has_attributes:
                warn_of_lost_state(self._setup, self.model, self._device)
            return portable_state(self.model.state_dict()), scores

    def check_state(self, state_dict: dict[str, Any]) -> None:  # noqa: B027
        """Raise a ValueError if a state is not of this model. This waits for no other process."""

    def state_dict(self) -> dict[str, Any]:
        """Return what was recorded of this epoch; a subclass adds its replicas."""
        return {"losses": self._losses.state_dict(), "norms": self.norms.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue bit for bit where `state_dict` was taken."""
        self._losses = StepLosses.from_state(state_dict["losses"], self._device)
        self.norms.load_state_dict(state_dict["norms"])
