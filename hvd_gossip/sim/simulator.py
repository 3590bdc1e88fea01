"""One step of all replicas in one process: gradients, algorithm and local updates, by the same code as on ranks."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.base import LearningRates, LocalOptimizer, is_built_in, uses_graph
from hvd_gossip.algorithms.compatibility import Options, check_options, is_named, momentum_of, requires_closure
from hvd_gossip.algorithms.feedback import clipping
from hvd_gossip.algorithms.feedback.loop import Feedback, initial_state
from hvd_gossip.algorithms.feedback.optimizer_kinds import has_momentum
from hvd_gossip.algorithms.feedback.second_moments import real, remove_gains
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.algorithms.graph_progress import GraphProgress
from hvd_gossip.algorithms.method_choice import WITH_EQUAL_REPLICAS, Request, choose_method, method_to_continue
from hvd_gossip.algorithms.notices import check_drift, describe_method, missing_rule, warn_of_short_steps
from hvd_gossip.algorithms.optimizer_state import StateTensors
from hvd_gossip.algorithms.runner import Runner, prepare_schedule
from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.graphs.registry import AUTO, is_auto
from hvd_gossip.mean_gradients.simulated import FourBitMixer
from hvd_gossip.migrations.states import stack_optimizer_states, upgrade_counters
from hvd_gossip.mixing.background_means import SimulatedMeans
from hvd_gossip.mixing.base import Buffers, Mixer, assign
from hvd_gossip.mixing.dtypes import INT4, accumulation_dtype, compression_dtype
from hvd_gossip.mixing.layout import Layout
from hvd_gossip.mixing.matrix import ExactMeanMixer, GroupedMixer, MatrixMixer
from hvd_gossip.sim.batches import Batches
from hvd_gossip.sim.gossip import SimulatedGossip
from hvd_gossip.sim.gradients import Gradients, Loss, cross_entropy
from hvd_gossip.sim.independence import check_independence
from hvd_gossip.sim.optimizers import LocalOptimizers, OptimizerFactory
from hvd_gossip.sim.stack import Stack, mean, recurrent_module
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.autocast import without_autocast
from hvd_gossip.utils.logs import get_logger
from hvd_gossip.utils.option_checks import check_number

__all__ = ["Simulator", "build_mixer"]

logger = get_logger(__name__)

RANDOMNESS = ("ranks", "different")


class Simulator(Runner):
    """Train n replicas of a model together in a single process.

    Args:
        model: the initial model of every replica, in training mode.
        n: the number of replicas.
        optimizer: a function that creates the local optimizer from a list of parameters, such as
            `lambda p: torch.optim.SGD(p, lr=0.1)`. It gets one replica's trained parameters, in the model's order.
        loss: a function `loss(model, *batch)` that returns a scalar (default: cross entropy on inputs and labels).
        graph: a spec string such as "ring", a `Topology`, or a `Schedule`. "auto" selects "exponential" for algorithms
            that need a graph.
        algorithm: a spec string (see `hvd_gossip.algorithms`) or an `Algorithm`. With "auto", a graph or a group size
            selects gossip on that graph, and otherwise gossip averages gradients. "mean" takes 4 bits between all
            replicas. See "Which method runs" in the manual.
        compression: the dtype that exchanged values are rounded to: torch.bfloat16, torch.float16, or None.
            "int4" averages the gradients in 4 bits, as ranks on different nodes do by default. "auto" is None, except
            for "mean", and for gossip after `span_nodes`.
        group_size: the number of consecutive replicas that form a group, or None for no groups. The replicas of a group
            hold their mean, and the graph connects groups instead of replicas.
        chunk: the number of replicas that are computed together (default: enough for 1,024 samples). If the results
            would differ from those of a plain replica, replicas are computed one by one.
        randomness: "ranks" gives each replica the random numbers that its rank would draw. Replicas that draw
            anything but dropout masks on a CPU are then computed one by one. "different" draws other numbers, but works
            with any `chunk`.
        uneven: whether a replica may have no batch in some steps.
        seed: the seed of the replicas' random number generators, and of a custom algorithm's.
        clip_norm: the largest L2 norm of a gradient, or None. It acts as `clip_grad_norm_` does on ranks.

    Attributes:
        method: the description of what runs.
        stack: the replicas.
        optimizer: the optimizer to pass to learning rate schedulers.

    Raises:
        ValueError: an argument is invalid, or two arguments conflict.

    Example:
        >>> sim = Simulator(nn.Linear(2, 2), 4, lambda parameters: torch.optim.SGD(parameters, lr=0.1), graph="ring")
        >>> sim.step((torch.zeros(4, 8, 2), torch.zeros(4, 8, dtype=torch.int64))).shape
        torch.Size([4])

    Source: Lian et al., Can Decentralized Algorithms Outperform Centralized Algorithms? (2017), arXiv:1705.09056.
    """

    def __init__(
        self,
        model: nn.Module,
        n: int,
        optimizer: OptimizerFactory,
        loss: Loss = cross_entropy,
        *,
        graph: str | Topology | Schedule = "auto",
        algorithm: str | Algorithm = "auto",
        compression: Any = "auto",
        group_size: int | None = None,
        chunk: int | None = None,
        randomness: str = "ranks",
        uneven: bool = False,
        seed: int = 0,
        clip_norm: float | None = None,
    ) -> None:
        if clip_norm is not None:
            check_number("clip_norm", clip_norm, lambda norm: norm > 0, "a positive number or None")
        self._clip_norm = clip_norm
        self.unclipped_norms: Tensor | None = None
        spec_string.check_choice("randomness", randomness, RANDOMNESS)
        check_chunk(chunk, model)
        compression = compression if is_auto(compression) else compression_dtype(compression)
        has_graph = is_named(graph) or group_size is not None
        self._request = Request(algorithm, has_graph, compression=compression, is_simulated=True)
        self._continued: str | None = None
        self.method = choose_method(self._request)
        method = self.method.algorithm
        compression = self.method.compression
        options = Options(is_named(graph), group_size, compression, is_simulated=True)
        check_options(method, options)
        self.stack = Stack(model, n)
        self._graph_progress = GraphProgress(graph, warns=n > 1, how="set simulator.epoch")
        super().__init__(method, build_mixer(method, graph, compression, equal_groups(n, group_size)))
        self.seed = seed
        self._graph_progress.has_own_epochs = False
        # A clock may wrap the mixer later.
        self._own_mixer: Any = self.mixer
        self.mixer.traffic.time_on(self.buffers)
        self.gradients = Gradients(self.stack, loss, chunk, randomness, seed)
        shared = method.averages_state
        self.optimizers = LocalOptimizers(self.stack, self.gradients, optimizer, uneven, shared)
        self.optimizer = self.optimizers.lead
        options = options._replace(
            momentum=momentum_of(self.optimizer.param_groups),
            optimizer_name=type(self.optimizer).__name__,
            needs_closure=requires_closure(type(self.optimizer)),
            has_separate_optimizers=not self.optimizers.stacked,
            lacks_momentum=not has_momentum(self.optimizer),
        )
        check_options(method, options)
        if not method.centralized:
            check_drift(method, self._schedule(), options.momentum)
        if n > 1 and not (is_built_in(method) or method.asynchronous):
            with warnings.catch_warnings(action="ignore"):
                # The first mixer has warned about the graph.
                trial_mixer = build_mixer(method, graph, compression, equal_groups(n, group_size))
            check_independence(method, trial_mixer, self.buffers, self.stack.layout)
        self._has_stepped = False
        self._gossip: SimulatedGossip | None = None
        self._open_method()

    def span_nodes(self, overlap: bool = False) -> None:
        """Before the first step, let gossip use 4 bits and late steps, as it does between nodes."""
        self._request = self._request._replace(spans_nodes=True, overlap=overlap)
        self._follow_method()

    def _follow_method(self) -> None:
        """Switch to another method if the optimizer, the nodes or a loaded state ask for it."""
        if choose_method(self._request, self.optimizer, self._continued) != self.method:
            self._open_method()

    def _open_method(self) -> None:
        before = self.method
        self.method = choose_method(self._request, self.optimizer, self._continued)
        algorithm = self.method.algorithm
        if (algorithm.centralized, self.method.compression) != (before.algorithm.centralized, before.compression):
            self._use_mixer(build_mixer(algorithm, AUTO, self.method.compression, [1] * self.n))
        feedback = None
        if self.n > 1 and self.method.has_feedback:
            feedback = Feedback(self.n, SimulatedMeans(self.n), algorithm.asynchronous)
        self._use_method(self.method, feedback)
        self._gossip = None
        self.stack.find_common = tuple
        if isinstance(self.algorithm, Gossip):
            self._gossip = SimulatedGossip(self.stack, self.gradients, self.optimizers, self.algorithm.tolerance)
            self.stack.find_common = self._gossip.common_model
        warn_of_short_steps(algorithm, self.optimizer, self.n)

    @property
    def epoch(self) -> int:
        """The epoch of a graph such as "ada". Set it before the first step of each epoch."""
        return self._epoch

    @epoch.setter
    def epoch(self, epoch: int) -> None:
        self._epoch = epoch
        self._graph_progress.has_own_epochs = True

    def skip_graph_checks(self) -> None:
        """Leave it to the caller to check that the graph can change.

        :meta private:
        """
        self._graph_progress.is_watching = False

    def check_graph(self) -> None:
        """Raise a ValueError if the graph lacks its length, the epoch or measurements.

        :meta private:
        """
        if uses_graph(self.requested_algorithm):
            self._graph_progress.check_step(self._schedule(), self.epoch)

    @property
    def feedback(self) -> Any:
        """Has the current `gain`, `excess_loss` and `is_delayed`, as `optimizer.gossip.feedback` does."""
        return self._gossip.delays if self._gossip else super().feedback

    @property
    def n(self) -> int:
        """The number of replicas."""
        return self.stack.n

    @property
    def buffers(self) -> Buffers:
        return self.stack.buffers

    @property
    def _layout(self) -> Layout:
        return self.stack.layout

    @property
    def _replicas(self) -> tuple[int, ...]:
        return tuple(self.gradients.streams.numbers)

    def learning_rates(self) -> LearningRates:
        return self.optimizers.learning_rates()

    def state_tensors(self) -> StateTensors:
        return self.optimizers.state_tensors()

    def _schedule(self) -> Schedule:
        return self._own_mixer.schedule

    def step(self, batches: Batches) -> Tensor:
        """Take one training step on all replicas.

        Args:
            batches: a tuple of tensors of shape `[n, …]`. If batch sizes differ, pass a list with one tuple of tensors
                per replica. An entry of None means that the replica only takes part in averaging, which requires
                `uneven`. Dicts, tuples and lists of tensors can take the place of a tensor.

        Returns:
            The losses before the step, of shape `[n]`, with NaN for replicas without a batch.

        Raises:
            ValueError: there is not exactly one batch per replica, or the model cannot be run with these settings.
        """
        self.check_graph()
        self.gradients.streams.steps = self.step_count
        losses = self.gradients.compute(batches)
        with torch.no_grad(), without_autocast():
            if not self._has_stepped:
                self._begin_training()
            self.begin_step()
            if self._gossip:
                self._step_of_gossip(self._gossip)
            else:
                self._step_of_algorithm()
            self.optimizers.follow_averages()
        return losses

    def _step_of_algorithm(self) -> None:
        if not self.algorithm.centralized:
            self.clip_gradients()
        if self.algorithm.needs_gradient:
            self.transform_gradient(self.gradients.values)
            self._mark_present()
        if self.algorithm.centralized:
            self.clip_gradients()
        is_coupled = bool(self.gain_loop and self.gain_loop.is_coupled)
        self.optimizers.fills_gradients = is_coupled or self.method.fills_gradients
        self.finish_step(partial(self.optimizers.update, self.gain_loop))

    def _step_of_gossip(self, gossip: SimulatedGossip) -> None:
        may_delay = self.method.may_delay
        if may_delay:
            # As on ranks, hooks see each replica's own gradient, and the parameters with which it goes on.
            self.optimizers.call_pre_hooks()
        follows_late = gossip.delays.is_delayed
        defers_mean = may_delay and gossip.delays.defers_mean
        own_norm = torch.nn.utils.get_total_norm([view[0] for view in self.gradients.views]) if defers_mean else None
        is_late = gossip.begin_step(may_delay, self._clip_norm)
        timing = getattr(self.mixer, "after_backward", None) if is_late or follows_late else None
        with timing(is_late) if timing else nullcontext():
            self.transform_gradient(self.gradients.values)
        self._mark_present()
        if (factors := self.clip_gradients()) is not None:
            gossip.clip_factor = float(factors[0])
        if own_norm is not None:
            self.unclipped_norms = own_norm[None]

        def update() -> None:
            self.optimizers.update(calls_hooks=not may_delay)
            gossip.end_update()
            if may_delay:
                self.optimizers.call_post_hooks()

        self.finish_step(update)

    def clip_gradients(self, rows: slice = slice(None)) -> Tensor | None:
        """Apply `clip_norm` to the gradients of some replicas, as `step` does, and return the factors."""
        if self._clip_norm is None:
            return None
        # A float32 sum over a whole model would be less accurate than that of a rank.
        tensors = (view[rows].unsqueeze(-1) for view in self.gradients.views)
        by_tensor = [torch.linalg.vector_norm(tensor, dim=tuple(range(1, tensor.dim()))) for tensor in tensors]
        norms = torch.linalg.vector_norm(torch.stack(by_tensor), dim=0)
        self.unclipped_norms = norms
        limit: float | Tensor = self._clip_norm
        if self.gradients.weights is not None and not self.algorithm.centralized:
            # Clipping must not cancel the weight of a batch.
            weights = self.gradients.weights[rows].to(norms)
            limit = limit * weights.where(weights != 0, 1)
        factors = clipping.clip_factor(norms, limit)
        if self.method.shares_clipping and self.n > 1 and not self.algorithm.centralized:
            factors = self._common_factors(norms, limit).where(norms.isfinite(), factors)
        for values in self.gradients.values:
            values[rows].mul_(factors[:, None])
        if self.gain_loop:
            self.gain_loop.note_clipping(self.optimizer, factors)
        return factors

    def _common_factors(self, norms: Tensor, limit: float | Tensor) -> Tensor:
        """Return for each replica the factor that clips the mean gradient."""
        dtype = accumulation_dtype(norms.dtype)
        # A sketch copies the gradients that it is given.
        count = max(1, clipping.CHUNK // sum(values.shape[1] for values in self.gradients.values))
        blocks = zip(*(view.split(count) for view in self.gradients.views), strict=True)
        sketches = [clipping.sketch([real(view).reshape(len(view), -1) for view in views], dtype) for views in blocks]
        reports = clipping.report(torch.cat(sketches), norms.to(dtype), limit)
        self.mixer.allreduce_mean([reports])
        return clipping.common_factors(reports, norms.to(dtype))

    def _begin_training(self) -> None:
        """Settle the method, since the script may have set `normalizes_gradients` in the meantime."""
        self._follow_method()
        if self.algorithm.uses_gain and (problem := missing_rule(self.optimizer)):
            raise ValueError(problem)
        self._has_stepped = True
        if self._request.is_open and isinstance(self.algorithm, MeanGradients) and not self.step_count:
            if not self._gossip:
                logger.info(describe_method(self.method, self.optimizer))
            # Averaging gradients would never remove differences that the script has written into the replicas.
            for buffer in self.buffers:
                buffer[1:] = buffer[0]

    def _local_optimizer(self, update: Callable[[], None]) -> LocalOptimizer:
        return LocalOptimizer(
            update,
            self.step_count,
            self.learning_rates,
            self.state_tensors,
            feedback=self.gain_loop,
            blocks=self.optimizers.blocks,
        )

    def keep(self, rows: Sequence[int], mixer: Mixer) -> None:
        """Continue with a subset of the replicas and a new mixer. The state of the algorithm is reset.

        Args:
            rows: the current indices of the replicas to keep.
            mixer: a mixer for the new number of replicas.
        """
        if self._gossip:
            assign(self.buffers, self._gossip.common_model() or self.buffers)
            self._gossip.restart()
        self.stack.keep(rows)
        self.gradients.keep(rows)
        self.optimizers.keep(rows, self.gradients)
        self._use_mixer(mixer)
        if self.gain_loop:
            self.gain_loop.resize(self.n, SimulatedMeans(self.n))

    def _use_mixer(self, mixer: Mixer) -> None:
        self.replace_mixer(mixer)
        self._own_mixer = mixer
        mixer.traffic.time_on(self.buffers)

    def _mark_present(self) -> None:
        """Let a replica without a gradient of its own step where the algorithm has given it one."""
        present = self.gradients.present
        if self.algorithm.centralized:
            present |= present.any(dim=0, keepdim=True)
        for row, number in (~present).nonzero().tolist():
            present[row, number] = bool(self.gradients.views[number][row].any())

    def state_dict(self) -> dict[str, Any]:
        """Return the complete training state, for a checkpoint."""
        return {
            **self.stack.state_dict(),
            **super().state_dict(),
            "optimizers": self.optimizers.state_dict(),
            "random": self.gradients.streams.states,
            "obstacle": self.gradients.obstacle,
            "compared": sorted(self.gradients.compared),
            "feedback": self.gain_loop.state_dict() if self.gain_loop else None,
            **({"gossip": self._gossip.state_dict()} if self._gossip else {}),
            **({"mean_gradients": self._own_mixer.state_dict()} if isinstance(self._own_mixer, FourBitMixer) else {}),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state returned by `state_dict`. Training then continues bit for bit.

        Raises:
            ValueError: the state was saved with a different model, number of replicas, optimizer or algorithm.
        """
        self.stack.load_state_dict(state)
        optimizers = state["optimizers"]
        # The driver gives each replica its own optimizer if vmap fails, which may no longer hold when a run resumes.
        if self.optimizers.stacked and len(optimizers) == self.n:
            optimizers = [stack_optimizer_states(optimizers[rows], self.optimizer) for rows in self.optimizers.rows]
        self.optimizers.load_state_dict(optimizers)
        self._continued = method_to_continue(self._request, upgrade_counters(state))
        self._follow_method()
        super().load_state_dict(state)
        self.gradients.streams.states = dict(state["random"])
        # The two ways round differently, and the obstacle may not show again.
        self.gradients.obstacle = state.get("obstacle") or self.gradients.obstacle
        self.gradients.compared = set(state.get("compared", ()))
        if self.gain_loop:
            self.gain_loop.load_state_dict(state.get("feedback") or initial_state(self.gain_loop.size))
        if isinstance(self._own_mixer, FourBitMixer):
            self._own_mixer.load_state_dict(state.get("mean_gradients", {}))
        if self._gossip:
            self._gossip.load_state_dict(state.get("gossip"))
        is_of_replicas = upgrade_counters(state)["method"] not in (*WITH_EQUAL_REPLICAS, self.algorithm.name)
        if self.algorithm.centralized and self.step_count and is_of_replicas:
            self._merge_replicas(state.get("feedback"))

    @torch.no_grad()
    def _merge_replicas(self, feedback: Mapping[str, Any] | None) -> None:
        """Continue from the mean of loaded replicas, which steps with the mean gradient would never bring closer."""
        if all(torch.equal(buffer, buffer[:1].expand_as(buffer)) for buffer in self.buffers) and not feedback:
            return
        for buffer in self.buffers:
            buffer[:] = mean(buffer)
        # This also replaces the loaded tensors, which belong to the caller.
        self.optimizers.average_states()
        if feedback:
            remove_gains(list(self.optimizers.blocks(fills_gradients=True)), feedback)


def build_mixer(
    method: Algorithm,
    graph: str | Topology | Schedule,
    compression: torch.dtype | None,
    groups: Sequence[int],
) -> Mixer:
    """Build the mixer of an algorithm: the exact mean, the rows of the graph, or groups of replicas on it.

    Args:
        method: the algorithm.
        graph: of groups of replicas.
        compression: the dtype that exchanged values are rounded to, or None.
        groups: the number of replicas of each group; 1 for each replica where there are no groups.
    """
    if method.centralized:
        return FourBitMixer(sum(groups)) if compression is INT4 else ExactMeanMixer(sum(groups))
    schedule = prepare_schedule(method, graph, len(groups))
    return MatrixMixer(schedule, compression) if max(groups) == 1 else GroupedMixer(schedule, groups, compression)


def equal_groups(n: int, group_size: int | None) -> list[int]:
    """Return the number of replicas of each group, for groups of one size; None means that there are no groups.

    Raises:
        ValueError: groups do not come out even.
    """
    size = 1 if group_size is None else group_size
    if isinstance(size, bool) or not isinstance(size, int) or size < 1 or n % size:
        raise ValueError(
            f"group_size must be None or a divisor of the number of replicas, {n}, but got {group_size!r}."
        )
    return [size] * (n // size)


def check_chunk(chunk: int | None, model: nn.Module) -> None:
    """Check the number of replicas that are computed together.

    Raises:
        ValueError: it is not an integer of at least 1, or is more than 1 for a recurrent model.
    """
    if chunk is not None and (isinstance(chunk, bool) or not isinstance(chunk, int) or chunk < 1):
        raise ValueError(f"chunk must be None or an integer of at least 1, but got {chunk!r}.")
    if chunk not in (None, 1) and (recurrent := recurrent_module(model)):
        raise ValueError(f"chunk={chunk} is not supported, because {recurrent!r} is recurrent. Use chunk=1.")
