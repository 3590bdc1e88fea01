"""What all methods of a distributed optimizer have in common. The rest of a step is the work of an `Engine`."""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property, partial
from operator import attrgetter
from typing import Any, ClassVar

import torch

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.gossip import has_equal_replicas
from hvd_gossip.algorithms.graph_progress import GraphProgress
from hvd_gossip.algorithms.method_choice import Method, Request
from hvd_gossip.balance.monitor import Obstacle, StepMonitor
from hvd_gossip.comm.collectives.joined_steps import (
    announce_step,
    forget_undone_steps,
    register_steps,
    serve_until_all_join,
)
from hvd_gossip.comm.collectives.process_set import coordinator_of, global_process_set
from hvd_gossip.comm.runtime.world import Resources, World
from hvd_gossip.comm.transport.blocking_calls import watch_blocking_calls
from hvd_gossip.comm.transport.maxima import WorldMaxima
from hvd_gossip.mean_gradients.reducer import Receiver
from hvd_gossip.mean_gradients.votes import Call, Occasion
from hvd_gossip.migrations.states import upgrade_counters
from hvd_gossip.torch.engine.backward_passes import BackwardPasses, Stage
from hvd_gossip.torch.engine.base import Closure, Engine, Update
from hvd_gossip.torch.engine.gradient_probe import Clip, GradientProbe
from hvd_gossip.torch.engine.loaded_state import mark_as_mean
from hvd_gossip.torch.engine.meetings import EarlyStarts, Meetings
from hvd_gossip.torch.engine.methods import Methods
from hvd_gossip.torch.engine.mixer_builder import MixerBuilder
from hvd_gossip.torch.engine.non_finite import FiniteCheck
from hvd_gossip.torch.engine.pairing import check_unnamed
from hvd_gossip.torch.engine.parameters import OptimizerParameters
from hvd_gossip.torch.engine.replica_copy import LoadedReplica
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.utils.autocast import without_autocast
from hvd_gossip.utils.timer import Blocked, timer

__all__ = ["OptimizerRunner"]

_uses = itertools.count()


class OptimizerRunner:
    """Owns the parameters, counters and backward passes of an optimizer. Scripts know it as `optimizer.gossip`.

    A step has three stages. `begin_step` follows what the ranks have loaded or changed, the engine exchanges and
    updates, and the monitors look at the result.

    Args:
        optimizer: the optimizer whose parameters are trained. Its own update is passed to `step`.
        request: decides on the method.
        mixers: knows the graph.
        resources: owns the communicators of the engines.
        names: the parameters' names by id.
        scale: the factor of exchanged gradients, which is n for a sum and otherwise 1.
        passes: the number of backward passes before a step.

    Attributes:
        methods: chooses the method and its engine.
        meetings: counts the means that are taken before a step.
        monitor: compares the times of the ranks' steps.
        graph_progress: checks that an adaptive graph can advance.
        epoch: the epoch that this rank has set. The engine's `epoch` is that of the graph in use.
        is_idle: whether this rank takes the current step only for the sake of others.
        idle_steps: the number of steps that this rank has taken only for the sake of others, as in `join`.
        rejoin_step: the first step in which all ranks average again after one has died, and 0 once they do.
        last_uses: orders its last two steps among those of all optimizers. Its creation counts as one.
        observers: are called in each step, between the local update and the average that follows.
        before_step: is called with the optimizer when a step begins, once ranks that have joined know of the step.
        needs_closure: whether the optimizer cannot step without a closure.
        warns_of_nan: whether a rank warns if its gradient is not finite.
        may_edit_gradients: whether allreduce has to check that gradients have not changed since the backward pass.
        reports_payoff: whether the ranks measure what 4 bits gain. It is the same on all of them.
        awaits_first_step: whether the ranks have yet to agree on their step count.
        seed: the seed of a custom algorithm's random numbers. None leaves the global generators to the script.

    Raises:
        ValueError: on every rank, when the parameters differ between ranks in shape, dtype or order.
    """

    engine_subclasses: ClassVar[Mapping[type[Engine], type[Engine]]] = {}
    obstacle_to_balancing: ClassVar[Obstacle | None] = None
    needs_closure = False
    warns_of_nan = True
    may_edit_gradients = True
    reports_payoff = True
    is_idle = False
    seed: int | None = None

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        request: Request,
        mixers: MixerBuilder,
        resources: Resources,
        names: Mapping[int, str],
        scale: int = 1,
        passes: int = 1,
    ) -> None:
        self.mixers = mixers
        self.resources = resources
        self.scale = scale
        self.step_count = self.epoch = self.idle_steps = self.rejoin_step = 0
        self.last_uses = (-1, next(_uses))
        self.observers: list[Callable[[], None]] = []
        self.before_step: Callable[[Any], None] = lambda optimizer: None
        self._world = resources.world
        self.graph_progress = GraphProgress(mixers.graph, warns=self._world.rank == 0 and self._world.size > 1)
        self._number: int | None = None
        self._has_begun_step = False
        self._is_ending_pass = False
        self._replica = LoadedReplica()
        self.parameters = OptimizerParameters(optimizer, names, self._world)
        self.backward_passes = BackwardPasses(passes, self)
        self.meetings = Meetings(self)
        self._early_starts = EarlyStarts(self)
        self.methods = Methods(weakref.proxy(self), request, self.engine_subclasses)
        self.select_parameters()
        self.methods.open()
        self.awaits_first_step = self.engine.needs_all_ranks
        watch_blocking_calls(self.joining_ranks)
        self.monitor = StepMonitor(self.obstacle_to_balancing or self.methods.obstacle_to_balancing)
        self._connect_monitor()

    def _connect_monitor(self) -> None:
        with self.resources.collect():
            self.monitor.connect(WorldMaxima(self.joining_ranks))

    # The step

    def step(self, update: Update, closure: Closure | None = None) -> Any:
        """Take one step, and return the result of the closure. `update` is the step of the wrapped optimizer."""
        timer.follow_thread()
        self.backward_passes.complete_short_group()
        with self.backward_passes.step():
            if self.methods.awaits_engine:
                self.begin_step()
            loss, closure = self.engine.prepare_step(closure)
            with Blocked():
                result = self._take_step(partial(timer.compute, update), closure)
                first = next(iter(self.parameters.tensors), None)
                waits_for_all = has_equal_replicas(self.algorithm)
                self.monitor.end_step(first, not self.is_idle, waits_for_all, self.method.shares_clipping)
        return loss if closure is None else result

    def _take_step(self, update: Update, closure: Closure | None) -> Any:
        with torch.no_grad():
            self.begin_step()
            self.methods.print_name()
            result = self.engine.step(update, closure)
            self._has_begun_step = False
            self.last_uses = (self.last_uses[1], next(_uses))
            self.gradient_probe.end_step()
            if self.warns_of_nan:
                self._finite_check.finish(self.step_count)
        return result

    def begin_step(self, is_early: bool = False) -> None:
        """Follow what all ranks have loaded, or done to their parameters. A step may call this several times."""
        self._world.check_in_use()
        self.backward_passes.check_cuda_graphs(self.mixers.overlaps)
        self.backward_passes.remember_captured_gradients()
        if is_early:
            self._early_starts.announce(self.step_count + 1)
        else:
            announce_step(self._number, self.step_count + 1)
        self._has_begun_step = True
        for newer in self.backward_passes.newer_listeners():
            newer.make_way()
        self._follow_script()

    def _follow_script(self) -> None:
        """Prepare an exchange of the next step, on all ranks together."""
        self.before_step(self.user_optimizer)
        self.engine.finish()
        self.methods.begin_step()
        self._replica.remove_gains(self.algorithm, self.optimizer)
        if self.awaits_first_step:
            self._compare_ranks()
        self.engine.rebind()

    def _compare_ranks(self) -> None:
        """Before the first step, compare the ranks' parameters and what they have loaded."""
        if not self.algorithm.asynchronous:
            # The script may have broadcast the parameters since it wrapped the optimizer.
            check_unnamed(self._world, self.parameters.tensors, self.parameters.names)
        self.step_count = self.engine.compare_loaded()
        if self.algorithm.centralized:
            self._replica.merge(self._world, self.optimizer, self.parameters.tensors)
        self.awaits_first_step = False
        warnings = self.backward_passes.warnings
        warnings.look_for_data_parallel(self.parameters.tensors, self._world.size, warns=self._world.rank == 0)

    @torch.no_grad()
    def start(self) -> None:
        """Begin the next step in a forward pass, which must not wait for other ranks as the first step does."""
        if not self.awaits_first_step and self.engine.can_start_early():
            self.begin_step(is_early=True)
            self.engine.start_early()

    def cancel_pending(self) -> None:
        """Complete what past steps have started, and discard what was started for the next one."""
        self.engine.cancel_pending()

    def select_parameters(self) -> None:
        """Find the trained parameters, on all ranks together, and watch their gradients."""
        self.parameters.select()
        watched = self.parameters.tensors if self._world.size > 1 else []
        self.backward_passes.watch(watched)
        self._finite_check = FiniteCheck(self._world.rank, watched)

    # Gradients

    def note_pass(self) -> None:
        """Note that a backward pass begins."""
        if self._is_ending_pass:
            raise RuntimeError(
                "A backward pass has added to the gradients while another thread's pass was averaging them. Run passes "
                "in several threads inside `with optimizer.no_sync():`."
            )
        self.engine.note_pass()

    def before_backward(self) -> Receiver | None:
        """Return the function that takes the gradients of a pass outside `no_sync`, if the engine needs them."""
        return self.engine.before_backward()

    def after_backward(self) -> None:
        """Note that a backward pass has ended."""
        if self.parameters.optimizer_reference() is None:
            return
        if self.step_count == 0:
            # The script may have set `normalizes_gradients` since it wrapped the optimizer.
            self.methods.choose()
        # Clipping between two passes belongs to a part of the gradient.
        self.gradient_probe.forget_clipping()
        if self.methods.running == self.method:
            self.engine.after_backward()
        if self.backward_passes.ends_with_mean and not self.backward_passes.are_incomplete and not self.is_shut_down:
            self.meetings.meet_after_backward()

    def end_last_pass(self) -> None:
        """Take the mean with which the last declared pass ends."""
        self._is_ending_pass = True
        try:
            self.take_mean(Call("backward", Occasion.PASS))
        finally:
            self._is_ending_pass = False
        if self.backward_passes.ends_with_mean:
            self.backward_passes.stage = Stage.AVERAGED

    def take_mean(self, call: Call) -> None:
        """Average gradients that are still local, for a method whose last backward pass ends with the mean."""
        self._world.check_in_use()
        if self.engine.has_mean():
            return
        if (loop := self.engine.plain_loop) and loop.defers_mean:
            loop.note_own_gradients()
            loop.watch()
            return
        self.backward_passes.check_cuda_graphs(self.mixers.overlaps)
        self.backward_passes.remember_captured_gradients()
        for newer in self.backward_passes.newer_listeners():
            newer.take_back_sum()
        self._meet(call)

    def _meet(self, call: Call) -> None:
        with torch.no_grad(), without_autocast(), Blocked():
            self.meetings.announce()
            self._follow_script()
            # Another rank may have loaded the state of another method.
            if self.backward_passes.ends_with_mean:
                self.engine.synchronize(call)

    def take_back_sum(self) -> None:
        """Leave the sum over the ranks to an older optimizer of the same parameters."""
        self.engine.take_back_sum()

    def make_way(self) -> None:
        """Leave the gradients and the parameters to such an optimizer, which begins its step."""
        self.engine.take_back_sum()
        self.engine.make_way()

    def inspect_gradients(self, are_exchanged: bool, state: Any = None) -> None:
        """Do what comes before this rank's gradients are used, or are exchanged and enter an algorithm's state."""
        if self.warns_of_nan:
            self._finite_check.begin(are_exchanged, state)

    def synchronize(self) -> None:
        """Average the gradients now, if ranks step with their mean.

        Other algorithms leave gradients to the step, when they are unscaled and clipped, and certain to be used.
        """
        self._world.check_in_use()
        passes = self.backward_passes
        if passes.ends_with_mean:
            self.take_mean(Call())
        elif self.shares_gradients and passes.stage is not Stage.FINAL:
            self._synchronize_in_step()
        passes.note_synchronized()

    def _synchronize_in_step(self) -> None:
        with torch.no_grad(), Blocked():
            self.begin_step()
            self.engine.synchronize(Call())

    def synchronize_once(self) -> None:
        """Average gradients for a framework that clips them, unless the script has; the step does not do so again."""
        if self.backward_passes.stage is not Stage.SYNCHRONIZED:
            self.synchronize()
        self.backward_passes.stage = Stage.FINAL

    def clip_together(self, clip: Clip) -> None:
        """Let a call that is about to clip this rank's own gradients apply the factor of the mean gradient."""
        if clip is self.gradient_probe.first_clip and not self.engine.is_stepping:
            self.take_mean(Call("clip_grad_norm_"))
        with torch.no_grad(), Blocked():
            self.engine.clip(clip)

    def discard_gradients(self) -> None:
        """Note that the script resets the gradients."""
        self.backward_passes.discard()
        self.gradient_probe.forget_clipping()
        self.engine.discard()

    # Ranks without data

    def register_for_join(self) -> None:
        """Let this rank take the others' steps after it has joined. Call this once all ranks have their runner."""
        if self.awaits_first_step:
            self._number = register_steps(self, self.joining_ranks)
            self.meetings.register_for_join(self.joining_ranks)
            self._early_starts.register_for_join(self.joining_ranks)

    def finish_steps_of_others(self) -> None:
        """Before `set_graph`, take the steps that ranks with more data have yet to take on the old graph."""
        self._world.check_in_use()
        # In the middle of a step, all ranks are in that step.
        if self._number is not None and not self._has_begun_step:
            serve_until_all_join(coordinator_of(global_process_set))
            # A rank that has called `join` instead has been released too, and must not go on unnoticed.
            self.joining_ranks.barrier("call optimizer.set_graph", kind="set_graph")

    def step_without_gradients(self) -> None:
        """Take a step for the sake of other ranks. What is left of an incomplete accumulation stays as it is."""
        self.idle_steps += 1
        with self._idling(is_step=True):
            self.user_optimizer.step()

    def attend_start(self) -> None:
        """Start the averages that other ranks have started in their forward pass."""
        with self._idling(is_step=False):
            self.start()

    def end_join(self) -> None:
        """Discard a step that some rank has started and none has taken. All ranks have started it by now."""
        if self._number is not None and self.has_started_step:
            self.cancel_pending()
            self._has_begun_step = False

    def attend_meeting(self) -> None:
        """Take part in a mean, or in a call that clips, for which other ranks meet before their step."""
        with self._idling(is_step=False):
            self._meet(Call("hvd.join", Occasion.IDLE))
            self.engine.clip(None)

    @contextmanager
    def _idling(self, is_step: bool) -> Iterator[None]:
        """Set this rank's own gradients aside. A mean that all ranks hold shares the fate of their gradients."""
        parameters = parameters_of(self.user_optimizer)
        # The replays of a CUDA graph write no other tensors than these.
        is_mean = self.engine.hide_mean() and not self.backward_passes.is_captured
        gradients = [None if is_mean else parameter.grad for parameter in parameters]
        self.is_idle = True
        try:
            with self.backward_passes.set_aside():
                for parameter in parameters:
                    parameter.grad = None
                self.user_optimizer.zero_grad()
                self.engine.show_hidden_mean()
                yield
        finally:
            self.is_idle = False
        if is_step or any(gradient is not None for gradient in gradients):
            for parameter, gradient in zip(parameters, gradients, strict=True):
                parameter.grad = gradient

    @property
    def skipped_steps(self) -> int:
        """The number of gradients that no step has followed. Other ranks may have taken these steps."""
        # The others do not wait for a step whose average has started in the forward pass.
        if self.mixers.overlaps and self.algorithm.capabilities.overlaps_backward:
            return 0
        return self.backward_passes.skipped + self.backward_passes.is_skipping

    @skipped_steps.setter
    def skipped_steps(self, count: int) -> None:
        self.backward_passes.skipped = count
        self.backward_passes.is_unused = False

    # Checkpoints

    def state_dict(self, is_of_mean: bool = False) -> dict[str, Any]:
        """Return what is saved besides the optimizer's state and the parameters, which may be the replicas' mean."""
        state = self.methods.state_dict(self._replica.gains) | {"step_count": self.step_count, "epoch": self.epoch}
        if self.idle_steps:
            state["idle_steps"] = self.idle_steps
        state |= self.mixers.state_dict() | self.parameters.state_dict() | self.graph_progress.state_dict()
        return mark_as_mean(state) if is_of_mean else state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken. A rank may call this alone, so the engine changes only in a step."""
        self.engine.load_state_dict(state)
        self._load_counters(state)
        self.backward_passes.reset(Stage.OWN)
        self.skipped_steps = 0
        # A scheduler is behind by these steps, and a rollback may leave it as it is.
        self.idle_steps = max(self.idle_steps, int(state.get("idle_steps", 0)))
        self.methods.follow_state(state)
        self._replica = LoadedReplica.of(upgrade_counters(state), self.algorithm)
        self.parameters.load_state_dict(state)
        self.graph_progress.load_state_dict(state)

    def load_algorithm_state(self, state: Mapping[str, Any]) -> None:
        """Load only the counters and the algorithm's state."""
        self.engine.load_algorithm_state(state)
        # The root of a broadcast stands for all ranks.
        self._replica.is_own = False
        self._load_counters(state)

    def _load_counters(self, state: Mapping[str, Any]) -> None:
        self.methods.loaded = upgrade_counters(state)
        self.step_count = int(self.methods.loaded.get("step_count", 0))
        self.epoch = int(self.methods.loaded.get("epoch", 0))
        forget_undone_steps(self._number, self.step_count)

    # Properties

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The optimizer whose parameters are trained."""
        return self.parameters.optimizer

    @property
    def user_optimizer(self) -> torch.optim.Optimizer:
        """The optimizer that the script holds. With a sharded model, `optimizer` is a view of it."""
        return self.parameters.optimizer

    @cached_property
    def gradient_probe(self) -> GradientProbe:
        """Watches the backward passes, of which the first may come before the method's engine exists."""
        return GradientProbe(self.parameters, self.backward_passes)

    @property
    def method(self) -> Method:
        """The method of the next step."""
        return self.methods.chosen

    @property
    def requested_algorithm(self) -> Algorithm:
        """Its algorithm."""
        return self.methods.chosen.algorithm

    @property
    def algorithm(self) -> Algorithm:
        """The same, except that a single replica takes plain steps."""
        return self.methods.algorithm

    @property
    def engine(self) -> Engine:
        """Takes the steps. After loading, it may belong to another method until the next step begins."""
        return self.methods.engine

    traffic = property(attrgetter("methods.traffic"), doc="What this process has sent so far.")
    feedback = property(attrgetter("engine.feedback"), doc="The current `gain`, `excess_loss` and `is_delayed`.")
    has_started_step = property(attrgetter("engine.has_started_step"), doc="Whether a forward pass has begun a step.")
    mixer = property(attrgetter("engine.mixer"), doc="Carries the averages.")
    bits = property(attrgetter("engine.bits"), doc="The bits per value of a packed mean between nodes, or None.")
    kept_weights = property(attrgetter("parameters.kept_weights"), doc="The weights in the optimizer's state.")
    transport = property(attrgetter("mixers.transport.name"), doc='The library: "mpi", "nccl" or "gloo".')
    transport_details = property(attrgetter("mixers.transport.text"), doc="Its description, and why it was chosen.")

    @property
    def is_shut_down(self) -> bool:
        """Whether the ranks have been freed, so that the optimizer has to be wrapped again."""
        return self._world.is_freed

    @property
    def shares_gradients(self) -> bool:
        """Whether several ranks step with the same gradient."""
        return has_equal_replicas(self.algorithm) or self.engine.shares_gradients

    @property
    def joining_ranks(self) -> World:
        """The ranks that have to step with this one after they have called `join`."""
        return self._world
