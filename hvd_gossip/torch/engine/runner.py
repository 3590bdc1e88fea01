"""The order of operations in one `step` of a distributed optimizer.

The runner delegates to objects that have one job each:

- `OptimizerParameters` keeps the parameters in flat buffers.
- `GradientExchange` averages or transforms the gradients.
- `RankState` holds the state of the algorithm, and lets it follow what the script writes or loads.
- `PendingWork` owns the averages that run in the background.
- `RankFeedback` measures the replicas, and applies the gain.
- `MeanSteps` takes the place of the last four if the default averages gradients.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.adaptive_groups import build_controllers
from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.base import AfterAverage, LearningRates, LocalOptimizer
from hvd_gossip.algorithms.feedback.controller import Controller
from hvd_gossip.algorithms.feedback.loop import Block
from hvd_gossip.algorithms.kept_weights import KeptWeights
from hvd_gossip.algorithms.notices import describe_fallback, describe_mean, describe_method, warn_of_short_steps
from hvd_gossip.algorithms.optimizer_state import StateTensors
from hvd_gossip.algorithms.runner import Runner, needs_feedback_loop
from hvd_gossip.comm.collectives.joined_steps import announce_step, forget_undone_steps, register_steps
from hvd_gossip.comm.mixers.allreduce import AllreduceMixer
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.runtime.world import Resources, World
from hvd_gossip.comm.transport.background_means import Guard
from hvd_gossip.comm.transport.blocking_calls import watch_blocking_calls
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.schedules import fingerprint
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.torch.engine.backward_passes import BackwardPasses, Stage
from hvd_gossip.torch.engine.feedback import RankFeedback
from hvd_gossip.torch.engine.gradients import GradientExchange
from hvd_gossip.torch.engine.mean_steps import MeanSteps
from hvd_gossip.torch.engine.mixer_builder import MixerBuilder
from hvd_gossip.torch.engine.non_finite import FiniteCheck, ScalerState, unscale
from hvd_gossip.torch.engine.overlap import ParameterGuard, warn_of_blocking
from hvd_gossip.torch.engine.parameters import OptimizerParameters
from hvd_gossip.torch.engine.pending_work import PendingWork
from hvd_gossip.torch.engine.state import RankState
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.utils.logs import get_logger
from hvd_gossip.utils.profiling import profile_range

__all__ = ["OptimizerRunner"]

logger = get_logger(__name__)


def after_backward(reference: weakref.ref[OptimizerRunner]) -> None:
    """Show the gradients of a backward pass to the feedback loop of a runner, unless its optimizer is gone."""
    runner = reference()
    if runner and (optimizer := runner.parameters.optimizer_reference()):
        if runner.takes_own_mean and runner.step_count == 0:
            # The script may have set `normalizes_gradients` since it wrapped the optimizer.
            runner.follow_default()
        if runner.feedback:
            runner.feedback.after_backward(optimizer)


def after_average(callbacks: list[AfterAverage], kept_weights: KeptWeights, arrived: Collection[int] | None) -> None:
    """Let the optimizer's state follow the average of the parameters with these ids, or of all that are left."""
    for callback in callbacks:
        callback(arrived)
    if kept_weights.names:
        kept_weights.follow(arrived)


class OptimizerRunner(Runner):
    """Runs an algorithm on the parameters of a PyTorch optimizer. Scripts know it as `optimizer.gossip`.

    Args:
        optimizer: the optimizer whose parameters are averaged. Its own update is passed to `step`.
        algorithm: the algorithm to run.
        mixer: averages the replicas.
        resources: owns the communicators of the mixer.
        names: the parameters' names by id.
        scale: the factor of exchanged gradients, which is n for a sum and otherwise 1.
        overlap: whether hooks call `start` before gradients are computed, and `finish` before parameters are used.
        passes: the number of backward passes before a step.
        mixers: the builder of the mixer.

    Attributes:
        backward_passes: counts the backward passes since the last step, if there are other ranks.
        before_step: is called with the optimizer when a step begins, once ranks that have joined know of the step.
        check_gossip: raises a ValueError if a method cannot replace the mean gradient with this optimizer.
        awaits_gradients: whether the closure of this step has yet to compute its gradients, and to agree on them.
        warns_of_nan: whether a rank warns if its gradient is not finite.
        names_method: whether rank 0 prints the start-up line in the next step.
        rejoin_step: the first step in which all ranks average again after one has died, and 0 once they do.

    Raises:
        ValueError: on every rank, when the parameters differ between ranks in shape, dtype or order.
    """

    mixer: RankMixer
    feedback: RankFeedback | None
    _state: RankState
    rejoin_step = 0
    waits_for_neighbors = True
    """Whether a step may need steps of other ranks."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        algorithm: Algorithm,
        mixer: RankMixer,
        resources: Resources,
        names: Mapping[int, str],
        scale: int = 1,
        overlap: bool = False,
        passes: int = 1,
        mixers: MixerBuilder | None = None,
    ) -> None:
        super().__init__(algorithm, mixer)
        self.resources = resources
        self._world = resources.world
        self._mixers = mixers
        self._has_background = mixers is not None and mixers.has_background
        self._overlap = overlap and self._has_background
        default = mixers.default_method(optimizer) if mixers else None
        is_averaged = self._world.size > 1 and not (default or self.algorithm).centralized
        self.parameters = OptimizerParameters(optimizer, names, self._world, is_averaged)
        self._gradients = GradientExchange(self.parameters, scale)
        self._mean = MeanSteps(self._world, scale)
        self._binds = not isinstance(default, MeanGradients)
        self.awaits_gradients = False
        self.pending = PendingWork(mixer, self.algorithm.name, self._world)
        weakref.finalize(self, self.pending.release).atexit = False
        self._state = RankState(self.parameters, self.pending, resources)
        self._callbacks: list[AfterAverage] = []
        self.backward_passes = BackwardPasses(passes)
        self.backward_passes.after_gradient = self._mean.add_gradient
        self.before_step: Callable[[Any], None] = lambda optimizer: None
        self.check_gossip: Callable[[Algorithm], object] = lambda method: None
        self.warns_of_nan = True
        self._rank_feedback: RankFeedback | None = None
        self._flatten(self.parameters.trained.initial(optimizer))
        self._needs_meeting = self._needs_all_ranks()
        self._number: int | None = None
        watch_blocking_calls(self._joining_ranks)
        # This is kept while D-PSGD or the mean gradient has replaced adaptive groups.
        self._rank_feedback = self._build_feedback()
        self.feedback = self._rank_feedback
        self.names_method = self.feedback is not None or isinstance(self.algorithm, MeanGradients)
        if self.feedback:
            self.backward_passes.after_pass = partial(after_backward, weakref.ref(self))
        self.follow_default()
        self._follow_method()

    def _needs_all_ranks(self) -> bool:
        """Return whether ranks without data have to take the steps of the others; Horovod sends zeros for them."""
        if self.algorithm.centralized:
            return isinstance(self.mixer, AllreduceMixer) and not self.mixer.uses_horovod
        return self._world.size > 1 and self.waits_for_neighbors

    def _build_feedback(self) -> RankFeedback | None:
        if self._world.size == 1 or not needs_feedback_loop(self.algorithm):
            return None
        controllers = build_controllers(
            self.algorithm,
            self.mixer,
            spans_nodes=self._world.spans_nodes,
            overlap=self._overlap,
            is_automatic=bool(self._mixers and self._mixers.chooses_compression),
        )
        with self.resources.collect():
            feedback = self._new_feedback(*controllers)
        feedback.follow(self.parameters)
        return feedback

    def _new_feedback(self, *controllers: Controller | None) -> RankFeedback:
        return RankFeedback(self._world, self._guard, self.algorithm, *controllers)

    # The step

    def step(self, update: Callable[[], None]) -> None:
        """Take one step. `update` is the step of the wrapped optimizer."""
        with torch.no_grad():
            self.begin_step()
            if self._mean.agreement:
                self._step_with_mean(update)
                return
            scaler = unscale(self.user_optimizer)
            if scaler.present and self.feedback:
                self.feedback.unscale_norm(self.user_optimizer)
            if self.feedback:
                self.feedback.agree()
            if self.names_method:
                self._name_method()
            self.parameters.trained.begin_step(self.optimizer)
            if not self._prepare_gradients(scaler):
                update = self._skip_update
            kept_weights = self.kept_weights
            if kept_weights.names:
                kept_weights.begin(self.optimizer)

            self._callbacks = []
            with self.flat as x:
                self._follow_writes(x)
                self.finish_step(partial(self._update, update))
                self._state.writes.end_step(self.algorithm, x, self._state.value)
                self.pending.end_step()
            self.pending.when_averaged(partial(after_average, self._callbacks, kept_weights))

            self.parameters.trained.end_step(self.step_count, self._averaged_steps())
            if self.warns_of_nan:
                self._finite_check.finish(self.step_count)

    def _step_with_mean(self, update: Callable[[], None]) -> None:
        """Take a step that needs no flat buffers, since only the optimizer writes the parameters."""
        if self.names_method:
            self._name_method()
        self.parameters.trained.begin_step(self.optimizer)
        if not self.awaits_gradients and not self.agree_on_gradients():
            update = self._skip_update
        with profile_range("update"):
            self.finish_step(update)
        if self.awaits_gradients:
            # The optimizer has ignored its closure, and other ranks must not wait for this one.
            self.agree_on_gradients()
        self.parameters.trained.end_step(self.step_count, self.step_count)
        self._mean.replicas.end_step(self.parameters.tensors)
        if self.warns_of_nan:
            self._finite_check.finish(self.step_count)

    def begin_step(self) -> None:
        """Prepare the step. Parameters may have been replaced, added, frozen or freed, on all ranks alike."""
        self._world.check_in_use()
        announce_step(self._number, self.step_count + 1)
        self.before_step(self.user_optimizer)
        self.finish()
        if self._mixers and self._mixers.automatic and self._mixers.automatic.is_open:
            self._mixers.settle(self.step_count, self.optimizer, self.set_schedule)
            self.follow_default()
        if self._needs_meeting:
            self._mean.replicas.loaded_steps = self.step_count
            self.step_count = self._state.compare_loaded(self.algorithm, self.step_count)
            self._needs_meeting = False
        # `module.to(device)`, unfreezing layers, or `add_param_group` between two steps.
        if not self.parameters.is_flat():
            self._flatten_again()
        self._follow_method()
        super().begin_step()

    def _follow_method(self) -> None:
        """Set up the exchange of the current method, on all ranks together. Gradients need no bound parameters."""
        method = self.algorithm
        if isinstance(method, MeanGradients):
            assert self._mixers is not None
            compression = self._mixers.gradient_compression(method, self.user_optimizer)
            if self._mean.agreement is None or self._mean.compression != compression:
                parameters = dict(zip(self.parameters.places, self.parameters.tensors, strict=True))
                with self.resources.collect():
                    self._mean.connect(parameters, self._mixers.transport, compression, self.mixer.traffic)
                self._show_constant_feedback(self._mean.bits)
        elif self._mean.agreement or not self._binds:
            self._mean.disconnect()
            self._mean.load_state_dict({})
            if not self._binds:
                self._binds = True
                with self.resources.collect():
                    self._bind()
        self.backward_passes.is_lenient = self.takes_own_mean and not self.is_fallback

    def _follow_writes(self, x: Buffers) -> None:
        """Let the algorithm's state follow what the script has written into x since the last step."""
        state = self._state
        if write := state.writes.find(x):
            self.pending.wait_all()
            state.writes.follow(self.algorithm, write, state.value)
        # For such an algorithm x is copied at the end of the step, so it must be final by then.
        self.pending.may_defer = not self.algorithm.keeps_parameters(state.value)

    def _local_optimizer(self, update: Callable[[], None]) -> LocalOptimizer:
        return LocalOptimizer(
            update=update,
            step_index=self.step_count,
            learning_rates=self.learning_rates,
            state_tensors=self.state_tensors,
            is_replaced=self._is_replaced,
            keep_result=self._state.writes.keep_result,
            feedback=self.feedback,
            blocks=lambda: [Block(self.optimizer)],
            when_averaged=self._callbacks.append,
        )

    def _update(self, update: Callable[[], None]) -> None:
        with profile_range("update"):
            # Parameters that cannot live in the buffers get their values only now.
            self.flat.scatter()
            # These belong to averages that precede the update, such as a delayed one.
            while self._callbacks:
                self._callbacks.pop(0)(None)
            update()
            self.parameters.gather_update()

    def _skip_update(self) -> None:
        if self.feedback:
            self.feedback.skip_update(self.optimizer)

    def _is_replaced(self) -> bool:
        return self._state.writes.is_replaced_everywhere()

    def _averaged_steps(self) -> int:
        """Return how many of the steps so far an average has followed."""
        if self.feedback and self.feedback.unaveraged_steps:
            return max(0, self.step_count - self.feedback.unaveraged_steps)
        return self.algorithm.averaged_steps(self.step_count, self._state.value)

    def _name_method(self) -> None:
        self.names_method = False
        text = "algorithm dpsgd, since a graph was set or a state of dpsgd was loaded"
        if self.feedback:
            text = describe_method(self.algorithm, self.optimizer, self.feedback)
            mixers = self._mixers
            if mixers and mixers.default and not mixers.chooses_compression and self._world.spans_nodes:
                # Horovod's examples pass `Compression.none`.
                text += "; leaving out the argument compression is faster between nodes"
        elif self.is_fallback:
            text = describe_fallback(self.optimizer)
        elif self.takes_own_mean:
            is_rounded = bool(self._mean.bits)
            text = describe_mean(self.user_optimizer, self._mean.compression, is_rounded, self._world.spans_nodes)
        if self._world.rank == 0:
            logger.info(text)

    def register_for_join(self) -> None:
        """Let this rank take the others' steps after it has joined. Call this once all ranks have their runner."""
        if self._needs_meeting:
            self._number = register_steps(self, self._joining_ranks)

    @property
    def awaits_first_step(self) -> bool:
        """Whether the ranks have yet to agree on their step count."""
        return self._needs_meeting

    def step_without_gradients(self) -> None:
        """Take a step for the sake of other ranks, whose replicas are averaged with this one."""
        # Gradients that are left over from an incomplete accumulation stay as they would without this step.
        parameters = parameters_of(self.optimizer)
        gradients = [parameter.grad for parameter in parameters]
        if self.exchanges_gradients:
            # They may be views of the flat gradients, which the step overwrites.
            gradients = [None if gradient is None else gradient.clone() for gradient in gradients]
        self._mean.replicas.idle_steps += 1
        with self.backward_passes.set_aside():
            self.user_optimizer.zero_grad()
            self.user_optimizer.step()
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient

    @property
    def skipped_steps(self) -> int:
        """The number of gradients that no step has followed. Other ranks may have taken these steps."""
        # A step that begins in the forward pass is announced even if all ranks then skip it.
        if self._overlap and self.algorithm.capabilities.overlaps_backward:
            return 0
        return self.backward_passes.skipped + self.backward_passes.is_skipping

    @skipped_steps.setter
    def skipped_steps(self, count: int) -> None:
        self.backward_passes.skipped = count
        self.backward_passes.is_unused = False

    # Gradients

    def _prepare_gradients(self, scaler: ScalerState) -> bool:
        """Exchange the gradients, unless that has been done. Return False if an overflow forbids the update."""
        if self.shares_gradients:
            if self.backward_passes.stage is not Stage.FINAL:
                self._exchange_gradients(scaler.overflow)
            return not self._gradients.shared_overflow.decide(self.user_optimizer, scaler)
        if scaler.overflow and self.exchanges_gradients:
            # Exchanged infinities would eventually reach all ranks.
            self._gradients.discard()
        self._exchange_gradients()
        return self.exchanges_gradients or not scaler.overflow

    def _look_at_gradients(self) -> None:
        """Do what comes before the gradients of this rank are averaged or used."""
        if self.warns_of_nan:
            self._finite_check.begin(self.exchanges_gradients, self._state.value)

    def _exchange_gradients(self, overflow: bool = False) -> None:
        self._look_at_gradients()
        if self.exchanges_gradients:
            self._gradients.run(self.transform_gradient, self.shares_gradients, overflow)

    def transform_gradient(self, g: Buffers) -> None:
        with self.flat:
            super().transform_gradient(g)

    @torch.no_grad()
    def agree_on_gradients(self) -> bool:
        """Give all ranks the same gradients for the update. Return False if an overflow or a death forbids it."""
        self.awaits_gradients = False
        if self._mean.agreement is None:
            return True
        if self.backward_passes.stage is Stage.OWN:
            self._look_at_gradients()
        result = self._guard(partial(self._mean.prepare_update, self.user_optimizer, self.step_count))
        self.backward_passes.reset(Stage.FINAL)
        updates, self.step_count = result or (False, self.step_count)
        return updates

    def discard_gradients(self) -> None:
        """Note that the script resets the gradients."""
        self.backward_passes.discard()
        self._mean.discard()

    @property
    def has_gradients_to_average(self) -> bool:
        """Whether the gradients are this rank's own, and those of a step with the mean that is still to come."""
        passes = self.backward_passes
        if not self.takes_own_mean or self.is_shut_down or self.flat.is_superseded or passes.stage is not Stage.OWN:
            return False
        is_alive = self.parameters.optimizer_reference() is not None
        return is_alive and (passes.have_begun or not passes.has_seen_step)

    def synchronize(self, scale: float | None = None) -> None:
        """Average the gradients now, if ranks step with their mean. `scale` is their loss scale, if that is known.

        What other algorithms do with gradients enters their state or depends on parameters. It is left to the step,
        when gradients are unscaled and clipped, and certain to be used.
        """
        self._world.check_in_use()
        if self.backward_passes.stage is not Stage.FINAL and (not self.shares_gradients or self._average_now(scale)):
            self.backward_passes.reset(Stage.SYNCHRONIZED)

    @torch.no_grad()
    def _average_now(self, scale: float | None) -> bool:
        """Return False if the gradients have to be unscaled before they can be averaged."""
        self.begin_step()
        if self._mean.agreement:
            self._look_at_gradients()
            return self._guard(partial(self._mean.agreement.synchronize, scale)) is not False
        self._exchange_gradients()
        # All ranks have the same gradient now, and so skip the same steps.
        self.backward_passes.is_unused = False
        return True

    def synchronize_once(self) -> None:
        """Average gradients for a framework that clips them, unless the script has; the step does not do so again."""
        if self.backward_passes.stage is not Stage.SYNCHRONIZED:
            self.synchronize()
        self.backward_passes.stage = Stage.FINAL

    # Changes between steps

    def _flatten(self, tensors: list[Tensor]) -> None:
        """Move parameters into flat buffers, and these to where the mixer averages them at the least cost."""
        self._mean.disconnect()
        self.parameters.flatten(tensors)
        with self.resources.collect():
            if self._mixers:
                self._mixers.transport.follow(self.buffers)
            self._bind()
        if self._rank_feedback:
            self._rank_feedback.follow(self.parameters)
        self._gradients.reset()
        self._mean.replicas.restart()
        watched = tensors if self._world.size > 1 else []
        self.backward_passes.watch(watched)
        self._finite_check = FiniteCheck(self._world.rank, watched)

    def _bind(self) -> None:
        """Let the mixer know the parameters, unless the algorithm mixes a copy of them."""
        can = self.algorithm.capabilities
        if not self._binds:
            self.mixer.traffic.time_on(self.buffers)
        elif not can.mixes_copy:
            self.pending.bind(self.flat)
            # Only an average at the end of a step can run on into the next forward pass.
            may_defer = can.overlaps_forward or self.takes_own_mean  # `set_graph` may turn to gossip.
            self.pending.guard = ParameterGuard(self.flat) if self._overlap and may_defer else None

    def _flatten_again(self) -> None:
        """Continue with other parameters. The algorithm's state is reset, unless it can be carried over."""
        with torch.no_grad(), self.parameters.updating_converted():
            self.cancel_pending()
            if self._rank_feedback and self._rank_feedback.averages.has_rounded:
                self._rank_feedback.averages.reset()
                # A frozen parameter would keep what rounding has left of the replicas' differences.
                with self.parameters.following_average(), self.flat as x:
                    self.mixer.allreduce_mean(x)
        self._state.before_new_buffers(self.algorithm)
        old = self.flat
        self._flatten(self.parameters.find_trained())
        old.move_out()
        self._state.after_new_buffers(self.algorithm, old.buffers)

    def declare_replaced(self, tensors: Sequence[Tensor]) -> None:
        """Let the parameters among these tensors count as replaced, whatever their values."""
        slots = self.flat.slots_of(tensors)
        self._state.writes.declare(slots)
        if slots and self._rank_feedback:
            self._rank_feedback.averages.accept_replaced()

    def set_schedule(self, schedule: Schedule) -> None:
        """Follow another schedule from the next step on, on all ranks alike."""
        if self.may_delay:
            self.pending.cancel()
        if self._rank_feedback:
            self._rank_feedback.averages.reset()
        old = self.mixer.schedule
        self.mixer.set_schedule(schedule)
        self.follow_default()
        if self.algorithm.requirements.static and self.step_count and fingerprint(old) != fingerprint(schedule):
            # The state holds products with the old W.
            self._state.writes.has_replaced = True

    def follow_default(self) -> None:
        """If the user has named no method, use the one that the graph, a loaded state or the optimizer needs."""
        method = self._mixers.default_method(self.optimizer) if self._mixers else None
        if method and method.name != self.requested_algorithm.name:
            self._switch_default(method)

    def _switch_default(self, method: Algorithm) -> None:
        if self.takes_own_mean and not method.centralized:
            self.check_gossip(method)
        if method.centralized != self.takes_own_mean:
            self.pending.cancel()
            self.parameters.set_averaged(self._world.size > 1 and not method.centralized)
            self._mean.replicas.restart(states_differ=self.step_count > 0)
        self._switch_algorithm(method, self._rank_feedback if method.chooses_groups else None)
        self.names_method = self._world.size > 1
        if self._world.rank == 0:
            warn_of_short_steps(method, self.optimizer, self._world.size)

    # Overlap

    @torch.no_grad()
    def start(self) -> None:
        """Start the averages that the step begins with, unless parameters have changed their optimizer or kind."""
        can = self.algorithm.capabilities
        if not (self._overlap and can.overlaps_backward) or self.flat.is_superseded:
            return
        # A forward pass must not wait for other ranks, as the first step does.
        if self._needs_meeting or not self.parameters.is_flat():
            return
        self.begin_step()
        if not self.pending.has_started_early:
            state = self._state.value
            with self.flat as x:
                self._follow_writes(x)
                self.pending.start_early(self.algorithm.first_averages(state.newest if can.mixes_copy else x, state))

    def finish(self) -> None:
        """Wait for the average that the last step has deferred."""
        self.pending.finish_deferred()

    def wait_for(self, parameters: Iterable[Tensor]) -> None:
        """Wait for the average that the last step has deferred, as far as these parameters need it."""
        self.pending.wait_for(parameters)

    def stop_overlapping(self) -> None:
        """Average within each step from now on, because the hooks of the model are not called."""
        self.finish()
        if self._overlap and self._world.rank == 0:
            warn_of_blocking(
                "the model is inside a graph of torch.compile(fullgraph=True). Remove fullgraph, or use it for "
                "submodules only"
            )
        self._overlap = False
        self.pending.guard = None

    def cancel_pending(self) -> None:
        """Complete what past steps have started, and discard what was started for the next one."""
        self.finish()
        if self.feedback:
            self.feedback.averages.suspend()
        with self.parameters.following_average():
            self.pending.cancel()

    # Checkpoints

    def state_dict(self, is_of_mean: bool = False) -> dict[str, Any]:
        """Return what has to be saved besides the parameters and the optimizer's state.

        Args:
            is_of_mean: whether the parameters that are saved with it are the mean of all replicas.
        """
        self.finish()
        self.pending.wait_all()
        state = super().state_dict() | self._state.state_dict(self.algorithm)
        if is_of_mean and "writes" in state:
            state["writes"] = {**state["writes"], "is_of_mean": True}
        if self._mixers and self._mixers.automatic:
            if default := self._mixers.default_method(self.optimizer):
                # A state that was loaded since the last step has decided this.
                state["method"] = default.name
            state |= self._mixers.automatic.state_dict()
        if self._rank_feedback:
            state["feedback"] = self._rank_feedback.state_dict()
            if is_of_mean:
                state["feedback"]["source"] = None
        return state | self.parameters.state_dict() | self._mean.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken. A rank may call this alone."""
        if self.feedback and (self.feedback.is_delayed or self.feedback.second_moments.delayed):
            # The other ranks would not repeat this average. It is discarded once all of them have loaded a state.
            self.finish()
        elif self.waits_for_neighbors:
            self.cancel_pending()
        self.backward_passes.reset(Stage.OWN)
        self.skipped_steps = 0
        self.load_algorithm_state(state)
        if self._mixers and self._mixers.automatic:
            self._mixers.automatic.load_state_dict(state)
            default = self._mixers.default_method(self.optimizer)
            if default and default.centralized != self.takes_own_mean:
                # The script may call `synchronize` before the next step, which has to know whether to average.
                self._switch_default(default)
        if self._rank_feedback:
            self._rank_feedback.load_state_dict(state.get("feedback", {}))
        self.parameters.load_state_dict(state)

    def load_algorithm_state(self, state: Mapping[str, Any]) -> None:
        """Load only the counters and the algorithm's state."""
        super().load_state_dict(state)
        forget_undone_steps(self._number, self.step_count)
        self._state.load_state_dict(self.algorithm, state)
        self._mean.load_state_dict(state)

    def continue_from_mean(self) -> None:
        """Continue with the mean of all replicas and the state of one of them."""
        self._state.continue_from_mean(self.algorithm)

    # Properties

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The optimizer whose parameters are averaged."""
        return self.parameters.optimizer

    @property
    def user_optimizer(self) -> torch.optim.Optimizer:
        """The optimizer that the script holds. With a sharded model, `optimizer` is a view of it."""
        return self.parameters.optimizer

    @property
    def flat(self) -> FlatParameters:
        """The trained parameters in flat buffers."""
        return self.parameters.flat

    @property
    def kept_weights(self) -> KeptWeights:
        """The weights that the optimizer keeps in its state. They are replaced when gossip begins or ends."""
        return self.parameters.kept_weights

    @property
    def buffers(self) -> Buffers:
        return self.parameters.flat.buffers

    def learning_rates(self) -> LearningRates:
        return self.parameters.learning_rates()

    def state_tensors(self) -> StateTensors:
        return self.parameters.state_tensors()

    @property
    def algorithm_mixer(self) -> Mixer:
        return self.pending if self._has_background or (self.feedback and self.feedback.bits) else self.mixer

    @property
    def transport(self) -> str:
        """The library that carries the averages of a decentralized algorithm: "mpi", "nccl" or "gloo"."""
        return self._mixers.transport.name if self._mixers else "mpi"

    @property
    def transport_details(self) -> str:
        """A description of the transport, with the reason if it is not the fastest one."""
        return self._mixers.transport.text if self._mixers else "mpi"

    @property
    def is_shut_down(self) -> bool:
        """Whether the ranks have been freed, so that the optimizer has to be wrapped again."""
        return self._world.is_freed

    @property
    def needs_gradient_first(self) -> bool:
        """Whether the gradients must exist before the optimizer's own step is called."""
        # A single replica takes plain steps, but its user is held to the same rules.
        can = self.requested_algorithm.capabilities
        return can.uses_gradient or can.overlaps_backward

    @property
    def exchanges_gradients(self) -> bool:
        """Whether the gradients are replaced before the optimizer's own step."""
        return self.algorithm.capabilities.uses_gradient

    @property
    def shares_gradients(self) -> bool:
        """Whether several ranks step with the same gradient."""
        return self.algorithm.centralized

    @property
    def _joining_ranks(self) -> World:
        """The ranks that have to step with this one after they have called `join`."""
        return self._world

    @property
    def _guard(self) -> Guard:
        """Runs a function that needs other ranks. Subclasses handle the deaths of ranks there."""
        return lambda call: call()
