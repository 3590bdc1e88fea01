"""A step of an algorithm with a mixer. The engine delegates to objects that have one job each.

- `ParameterBuffers` keeps the parameters in flat buffers.
- `GradientExchange` averages or transforms the gradients.
- `Baseline` averages them during the backward pass instead, if the algorithm is plain allreduce.
- `RankState` holds the state of the algorithm, and lets it follow what the script writes or loads.
- `PendingWork` owns the averages that run in the background.
- `StepEpochs` chooses the epoch whose graph all ranks use.
- `CommonClipping` lets all ranks clip by the factor of their mean gradient.
- `MissingGradients` fills in zeros for parameters that only other ranks have used.
- `RankFeedback` measures the replicas, and applies the gain.
- `WriteCheck` reports a parameter that only some ranks have overwritten.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms.allreduce import Allreduce
from hvd_gossip.algorithms.base import AfterAverage, LearningRates, LocalOptimizer, uses_graph
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.feedback.loop import Block
from hvd_gossip.algorithms.kept_weights import KeptWeights, has_custom_step
from hvd_gossip.algorithms.method_choice import Method
from hvd_gossip.algorithms.optimizer_state import StateTensors
from hvd_gossip.algorithms.registry import GOSSIP_ON_GRAPH
from hvd_gossip.algorithms.runner import Runner
from hvd_gossip.comm.mixers.allreduce import AllreduceMixer
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.headers import LateHeaders
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.schedules import fingerprint
from hvd_gossip.mean_gradients.baseline import Baseline, create_baseline
from hvd_gossip.mean_gradients.reducer import Receiver
from hvd_gossip.mean_gradients.votes import Call
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.layout import Layout
from hvd_gossip.torch.engine.backward_passes import Stage
from hvd_gossip.torch.engine.base import Closure, Engine, Owner, Update
from hvd_gossip.torch.engine.gradient_probe import Clip
from hvd_gossip.torch.engine.mixing.buffers import ParameterBuffers
from hvd_gossip.torch.engine.mixing.clipping import CommonClipping, own_factor
from hvd_gossip.torch.engine.mixing.epochs import StepEpochs
from hvd_gossip.torch.engine.mixing.feedback import RankFeedback, step_between
from hvd_gossip.torch.engine.mixing.gradients import GradientExchange
from hvd_gossip.torch.engine.mixing.missing_gradients import MissingGradients
from hvd_gossip.torch.engine.mixing.overlap import ParameterGuard, warn_of_blocking
from hvd_gossip.torch.engine.mixing.pending_work import PendingWork
from hvd_gossip.torch.engine.mixing.state import RankState
from hvd_gossip.torch.engine.mixing.write_check import WriteCheck
from hvd_gossip.torch.engine.non_finite import ScalerState, unscale
from hvd_gossip.utils.profiling import profile_range
from hvd_gossip.utils.torch_internals import call_after_backward, step_hooks

__all__ = ["MixingEngine"]


def after_average(callbacks: list[AfterAverage], kept_weights: KeptWeights, arrived: Collection[int] | None) -> None:
    """Let the optimizer's state follow the average of the parameters with these ids, or of all that are left."""
    for callback in callbacks:
        callback(arrived)
    if kept_weights.names:
        kept_weights.follow(arrived)


class MixingEngine(Runner, Engine):
    """Runs an algorithm on flat buffers. Its base class `Runner` has the part of a step that the simulator shares."""

    mixer: RankMixer
    gain_loop: RankFeedback | None
    _state: RankState

    def __init__(self, runner: Owner) -> None:
        Engine.__init__(self, runner)
        with self._resources.collect():
            Runner.__init__(self, self._mixers.algorithm, self._mixers.build())
        self.observers = runner.observers
        self._buffers = ParameterBuffers(self._parameters)
        self._gradients = GradientExchange(self._buffers, runner.scale)
        self._baseline: Baseline | None = None
        self.pending = PendingWork(self.mixer, self.algorithm.name, self._world)
        weakref.finalize(self, self.pending.release).atexit = False
        self._state = RankState(self._buffers, self.pending, self._resources)
        self._epochs = StepEpochs(runner)
        self._callbacks: list[AfterAverage] = []
        # These keep their communicators while the method does not need them.
        self._rank_feedback: RankFeedback | None = None
        self._clipping: CommonClipping | None = None
        self._missing: MissingGradients | None = None
        self._write_check: WriteCheck | None = None
        self._shares_clipping = False
        self._fills_gradients = False
        self._has_final_gradient = False
        self._is_open = False

    def _new_feedback(self) -> RankFeedback:
        return RankFeedback(self._world, self._guard, self.algorithm.asynchronous)

    def _connect_clipping(self) -> None:
        with self._resources.collect():
            self._clipping = CommonClipping(self._clipping_ranks, self._guard, self._runner)

    def _connect_missing(self) -> None:
        with self._resources.collect():
            self._missing = MissingGradients(LateHeaders(self._world, self._guard))

    def _connect_write_check(self) -> None:
        with self._resources.collect():
            self._write_check = WriteCheck(LateHeaders(self._world, self._guard), self.flat, self._parameters.names)

    @property
    def _clipping_ranks(self) -> World:
        return self._world

    def open(self, method: Method) -> None:
        has_feedback = method.has_feedback and self._world.size > 1
        self._shares_clipping = method.shares_clipping and self._world.size > 1
        if has_feedback and not self._rank_feedback:
            with self._resources.collect():
                self._rank_feedback = self._new_feedback()
            self._rank_feedback.trained_ids = self._parameters.ids
        if self._shares_clipping:
            self._runner.meetings.agree_on_count(self._world)
        if self._shares_clipping and not self._clipping:
            self._connect_clipping()
        # A feedback loop fills them in by itself.
        self._fills_gradients = method.fills_gradients and self._world.size > 1 and not has_feedback
        if self._fills_gradients and not self._missing:
            self._connect_missing()
        if not self._is_open:
            self._flatten()
            self._is_open = True
            if self._mixers.has_changed_graph:
                self.set_schedule(self._mixers.schedule())
        # A named algorithm averages whatever it finds, as in its paper.
        if method.spec != GOSSIP_ON_GRAPH or self._world.size == 1:
            self._write_check = None
        elif not self._write_check:
            self._connect_write_check()
        self._use_method(method, self._rank_feedback if has_feedback else None)

    def close(self) -> None:
        self.pending.cancel()
        self._is_open = False

    # The step

    def prepare_step(self, closure: Closure | None) -> tuple[Any, Closure | None]:
        is_centralized = self.requested_algorithm.centralized
        # A single rank is held to the same rules as several.
        steps_with_mean = is_centralized or self.shares_gradients
        if steps_with_mean:
            self._passes.warn_if_averaged_twice()
        loss = None
        needs_closure = self._runner.needs_closure
        delays_average = self.algorithm.delays_average
        if closure is not None and is_centralized and needs_closure:
            self._passes.stage = Stage.FINAL
            closure = partial(self._evaluate_together, closure)
        elif closure is not None and (self.needs_gradient_first or (delays_average and not needs_closure)):
            # The step then finds a delayed average complete.
            with torch.enable_grad():
                loss = closure()
            closure = None
        if steps_with_mean:
            self._passes.check_order()
        return loss, closure

    def _evaluate_together(self, closure: Closure) -> Any:
        """Evaluate a closure, and average its gradients and its loss."""
        self._passes.reset(Stage.OWN)
        loss = closure()
        is_own = self._passes.stage is not Stage.SYNCHRONIZED
        self._runner.synchronize_once()
        return self._average_loss(loss, self._runner.scale if is_own else 1)

    def begin_step(self) -> None:
        self.step_count = self._runner.step_count
        self.epoch = self._runner.epoch
        self.seed = self._runner.seed
        if uses_graph(self.requested_algorithm):
            number = self.algorithm.round_of(self.step_count)
            self.epoch = self._epochs.choose(self.mixer.schedule, number, self._guard, self.pending.has_started_early)
        super().begin_step()

    def step(self, update: Update, closure: Closure | None) -> Any:
        if clipping := self._common_clipping:
            # Ranks that are still clipping cannot take part in any other exchange of this step.
            clipping.finish_round(self._average_report)
        self.is_stepping = True
        try:
            return self._step(update, closure)
        finally:
            self.is_stepping = False
            self._has_final_gradient = False
            if self._missing:
                self._missing.remove()

    def _step(self, update: Update, closure: Closure | None) -> Any:
        runner = self._runner
        self.begin_step()
        scaler = unscale(runner.user_optimizer)
        if self.gain_loop:
            self.gain_loop.agree()
        self._parameters.trained.begin_step(self.optimizer)
        updates = self._prepare_gradients(scaler)
        kept_weights = self._parameters.kept_weights
        if kept_weights.names:
            kept_weights.begin(self.optimizer)
        result = None

        def update_buffers() -> None:
            nonlocal result
            with profile_range("update"):
                # Parameters that cannot live in the buffers get their values only now.
                self.flat.scatter()
                # These belong to averages that precede the update.
                while self._callbacks:
                    self._callbacks.pop(0)(None)
                if updates:
                    result = self._update(update, closure)
                else:
                    self._skip_update()
                if not is_plain:
                    self._buffers.gather_update()

        self._callbacks = []
        with self.flat as x:
            is_plain = closure is None and self._keeps_tensors
            self._correction.is_immediate = is_plain and self.pending.guard is None
            if self.gain_loop:
                self.gain_loop.is_plain = is_plain
            self._follow_writes(x)
            if check := self._write_check:
                check.begin_step(runner.is_idle)
            self.finish_step(update_buffers)
            if check and self.pending.is_deferred:
                self._callbacks.append(check.note_average)
            elif check:
                check.note_average()
            runner.step_count = self.step_count
            self._epochs.end_step()
            self._state.writes.end_step(self.algorithm, x, self._state.value)
            self.pending.end_step()
        self.pending.when_averaged(partial(after_average, self._callbacks, kept_weights))
        averaged_steps = self.algorithm.averaged_steps(self.step_count, self._state.value)
        self._parameters.trained.end_step(self.step_count, averaged_steps)
        if check:
            check.end_step()
        return result

    @property
    def _keeps_tensors(self) -> bool:
        """Whether a step is known to leave the gathered parameters and the optimizer's state at their addresses."""
        optimizer = self._runner.user_optimizer
        runs_script = has_custom_step(optimizer) or step_hooks(optimizer) or getattr(optimizer, "patched_step", None)
        return type(self.algorithm) is DPSGD and not runs_script and not self.flat.has_outside

    def _update(self, update: Update, closure: Closure | None) -> Any:
        """Return the result of the wrapped optimizer's step."""
        if self._parameters.kept_weights.is_needed:
            update = partial(self._parameters.kept_weights.update, self._runner.user_optimizer, update)
        if not (self.gain_loop or self._shares_clipping or self._fills_gradients):
            return update() if closure is None else update(closure)
        try:
            return step_between(self.optimizer, update, closure, self._before_update, self._after_update)
        except BaseException:
            if self.gain_loop:
                self.gain_loop.after_error()
            raise

    def _before_update(self, skips: bool = False) -> None:
        if clipping := self._common_clipping:
            self._has_final_gradient = True
            clipping.before_update(self._average_report, skips)
        if self._missing and self._fills_gradients:
            self._missing.fill(self._parameters.tensors, skips)
        if self.gain_loop:
            if self.gain_loop.is_measured and (factor := own_factor(self._runner.gradient_probe)) is not None:
                self.gain_loop.note_clipping(self.optimizer, factor)
            self.gain_loop.before_update(self.optimizer, skips=skips)

    def _after_update(self) -> None:
        if self.gain_loop:
            self.gain_loop.after_update(self.optimizer)

    def _skip_update(self) -> None:
        """Take part in the exchanges of a step in which this rank's gradients have overflowed."""
        self._before_update(skips=True)
        self._after_update()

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
            feedback=self.gain_loop,
            blocks=lambda: [Block(self.optimizer)],
            when_averaged=self._callbacks.append,
        )

    def _add_shards(self, values: Tensor) -> None:
        self._runner.gradient_probe.add_shards(values)

    def _is_replaced(self) -> bool:
        return bool(self._guard(self._state.writes.is_replaced_everywhere))

    # Gradients

    def note_pass(self) -> None:
        if self._passes.is_local:
            self.discard()

    def before_backward(self) -> Receiver | None:
        if self._baseline and not self._world.is_freed:
            return self._baseline.begin_pass(self._passes.outside_no_sync)
        return None

    def discard(self) -> None:
        if self._baseline:
            self._baseline.discard()

    def after_backward(self) -> None:
        clipping = self._common_clipping
        if clipping and clipping.checks_edits and not self._passes.are_incomplete:
            # FSDP and DistributedDataParallel write gradients in callbacks that they have queued after this one.
            call_after_backward(clipping.watch_gradients)

    def clip(self, clip: Clip | None) -> None:
        if clipping := self._common_clipping:
            clipping.clip(clip, self._average_report)

    @property
    def _common_clipping(self) -> CommonClipping | None:
        """The object that clips by common factors, if the method does so and the update has not begun."""
        return self._clipping if self._shares_clipping and not self._has_final_gradient else None

    def _average_report(self, report: Tensor) -> None:
        if not self.is_stepping and self.can_start_early():
            # Other ranks have started this average in their forward pass, and it comes first.
            self.start_early()
        self.mixer.allreduce_mean([report])

    def synchronize(self, call: Call) -> None:
        self.begin_step()
        self._exchange_gradients()
        # All ranks have the same gradient now, and so skip the same steps.
        self._passes.is_unused = False

    def _prepare_gradients(self, scaler: ScalerState) -> bool:
        """Exchange the gradients, unless that has been done. Return False if an overflow forbids the update."""
        if self._has_common_gradient:
            if self._passes.stage is not Stage.FINAL:
                self._exchange_gradients(scaler.overflow)
            return not self._gradients.shared_overflow.decide(self._runner.user_optimizer, scaler)
        if scaler.overflow and self.exchanges_gradients:
            # Exchanged infinities would eventually reach all ranks.
            self._gradients.discard()
        self._exchange_gradients()
        return self.exchanges_gradients or not scaler.overflow

    def _exchange_gradients(self, overflow: bool = False) -> None:
        self._runner.inspect_gradients(self.exchanges_gradients, self._state.value)
        if self._baseline:
            extremes, overflow = self._baseline.average(overflow, self._runner.may_edit_gradients)
            self._gradients.shared_overflow.after_average(extremes, overflow)
        elif self.exchanges_gradients:
            self._gradients.run(self.transform_gradient, self._has_common_gradient, overflow)

    def transform_gradient(self, g: Buffers) -> None:
        with self.flat:
            super().transform_gradient(g)

    # Changes between steps

    def rebind(self) -> None:
        """Follow changed parameters. The algorithm's state is reset, unless it can be carried over."""
        if self._buffers.is_flat():
            return
        with torch.no_grad(), self._buffers.updating_converted():
            self.cancel_pending()
        self._state.before_new_buffers(self.algorithm)
        old = self.flat
        self._runner.select_parameters()
        self._flatten()
        old.move_out()
        self._state.after_new_buffers(self.algorithm, old.buffers)

    def _flatten(self) -> None:
        """Move the parameters into flat buffers, and these to where the mixer averages them at the least cost."""
        if self._baseline:
            self._baseline.close()
            self._baseline = None
        self._buffers.flatten()
        with self._resources.collect():
            self._mixers.transport.follow(self.buffers)
            self._bind()
            self._baseline = self._create_baseline()
        if self._clipping:
            self._clipping.follow_parameters()
        if self._write_check:
            self._write_check.follow(self.flat)
        self._gradients.reset()

    def _create_baseline(self) -> Baseline | None:
        # A subclass may transform the gradients, and the mixer of a job that survives failures has to see each call.
        if type(self.algorithm) is not Allreduce or not isinstance(self.mixer, AllreduceMixer):
            return None
        parameters = self._parameters.tensors
        return create_baseline(self._world, parameters, self.mixer, self._mixers.transport, self._runner.scale)

    def _bind(self) -> None:
        """Let the mixer know the parameters, unless the algorithm mixes a copy of them."""
        can = self.algorithm.capabilities
        if not self.algorithm.mixes_copy:
            self.pending.bind(self.flat)
            # Only an average at the end of a step can run on into the next forward pass.
            self.pending.guard = ParameterGuard(self.flat) if self._mixers.overlaps and can.overlaps_forward else None

    def recover(self) -> None:
        mixer = self._mixers.build()
        # An average that was under way is dropped, on all ranks alike.
        self.pending.use(mixer)
        self._state.writes.disconnect()
        self._epochs.disconnect()
        self.replace_mixer(mixer)
        self._runner.select_parameters()
        self._flatten()
        if self._rank_feedback:
            with self._resources.collect():
                self._rank_feedback.recover(self._guard)
        if self._clipping:
            self._connect_clipping()
        if self._missing:
            self._connect_missing()
        if self._write_check:
            self._connect_write_check()

    def declare_replaced(self, tensors: Sequence[Tensor]) -> None:
        slots = self.flat.slots_of(tensors)
        self._state.writes.declare(slots)
        if slots and self._write_check:
            self._write_check.excuse()

    def set_schedule(self, schedule: Schedule) -> None:
        if self.algorithm.delays_average:
            self.pending.cancel()
        old = self.mixer.schedule
        self.mixer.set_schedule(schedule)
        self._epochs.restart()
        if self.algorithm.requirements.static and self._runner.step_count and fingerprint(old) != fingerprint(schedule):
            # The state holds products with the old W.
            self._state.writes.has_replaced = True

    # Overlap

    def can_start_early(self) -> bool:
        overlaps = self._mixers.overlaps and self.algorithm.capabilities.overlaps_backward
        return overlaps and not self.flat.is_superseded and self._buffers.is_flat()

    @property
    def has_started_step(self) -> bool:
        return self.pending.has_started_step

    def start_early(self) -> None:
        self.begin_step()
        if self.pending.has_started_early:
            return
        state = self._state.value
        with self.flat as x:
            self._follow_writes(x)
            values = state.newest if self.algorithm.mixes_copy else x
            self.pending.start_early(self.algorithm.first_averages(values, state))

    def wait_for(self, parameters: Iterable[Tensor]) -> None:
        self.pending.wait_for(parameters)

    def finish(self) -> None:
        self.pending.finish_deferred()

    def stop_overlapping(self) -> None:
        self.finish()
        if self._mixers.overlaps and self._world.rank == 0:
            warn_of_blocking(
                "the model is inside a graph of torch.compile(fullgraph=True). Remove fullgraph, or use it for "
                "submodules only"
            )
        super().stop_overlapping()
        self.pending.guard = None

    def wait_for_averages(self) -> None:
        self.finish()
        with self._parameters.following_average():
            self.pending.wait_all()

    def cancel_pending(self) -> None:
        self.finish()
        if self.pending.has_started_early:
            self._epochs.restart()
        with self._parameters.following_average():
            self.pending.cancel()

    # Checkpoints

    def compare_loaded(self) -> int:
        return self._state.compare_loaded(self.algorithm, self._runner.step_count)

    def state_dict(self) -> dict[str, Any]:
        self.finish()
        self.pending.wait_all()
        state = {"algorithm": self._state.pack(), **self._state.state_dict(self.algorithm)}
        if self.gain_loop:
            state["feedback"] = self.gain_loop.state_dict()
        return state | self._buffers.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self.gain_loop and self.gain_loop.second_moments.delayed:
            # The other ranks would not repeat this average. It is discarded once all of them have loaded a state.
            self.finish()
        elif self.waits_for_neighbors:
            self.cancel_pending()
        self.load_algorithm_state(state)
        self.load_feedback(state)
        self._buffers.load_state_dict(state)

    def load_feedback(self, state: Mapping[str, Any]) -> None:
        if self.gain_loop:
            self.gain_loop.load_state_dict(state.get("feedback", {}))

    def load_algorithm_state(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._state.load_state_dict(self.algorithm, state)

    def continue_from_mean(self) -> None:
        self._state.continue_from_mean(self.algorithm)

    # Properties

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The optimizer whose parameters are averaged."""
        return self._parameters.optimizer

    @property
    def flat(self) -> FlatParameters:
        """The trained parameters in flat buffers."""
        return self._buffers.flat

    @property
    def buffers(self) -> Buffers:
        return self._buffers.flat.buffers

    @property
    def _layout(self) -> Layout:
        return self.flat.layout

    @property
    def _replicas(self) -> int:
        ranks = self._world
        return ranks.recovery.numbers[ranks.rank] if ranks.recovery else ranks.rank

    def learning_rates(self) -> LearningRates:
        return self._buffers.learning_rates()

    def state_tensors(self) -> StateTensors:
        return self._buffers.state_tensors()

    @property
    def algorithm_mixer(self) -> Mixer:
        return self.pending if self._mixers.has_background else self.mixer

    @property
    def _mixer_of_squares(self) -> Mixer:
        # Their mean may run in the background even if the average of the parameters does not.
        return self.pending

    @property
    def needs_all_ranks(self) -> bool:
        # Horovod sends zeros for ranks without data.
        return super().needs_all_ranks and not (isinstance(self.mixer, AllreduceMixer) and self.mixer.uses_horovod)

    @property
    def needs_gradient_first(self) -> bool:
        """Whether the gradients must exist before the optimizer's own step is called."""
        # A single replica takes plain steps, but its user is held to the same rules.
        return self.requested_algorithm.needs_gradient or self.requested_algorithm.capabilities.overlaps_backward

    @property
    def exchanges_gradients(self) -> bool:
        """Whether the gradients are replaced before the optimizer's own step."""
        return self.algorithm.needs_gradient or self.shares_gradients

    @property
    def _has_common_gradient(self) -> bool:
        return self.algorithm.centralized or self.shares_gradients
