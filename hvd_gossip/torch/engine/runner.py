"""One `step` of a distributed optimizer: flat parameters, gradient half, local update, average, and overlap."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms import Algorithm, algorithm as build_algorithm
from hvd_gossip.algorithms.adaptive_groups import AdaptiveGroups
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.feedback.controller import Controller
from hvd_gossip.algorithms.feedback.gain import describe_method, warn_of_short_steps
from hvd_gossip.algorithms.kept_weights import KeptWeights
from hvd_gossip.algorithms.runner import build_controller, needs_feedback_loop
from hvd_gossip.comm.collectives.joined_steps import announce_step, register_steps
from hvd_gossip.comm.mixers.allreduce import AllreduceMixer
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.runtime.world import Resources, World
from hvd_gossip.comm.transport.background_means import Guard
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.graphs.schedules import fingerprint
from hvd_gossip.mixing.base import Average, Buffers, Mixer
from hvd_gossip.mixing.flat_buffers import FlatGradients
from hvd_gossip.mixing.wide_parameters import WideParameters
from hvd_gossip.torch.engine.backward_passes import BackwardPasses, Stage
from hvd_gossip.torch.engine.feedback import RankFeedback
from hvd_gossip.torch.engine.flat_runner import FlatRunner
from hvd_gossip.torch.engine.mixer_builder import MixerBuilder
from hvd_gossip.torch.engine.non_finite import FiniteCheck, ScalerState, SharedOverflow, unscale
from hvd_gossip.torch.engine.overlap import ParameterGuard, warn_of_blocking
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.utils.logs import get_logger
from hvd_gossip.utils.profiling import profiled

__all__ = ["OptimizerRunner"]

logger = get_logger(__name__)


def after_backward(reference: weakref.ref[OptimizerRunner]) -> None:
    """Show the gradients of a backward pass to the feedback loop of a runner, unless its optimizer is gone."""
    runner = reference()
    if runner and runner.feedback and (optimizer := runner._optimizer_reference()):
        runner.feedback.after_backward(optimizer)


def after_average(feedback: RankFeedback | None, kept_weights: KeptWeights, arrived: Collection[int] | None) -> None:
    """Let the optimizer's state follow the average of the parameters with these ids, or of all that are left."""
    if feedback:
        feedback.correct_momentum(arrived)
    if kept_weights.names:
        kept_weights.follow(arrived)


class OptimizerRunner(FlatRunner):
    """Runs an algorithm over the flat parameters of a torch optimizer.

    Args:
        optimizer: whose parameters move; its own update is given to `step`.
        algorithm: what is run.
        mixer: averages the replicas.
        resources: of the mixer, in the world of the ranks.
        names: the parameters' names by id.
        scale: factor of exchanged gradients (n for a sum, else 1).
        overlap: whether `start` is called before gradients are computed, and `finish` before parameters are used.
        passes: the number of backward passes before a step.
        mixers: has built the mixer.

    Attributes:
        backward_passes: counts those since the last step, where there are other ranks.
        before_step: given the optimizer when a step begins, once ranks that have joined know of the step.
        warns_of_nan: whether a rank whose gradient is not finite says so.
        names_method: whether rank 0 prints the start-up line in the next step.
        rejoin_step: the first step in which all ranks average again after one has died; 0 once they do.

    Raises:
        ValueError: on every rank, when the parameters differ between ranks in shape, dtype or order.
    """

    feedback: RankFeedback | None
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
        super().__init__(optimizer, algorithm, mixer, resources, names)
        # A single replica takes plain steps, but its user is held to the same rules.
        self.capabilities = algorithm.capabilities
        self._scale = scale
        self._mixers = mixers
        self._has_background = mixers is not None and mixers.has_background
        self._overlap = overlap and self._has_background
        self.before_step: Callable[[Any], None] = lambda optimizer: None
        weakref.finalize(self, self.pending.release).atexit = False
        self._flat_gradients: FlatGradients | None = None
        self.backward_passes = BackwardPasses(passes)
        self.warns_of_nan = True
        self._shared_overflow = SharedOverflow()
        self._flatten(self._trained_parameters.initial(optimizer))
        self._needs_meeting = self._needs_all_ranks()
        self._number = register_steps(self, self._joining_ranks) if self._needs_meeting else None
        self._rank_feedback = self.feedback = self._build_feedback()
        self.names_method = self.feedback is not None
        if self.feedback:
            self.backward_passes.after_pass = partial(after_backward, weakref.ref(self))

    def _needs_all_ranks(self) -> bool:
        """Return whether ranks without data have to take the steps of the others; Horovod sends zeros for them."""
        if self.algorithm.centralized:
            return isinstance(self.mixer, AllreduceMixer) and not self.mixer.uses_horovod
        return self._world.size > 1 and self.waits_for_neighbors

    def _build_feedback(self) -> RankFeedback | None:
        if self._world.size == 1 or not needs_feedback_loop(self.algorithm):
            return None
        # On one node an average takes about as long as a copy, which is not worth a different result.
        prefers_delay = self._overlap and self._world.spans_nodes
        controller = build_controller(self.algorithm, self.mixer, prefers_delay)
        with self.resources.collect():
            feedback = self._new_feedback(controller)
        feedback.trained_ids = self.trained_ids
        return feedback

    def _new_feedback(self, controller: Controller | None) -> RankFeedback:
        return RankFeedback(self._world, self._guard, self.algorithm, controller)

    @property
    def user_optimizer(self) -> torch.optim.Optimizer:
        """The optimizer that the script holds; with a sharded model, `optimizer` is a view of it."""
        return self.optimizer

    @property
    def _joining_ranks(self) -> World:
        """The ranks that have to step with this one after they have called `join`."""
        return self._world

    @property
    def algorithm_mixer(self) -> Mixer:
        return self.pending if self._has_background else self.mixer

    @property
    def _guard(self) -> Guard:
        """Makes a call that needs other ranks."""
        return lambda call: call()

    def step(self, update: Callable[[], None]) -> None:
        """Take one whole step, `x <- W (x + u(x, g))` for D-PSGD; `update` is the optimizer's own, and adds u."""
        scaler = unscale(self.user_optimizer)
        if scaler.present and self.feedback:
            self.feedback.unscale_norm(self.user_optimizer)
        with torch.no_grad():
            self.begin_step()
            if self.feedback and self.feedback.agree() and self.feedback.controller:
                # The loaded state has a round and a level of its own.
                self.pending.cancel()
                super().begin_step()
            if self.names_method:
                self._name_method()
            self._trained_parameters.begin_step(self.optimizer)
            has_gradient = self._synchronize_gradients(scaler)
            self._update_and_mix(update if has_gradient else self._skip_update)
            self._trained_parameters.end_step(self.step_count, self._averaged_steps())
            if self.warns_of_nan:
                self._finite_check.finish(self.step_count)

    def _averaged_steps(self) -> int:
        """Return how many of the steps so far an average has followed."""
        if self.feedback and (controller := self.feedback.controller):
            return max(0, self.step_count - controller.unaveraged_steps)
        return self.algorithm.averaged_steps(self.step_count, self._state)

    def _start_delayed_average(self) -> None:
        # Every rank gets here, whereas a single rank may run a forward pass that no step follows.
        if self._has_background:
            self.pending.start_early([Average(self.buffers)])

    def _apply_delayed_average(self, mixer: Mixer) -> None:
        assert self.feedback
        self.feedback.before_delayed_average(self.optimizer)
        super()._apply_delayed_average(mixer)
        self.flat.scatter()
        self.feedback.correct_momentum()

    def _name_method(self) -> None:
        self.names_method = False
        text = "algorithm dpsgd, since a graph was set or a state of dpsgd was loaded"
        if self.feedback:
            text = describe_method(self.algorithm, self.optimizer, 'algorithm="dpsgd"', self.may_delay)
        if self._world.rank == 0:
            logger.info(text)

    def _skip_update(self) -> None:
        if self.feedback:
            self.feedback.skip_update(self.optimizer)

    def begin_step(self) -> None:
        """Prepare the step; parameters may have been replaced, added, frozen or freed, on all ranks alike."""
        self._world.check_in_use()
        if self._number is not None:
            announce_step(self._number, self.step_count + 1)
        self.before_step(self.user_optimizer)
        self.finish()
        if self._mixers and self._mixers.automatic and self._mixers.automatic.is_open:
            self._mixers.settle(self.step_count, self.set_schedule)
        if self._needs_meeting:
            self._compare_loaded_states()
            self._needs_meeting = False
        # `module.to(device)`, unfreezing layers, or `add_param_group` between two steps.
        if not self._is_flat():
            self._flatten_again()
        super().begin_step()

    def _synchronize_gradients(self, scaler: ScalerState) -> bool:
        """Do the gradient half of the step, unless it is done; return False if an overflow forbids the update."""
        if self.shares_gradients:
            if self.backward_passes.stage is not Stage.FINAL:
                self._exchange_gradients(scaler.overflow)
            return not self._shared_overflow.decide(self.user_optimizer, scaler)
        if scaler.overflow and self.exchanges_gradients:
            # Exchanged infinities would reach all ranks by and by: this rank has no gradient in this step.
            for parameter in self._trained():
                parameter.grad = None
        self._exchange_gradients()
        return self.exchanges_gradients or not scaler.overflow

    def _exchange_gradients(self, overflow: bool = False) -> None:
        """Let the algorithm replace the gradients, if it does so."""
        if self.warns_of_nan:
            self._finite_check.begin(self.exchanges_gradients, self._state)
        if not self.exchanges_gradients:
            return
        if self._flat_gradients is None:
            self._flat_gradients = self.flat.build_gradients()
        buffers = self._flat_gradients.gather()
        shared = self.shares_gradients
        self._shared_overflow.before_average(buffers, overflow)
        self.transform_gradient(buffers if shared else self._flat_gradients.values)
        if self._scale != 1:
            torch._foreach_mul_(buffers, self._scale)
        if shared:
            self._shared_overflow.after_average(buffers)
        self._flat_gradients.scatter(shared)

    def transform_gradient(self, g: Buffers) -> None:
        with self.flat:
            super().transform_gradient(g)

    def _update_and_mix(self, update: Callable[[], None]) -> None:
        """Do the second half of the step, with whatever has been written into the parameters."""
        if self.kept_weights.names:
            self.kept_weights.begin(self.optimizer)
        with self.flat as x:
            self.pending.before_step(x, self._state)
            self.finish_step(partial(self._update, update))
            self.pending.after_step(x, self._state)
        self.pending.when_averaged(partial(after_average, self.feedback, self.kept_weights))

    @profiled("update")
    def _update(self, update: Callable[[], None]) -> None:
        # Closures and optimizers may replace `.data` too.
        self.flat.scatter()
        update()
        if isinstance(self.flat, WideParameters):
            self.flat.gather_update()
        else:
            self.flat.gather()

    def synchronize(self) -> None:
        """Average gradients now, where ranks step with their mean.

        What other algorithms do with gradients enters their state or depends on parameters. It is left to the step,
        when gradients are unscaled and clipped, and certain to be used.
        """
        self._world.check_in_use()
        if self.backward_passes.stage is not Stage.FINAL:
            if self.shares_gradients:
                with torch.no_grad():
                    self.begin_step()
                    self._exchange_gradients()
            self.backward_passes.reset(Stage.SYNCHRONIZED)

    def synchronize_once(self) -> None:
        """Average gradients for a framework that clips them, unless the script has; the step does not do so again."""
        if self.backward_passes.stage is not Stage.SYNCHRONIZED:
            self.synchronize()
        self.backward_passes.stage = Stage.FINAL

    @property
    def transport(self) -> str:
        """What carries the averages of a decentralized algorithm: "mpi", "nccl" or "gloo"."""
        return self._mixers.transport.name if self._mixers else "mpi"

    @property
    def transport_details(self) -> str:
        """The same in words, with the reason where it is not the fastest."""
        return self._mixers.transport.text if self._mixers else "mpi"

    @property
    def is_shut_down(self) -> bool:
        """Whether the ranks have been freed, so that the optimizer has to be made distributed anew."""
        return self._world.is_freed

    @property
    def needs_gradient_first(self) -> bool:
        """Whether gradients must be there before the optimizer's own step is called."""
        return self.capabilities.uses_gradient or self.capabilities.overlaps_backward

    @property
    def exchanges_gradients(self) -> bool:
        """Whether something is done with gradients before the optimizer's own step."""
        return self.algorithm.capabilities.uses_gradient

    @property
    def shares_gradients(self) -> bool:
        """Whether several ranks step with one and the same gradient."""
        return self.algorithm.centralized

    def _flatten(self, parameters: list[Tensor]) -> None:
        """Move parameters into flat buffers, and these to where the mixer averages them at the least cost."""
        super()._flatten(parameters)
        with self.resources.collect():
            if self._mixers:
                self._mixers.transport.follow(self.flat.buffers)
            self._bind()
        self._flat_gradients = None
        watched = parameters if self._world.size > 1 else []
        self.backward_passes.watch(watched)
        self._finite_check = FiniteCheck(self._world.rank, watched)

    def _bind(self) -> None:
        """Let the mixer know the parameters, unless the algorithm mixes a copy of them."""
        can = self.algorithm.capabilities
        if not can.mixes_copy:
            self.pending.bind(self.flat)
            # Only an average at the end of a step can run on into the next forward pass.
            self.pending.guard = ParameterGuard(self.flat) if self._overlap and can.overlaps_forward else None

    def set_schedule(self, schedule: Schedule) -> None:
        """Follow another schedule from the next step on, on all ranks alike."""
        if self.may_delay:
            self.pending.cancel()
        old = self.mixer.schedule
        self.mixer.set_schedule(schedule)
        if self._mixers and self._mixers.is_default:
            self._use_default(isinstance(schedule, GroupCycle))
        if self.algorithm.requirements.static and self.step_count and fingerprint(old) != fingerprint(schedule):
            # The state holds products with the old W.
            self.pending.has_replaced = True

    def _use_default(self, is_adaptive: bool) -> None:
        """Go on with the default algorithm, or with D-PSGD in its place."""
        if is_adaptive == isinstance(self.requested_algorithm, AdaptiveGroups):
            return
        method = build_algorithm(AUTO if is_adaptive else DPSGD.name)
        self._switch_algorithm(method, self._rank_feedback if is_adaptive else None)
        self.names_method = self._world.size > 1
        if self._world.rank == 0:
            warn_of_short_steps(method, self.optimizer, self._world.size)

    def step_without_gradients(self) -> None:
        """Take a step for the sake of other ranks, whose replicas are averaged with this one."""
        # Gradients that are left over from an incomplete accumulation stay as they would without this step.
        parameters = parameters_of(self.optimizer)
        gradients = [parameter.grad for parameter in parameters]
        if self.exchanges_gradients:
            # They may be views of the flat gradients, which the step overwrites.
            gradients = [None if gradient is None else gradient.clone() for gradient in gradients]
        with self.backward_passes.set_aside():
            self.user_optimizer.zero_grad()
            self.user_optimizer.step()
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient

    @torch.no_grad()
    def start(self) -> None:
        """Start the averages that the step begins with, unless parameters have changed their optimizer or kind."""
        if not (self._overlap and self.algorithm.capabilities.overlaps_backward) or self.flat.is_superseded:
            return
        # A forward pass must not wait for other ranks, as the first step does.
        if self._is_flat() and not self._needs_meeting:
            self.begin_step()
            if not self.pending.has_started_early:
                with self.flat:
                    self.pending.before_step(self.buffers, self._state)
                    self.pending.start_early(self.algorithm.first_averages(self._mixed.buffers, self._state))

    def finish(self) -> None:
        """Wait for the average that the last step has deferred."""
        self.pending.finish_deferred()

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

    def wait_for(self, parameters: Iterable[Tensor]) -> None:
        """Wait for the average that the last step has deferred, as far as these parameters need it."""
        self.pending.wait_for(parameters)

    def cancel_pending(self) -> None:
        """Complete what past steps have started, and discard what was started for the next one."""
        self.finish()
        with self.following_average():
            self.pending.cancel()

    def state_dict(self, is_of_mean: bool = False) -> dict[str, Any]:
        """Return what has to be saved besides the parameters and the optimizer's state.

        Args:
            is_of_mean: whether the parameters that are saved with it are the mean of all replicas.
        """
        self.finish()
        state = self._algorithm_state()
        if is_of_mean and "writes" in state:
            state["writes"] = {**state["writes"], "is_of_mean": True}
        if self._mixers and self._mixers.is_default and self._mixers.automatic:
            # A state that was loaded since the last step has decided this.
            state["method"] = AdaptiveGroups.name if self._mixers.automatic.name == AUTO else DPSGD.name
        if self._mixers and self._mixers.automatic:
            state |= self._mixers.automatic.state_dict()
        if self._rank_feedback:
            state["feedback"] = self._rank_feedback.state_dict()
        if self._trained_parameters.unaveraged:
            state["unaveraged"] = dict(self._trained_parameters.unaveraged)
        if self.kept_weights.is_custom:
            state["kept_weights"] = self.kept_weights.state_dict()
        if isinstance(self.flat, WideParameters) and self._may_widen:
            state["copies"] = self._saved_copies or self.flat.saved_copies()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken; a rank may call it alone."""
        if self.feedback and self.feedback.is_delayed:
            # The other ranks would not repeat this average. It is discarded once all of them have loaded a state.
            self.finish()
        elif self.waits_for_neighbors:
            self.cancel_pending()
        self.backward_passes.reset(Stage.OWN)
        self.load_algorithm_state(state)
        if self._mixers and self._mixers.automatic:
            self._mixers.automatic.load_state_dict(state)
        if self._rank_feedback:
            self._rank_feedback.load_state_dict(state.get("feedback", {}))
        self._trained_parameters.unaveraged = dict(state.get("unaveraged", {}))
        if "kept_weights" in state and self.kept_weights.is_custom:
            self.kept_weights.load_state_dict(state["kept_weights"])
        self._saved_copies = state.get("copies", [])
        if state.get("algorithm") and "copies" not in state and isinstance(self.flat, WideParameters):
            # Earlier releases averaged 16-bit parameters as they are, and their states have that layout.
            self._may_widen = False
