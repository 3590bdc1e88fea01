"""One `step` of a distributed optimizer: flat parameters, gradient half, local update, average, and overlap."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from operator import attrgetter, itemgetter
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms import Algorithm, algorithm as build_algorithm
from hvd_gossip.algorithms.adaptive_groups import AdaptiveGroups
from hvd_gossip.algorithms.base import LearningRates
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.feedback.gain import describe_method, warn_of_short_steps
from hvd_gossip.algorithms.optimizer_state import StateTensors, state_tensors
from hvd_gossip.algorithms.runner import Runner, build_controller, needs_feedback_loop, unpack_state
from hvd_gossip.comm.collectives.joined_steps import announce_step, register_steps
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.runtime.world import Resources
from hvd_gossip.comm.transport.background_means import Guard
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.graphs.schedules import fingerprint
from hvd_gossip.mixing.base import Buffers, finish_later
from hvd_gossip.mixing.flat_buffers import FlatGradients, FlatParameters
from hvd_gossip.mixing.layout import check_tensors
from hvd_gossip.torch.backward_passes import BackwardPasses, Stage
from hvd_gossip.torch.mixer_builder import MixerBuilder
from hvd_gossip.torch.non_finite import FiniteCheck, ScalerState, SharedOverflow, unscale
from hvd_gossip.torch.overlap import DeferredAverage
from hvd_gossip.torch.rank_feedback import RankFeedback
from hvd_gossip.torch.write_follower import WriteFollower
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["OptimizerRunner"]


def after_backward(reference: weakref.ref[OptimizerRunner]) -> None:
    """Show the gradients of a backward pass to the feedback loop of a runner, unless its optimizer is gone."""
    runner = reference()
    if runner and runner.feedback and (optimizer := runner._optimizer_reference()):
        runner.feedback.after_backward(optimizer)


class OptimizerRunner(Runner):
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
        flat: the trained parameters in flat buffers.
        backward_passes: counts those since the last step, where there are other ranks.
        before_step: given the optimizer when a step begins, once ranks that have joined know of the step.
        warns_of_nan: whether a rank whose gradient is not finite says so.
        names_method: whether rank 0 prints the start-up line in the next step.
        rejoin_step: the first step in which all ranks average again after one has died; 0 once they do.

    Raises:
        ValueError: on every rank, when the parameters differ between ranks in shape, dtype or order.
    """

    mixer: RankMixer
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
        super().__init__(algorithm, mixer)
        # A single replica takes plain steps, but its user is held to the same rules.
        self.capabilities = algorithm.capabilities
        # Without a cycle, an optimizer that is dropped gives its memory back at once.
        self._optimizer_reference, world = weakref.ref(optimizer), resources.world
        self.resources, self._world, self.names, self._scale = resources, world, names, scale
        self._overlap, self._mixers = overlap, mixers
        self.before_step: Callable[[Any], None] = lambda optimizer: None
        self._deferred: DeferredAverage | None = None
        self._writes = WriteFollower(self.algorithm, resources)
        self._has_foreign_state = self._may_not_fit = False
        weakref.finalize(self, mixer.unbind).atexit = False
        self._flat_gradients: FlatGradients | None = None
        self._flat_state: FlatParameters | None = None
        # Ranks that average gradients need no model of one that has no data, and others do not wait for it.
        waits = world.size > 1 and self.waits_for_neighbors and not self.algorithm.centralized
        self._number = register_steps(self, world) if waits else None
        self.backward_passes, self.warns_of_nan = BackwardPasses(passes), True
        self._shared_overflow = SharedOverflow()
        self._flatten()
        self._rank_feedback = self.feedback = self._build_feedback()
        self.names_method = self.feedback is not None
        if self.feedback:
            self.backward_passes.after_pass = partial(after_backward, weakref.ref(self))

    def _build_feedback(self) -> RankFeedback | None:
        if self._world.size == 1 or not needs_feedback_loop(self.algorithm):
            return None
        with self.resources.collect():
            return RankFeedback(self._world, self._guard, self.algorithm, build_controller(self.algorithm, self.mixer))

    @property
    def _guard(self) -> Guard:
        """Makes a call that needs other ranks."""
        return lambda call: call()

    def step(self, update: Callable[[], None]) -> None:
        """Take one whole step, `x <- W (x + u(x, g))` for D-PSGD; `update` is the optimizer's own, and adds u."""
        scaler = unscale(self._optimizer)
        if scaler.present and self.feedback:
            self.feedback.unscale_norm(self._optimizer)
        with torch.no_grad():
            self.begin_step()
            if self.feedback and self.feedback.agree() and self.feedback.controller:
                # The loaded state has a round and a level of its own.
                super().begin_step()
            if self.names_method:
                self._name_method()
            has_gradient = self._synchronize_gradients(scaler)
            self._update_and_mix(update if has_gradient else self._skip_update)
            if self.warns_of_nan:
                self._finite_check.finish(self.step_count)

    def _name_method(self) -> None:
        self.names_method = False
        text = "algorithm dpsgd, since a graph was set or a state of dpsgd was loaded"
        if self.feedback:
            text = describe_method(self.algorithm, self._optimizer, 'algorithm="dpsgd"')
        if self._world.rank == 0:
            sys.stderr.write(f"hvd_gossip: {text}\n")

    def _skip_update(self) -> None:
        if self.feedback:
            self.feedback.skip_update(self._optimizer)

    def begin_step(self) -> None:
        """Prepare the step; parameters may have been replaced, added, frozen or freed, on all ranks alike."""
        self._world.check_in_use()
        if self._number is not None:
            announce_step(self._number, self.step_count + 1)
        self.before_step(self._optimizer)
        self.finish()
        # `module.to(device)`, unfreezing layers, or `add_param_group` between two steps.
        if not self.flat.has_room_for(self._trained()):
            self._flatten_again()
        if self._mixers and self._mixers.automatic and self._mixers.automatic.is_open:
            self._mixers.settle(self.step_count, self.set_schedule)
        super().begin_step()

    def _synchronize_gradients(self, scaler: ScalerState) -> bool:
        """Do the gradient half of the step, unless it is done; return False if an overflow forbids the update."""
        if self.shares_gradients:
            if self.backward_passes.stage is not Stage.FINAL:
                self._exchange_gradients(scaler.overflow)
            return not self._shared_overflow.decide(self._optimizer, scaler)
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
        buffers, shared = self._flat_gradients.gather(), self.shares_gradients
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

        def update_parameters() -> None:
            # Closures and optimizers may replace `.data` too.
            self.flat.scatter()
            update()
            self.flat.gather()

        with self.flat as x:
            self._writes.before_step(self.buffers, self._state, self.mixer)
            defers = not self.algorithm.keeps_parameters(self._state)
            self.finish_step(update_parameters, self._deferred if defers else None)
            self._writes.after_step(x, self._state)
        if self.feedback and self._deferred:
            self._deferred.when_done(self.feedback.correct_momentum)
        elif self.feedback:
            self.feedback.correct_momentum()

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
    def _optimizer(self) -> torch.optim.Optimizer:
        optimizer = self._optimizer_reference()
        assert optimizer is not None
        return optimizer

    @property
    def buffers(self) -> Buffers:
        return self.flat.buffers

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

    def _trained(self) -> list[Tensor]:
        """Return the parameters that are trained now, each once; frozen ones are neither moved nor averaged."""
        parameters = chain.from_iterable(map(itemgetter("params"), self._optimizer.param_groups))
        trained = list(filter(attrgetter("requires_grad"), parameters))
        return list(dict(zip(map(id, trained), trained, strict=True)).values())

    def _flatten(self) -> None:
        """Move the parameters into flat buffers, and these to where the mixer averages them at the least cost."""
        parameters = self._trained()
        self._world.run_collectively(lambda: check_tensors(parameters))
        name = "a parameter added later"
        # A rank that lacks a parameter would average other values than its neighbors, and nobody would notice.
        described = [(self.names.get(id(p), name), tuple(p.shape), str(p.dtype)) for p in parameters]
        self._world.check_same("the list of trained parameters (name, shape, dtype)", described)
        self.flat = self._mixed = FlatParameters(parameters, keeps_aliases=True)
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
        can, mixer = self.algorithm.capabilities, self.mixer
        if not can.mixes_copy:
            mixer.bind(self.flat)
            # Only an average at the end of a step can run on into the next forward pass.
            self._deferred = DeferredAverage(mixer, self.flat) if self._overlap and can.overlaps_forward else None

    def _make_state(self) -> None:
        if self._has_foreign_state:
            warn_user(
                f"got the state of another rank, with which algorithm {self.algorithm.name!r} may drift: let each rank "
                "load its own, or call hvd.broadcast_optimizer_state(optimizer) after loading"
            )
        with self.flat:
            if self._may_not_fit and not self._fits_saved_state(self.buffers):
                self.reset_state()
            self._may_not_fit = False
            super()._make_state()
            self._writes.start(self.flat, self._state)
        if self.algorithm.capabilities.mixes_copy:
            self._mixed = FlatParameters(self._state.newest)
            with self.resources.collect():
                self.mixer.bind(self._mixed)
            self._state = self._state._replace(newest=self._mixed.buffers)

    def _flatten_again(self) -> None:
        """Go on with other parameters; the algorithm's state is made anew, unless one was loaded for these."""
        self.cancel_pending()
        old = self.flat
        self._flatten()
        old.move_out()
        is_resized = list(map(len, old.buffers)) != list(map(len, self.buffers))
        if self._has_state or (is_resized and self._packed_state is not None and self._fits_saved_state(old.buffers)):
            self.reset_state()

    def _fits_saved_state(self, x: Buffers) -> bool:
        """Return whether the state that waits to be restored is one for such parameters."""
        try:
            unpack_state(self.algorithm.init(x), self._packed_state)
        except ValueError:
            return False
        left = self._writes.saved["left"] if self._writes.saved else ()
        return not left or list(map(len, left)) == list(map(len, x))

    def _is_replaced(self) -> bool:
        return self._writes.vote()

    def _keep_result(self, values: Buffers) -> Buffers:
        return self._writes.keep_result(values)

    def declare_replaced(self, tensors: Sequence[Tensor]) -> None:
        """Let the parameters among these tensors count as replaced, whatever their values."""
        self._writes.detector.declare(self.flat.slots_of(tensors))

    def set_schedule(self, schedule: Schedule) -> None:
        """Follow another schedule from the next step on, on all ranks alike."""
        old = self.mixer.schedule
        self.mixer.set_schedule(schedule)
        if self._mixers and self._mixers.is_default:
            self._use_default(isinstance(schedule, GroupCycle))
        if self.algorithm.requirements.static and self.step_count and fingerprint(old) != fingerprint(schedule):
            # The state holds products with the old W.
            self._writes.has_replaced = True

    def _use_default(self, is_adaptive: bool) -> None:
        """Go on with the default algorithm, or with D-PSGD in its place."""
        if is_adaptive == isinstance(self.requested_algorithm, AdaptiveGroups):
            return
        method = build_algorithm(AUTO if is_adaptive else DPSGD.name)
        self._switch_algorithm(method, self._rank_feedback if is_adaptive else None)
        self.names_method = self._world.size > 1
        if self._world.rank == 0:
            warn_of_short_steps(method, self._optimizer, self._world.size)

    def reset_state(self, packed: Any = None) -> None:
        super().reset_state(packed)
        self._writes.reset()
        self._has_foreign_state = self._may_not_fit = False

    def step_without_gradients(self) -> None:
        """Take a step for the sake of other ranks, whose replicas are averaged with this one."""
        self._optimizer.zero_grad()
        self._optimizer.step()

    @torch.no_grad()
    def start(self) -> None:
        """Start the averages that the step begins with, unless parameters have changed their optimizer or kind."""
        if not self.algorithm.capabilities.overlaps_backward or self.flat.is_superseded:
            return
        if self.flat.has_room_for(self._trained()):
            self.begin_step()
            if not self.mixer.is_pending:
                with self.flat:
                    self._writes.before_step(self.buffers, self._state, self.mixer)
                    self.mixer.start_averages(self.algorithm.first_averages(self._mixed.buffers, self._state))

    def finish(self) -> None:
        """Finish the average that the last step has left running."""
        if self._deferred:
            self._deferred.finish()

    def wait_for(self, parameters: Iterable[Tensor]) -> None:
        """Wait for the average that the last step has left running, as far as these parameters need it."""
        if self._deferred:
            self._deferred.wait_for(parameters)

    def cancel_pending(self) -> None:
        """Finish what the last step left, and discard what was started for the next: the parameters will change."""
        self.finish()
        self.mixer.cancel()

    def learning_rates(self) -> LearningRates:
        rates = {id(p): float(group["lr"]) for group in self._optimizer.param_groups for p in group["params"]}
        return self.flat.spread([rates[id(p)] for p in self.flat.parameters])

    def state_tensors(self) -> StateTensors:
        """Return the optimizer's state, moved into flat buffers whenever the optimizer has made it anew."""
        state = state_tensors(self._optimizer, self.flat.parameters)
        if self._flat_state is None or not self._flat_state.is_intact(state.buffers):
            self._flat_state = FlatParameters(state.buffers)
        return state._replace(buffers=self._flat_state.buffers)

    def state_dict(self) -> dict[str, Any]:
        """Return what has to be saved besides the parameters and the optimizer's state."""
        self.finish()
        finish_later(self.mixer)
        state = super().state_dict()
        if self._mixers and self._mixers.is_default and self._mixers.automatic:
            # A state that was loaded since the last step has decided this.
            state["method"] = AdaptiveGroups.name if self._mixers.automatic.name == AUTO else DPSGD.name
        if self._mixers and self._mixers.automatic:
            state |= self._mixers.automatic.state_dict()
        if self._rank_feedback:
            state["feedback"] = self._rank_feedback.state_dict()
        if writes := self._writes.state_dict():
            state["writes"] = writes
        if state["algorithm"] and (self.algorithm.requirements.doubly_stochastic or self.exchanges_gradients):
            # Such methods rely on a sum over the states of all ranks.
            state["rank"] = self._world.rank
        if state["algorithm"] and (self._may_not_fit or not self.flat.has_room_for(self._trained())):
            # The next step starts the state anew, unless the script takes its change back.
            state["parameters_changed"] = True
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken; a rank may call it alone."""
        if self.waits_for_neighbors:
            self.cancel_pending()
        self.backward_passes.reset(Stage.OWN)
        super().load_state_dict(state)
        if self._mixers and self._mixers.automatic:
            self._mixers.automatic.load_state_dict(state)
        if self._rank_feedback:
            self._rank_feedback.load_state_dict(state.get("feedback", {}))
        self._writes.saved = state.get("writes")
        self._may_not_fit = state.get("parameters_changed", False)
        self._has_foreign_state = state.get("rank", self._world.rank) != self._world.rank
