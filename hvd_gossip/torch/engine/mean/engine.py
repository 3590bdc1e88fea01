"""A step with the mean gradient: closures, loss scaling and equal replicas around an `Agreement`."""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms.method_choice import Method, needs_exact_means
from hvd_gossip.algorithms.runner import ConstantFeedback
from hvd_gossip.comm.mixers.base import check_schedule
from hvd_gossip.comm.runtime import job
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.graphs import Schedule
from hvd_gossip.mean_gradients import payoff
from hvd_gossip.mean_gradients.agreement import Agreement
from hvd_gossip.mean_gradients.exchange import Compression, RankNetwork
from hvd_gossip.mean_gradients.reducer import Receiver
from hvd_gossip.mean_gradients.stamps import Stamps
from hvd_gossip.mean_gradients.votes import Call, Mistake, Occasion, Step, Tally
from hvd_gossip.mixing.flat_buffers import Claim
from hvd_gossip.torch.engine.backward_passes import NextPass, Stage
from hvd_gossip.torch.engine.base import Closure, Engine, Owner, Update
from hvd_gossip.torch.engine.gradient_warnings import (
    MISTAKES,
    SCALES_DIFFER,
    SHORT_GROUP,
    UNDECLARED,
    USED_AS_OWN,
    describe_uneven_clipping,
)
from hvd_gossip.torch.engine.loaded_state import Loaded, common_step_count
from hvd_gossip.torch.engine.mean.equal_replicas import EqualReplicas, options_of
from hvd_gossip.torch.engine.non_finite import (
    correct_scaler,
    gradients_of,
    has_overflow,
    has_scaler,
    loss_scale,
    unscale,
)
from hvd_gossip.utils.logs import get_logger
from hvd_gossip.utils.profiling import profile_range
from hvd_gossip.utils.torch_internals import has_several_gradient_hooks

__all__ = ["MeanEngine"]

logger = get_logger(__name__)


class MeanEngine(Engine):
    """Lets all ranks update with the same gradient. Only the optimizer writes the parameters.

    Attributes:
        agreement: averages the gradients. It is None with a single rank, and while the engine is closed.
    """

    _method: Method

    def __init__(self, runner: Owner) -> None:
        super().__init__(runner)
        self.mixer = self._mixers.build_for_mean()
        self.feedback = None
        self.agreement: Agreement | None = None
        self._replicas = EqualReplicas(self._world)
        self._next_pass = NextPass(self.take_back_sum)
        self._is_alone = self._world.size == 1
        self._compression: Compression = None
        self._loaded: Mapping[str, Any] | None = None
        self._awaits_closure = False
        self._stepped: Stamps | None = None
        self._has_told_of_passes = False
        self._noted_pass = 0

    def open(self, method: Method) -> None:
        self._method = method
        self._compression = method.compression
        # Earlier steps of another engine have left each optimizer with a state of its own.
        self._replicas.restart(states_differ=self.agreement is None and self._runner.step_count > 0)
        self._disconnect()
        self._connect()

    def close(self) -> None:
        self._disconnect()
        self._loaded = None

    def rebind(self) -> None:
        if self._parameters.have_changed():
            self._disconnect()
            self._runner.select_parameters()
            self._connect()

    def recover(self) -> None:
        if self.agreement:
            self.agreement.take_back()
        # Closing the old agreement would need the rank that has died.
        self.agreement = None
        self.mixer = self._mixers.build_for_mean()
        self._runner.select_parameters()
        self._connect()

    def _connect(self) -> None:
        tensors = self._parameters.tensors
        self._claim = Claim(tensors)
        self._by_size = sorted(self._parameters.wholes, key=Tensor.numel)
        self._stepped = None
        self._replicas.restart()
        self.mixer.traffic.time_on(tensors)
        with self._resources.collect():
            self._mixers.transport.follow([tensor.detach() for tensor in tensors])
            if self._is_alone:
                return
            network = RankNetwork(self._world, self._mixers.transport, self._compression, self.mixer.traffic)
            self._network = network
            parameters = dict(zip(self._parameters.positions, tensors, strict=True))
            self.agreement = Agreement(self._world, parameters, self._parameters.wholes, network, self._runner.scale)
        meetings = self._runner.meetings
        meetings.agree_on_count(self._world)
        self.agreement.count_meeting = meetings.count
        self.agreement.reducer.check_only_versions()
        self.agreement.reducer.rounds.waiting_in_pass = meetings.waiting_in_hook
        self.agreement.reducer.loaded = self._loaded
        self.agreement.reducer.adopt_loaded_buckets(self._world)
        self._loaded = None
        self.feedback = ConstantFeedback()

    def _disconnect(self) -> None:
        if self.agreement:
            self.agreement.close()
            self._loaded = self.agreement.reducer.state_dict()
            self.agreement = None

    def set_schedule(self, schedule: Schedule) -> None:
        """Only check the schedule, since a method with a graph has another engine."""
        check_schedule(self._world, schedule)

    @property
    def bits(self) -> int | None:
        return None if self.agreement is None or self._network.packed_depth is None else 4

    # Gradients

    def note_pass(self) -> None:
        self._stepped = None
        self._noted_pass = self._passes.count
        if self.agreement and self.agreement.begin_pass():
            self._passes.reset()
        if self.agreement and self._passes.is_local:
            self.agreement.reducer.forget_gradients()

    def _note_compiled_pass(self) -> None:
        """Catch up with compiled autograd, whose hooks can only count."""
        if self.agreement and self._noted_pass != self._passes.count:
            self._noted_pass = self._passes.count
            self.agreement.begin_pass()

    def before_backward(self) -> Receiver | None:
        if not self.agreement or self._world.is_freed or not self._passes.is_last:
            return None
        return self.agreement.reducer.begin_pass(1, may_overlap=self._has_final_gradients)

    @property
    def _has_final_gradients(self) -> bool:
        """Whether a gradient is final when our hook sees it. Other hooks and DDP could change it without a trace."""
        if self._passes.warnings.has_data_parallel:
            return False
        return not any(map(has_several_gradient_hooks, self._parameters.wholes))

    def discard(self) -> None:
        self._stepped = None
        self._noted_pass = self._passes.count
        if self.agreement and self._runner.is_idle:
            self.agreement.reducer.forget_gradients()
        elif self.agreement:
            self._next_pass.cancel()
            self.agreement.discard()

    def has_mean(self, parameters: Sequence[Tensor] = (), only_reads: bool = False) -> bool:
        # A replay of a CUDA graph may have overwritten the mean.
        if self.agreement is None or self._passes.is_captured:
            return False
        self._note_compiled_pass()
        is_left = only_reads and self._stepped is not None and not self._stepped.have_changed
        return is_left or (bool(parameters) and self.agreement.has_mean_of(parameters)) or self.agreement.has_mean

    def reading_gradients(self) -> AbstractContextManager[None]:
        if self._stepped:
            return self._stepped.ignoring_writes()
        return self.agreement.ignoring_writes() if self.agreement else nullcontext()

    def synchronize(self, call: Call) -> None:
        agreement = self.agreement
        assert agreement is not None
        if call.occasion is Occasion.PASS and agreement.adds_to_mean and not self._has_told_of_passes:
            self._has_told_of_passes = True
            if job.comm().Get_rank() == 0:
                logger.warning(UNDECLARED)
        self._arrive(agreement)
        self._guard(partial(agreement.synchronize, call, self._passes.is_captured))
        if agreement.holds_sum:
            self._watch_next_pass()
        # Edits are refused in the step, where all shards of a replica learn of them.
        if agreement.mistake and agreement.mistake is not Mistake.UNEVEN_EDIT:
            self._raise(self._take_mistake(agreement))

    def _arrive(self, agreement: Agreement) -> None:
        """Do this rank's part before a meeting."""
        self._next_pass.cancel()
        self._stepped = None
        if not self._runner.is_idle:
            self._note_compiled_pass()
            agreement.return_to_script()
            if not agreement.has_mean:
                self._runner.inspect_gradients(are_exchanged=True)

    def _watch_next_pass(self) -> None:
        self._next_pass.watch(self._parameters.tensors)

    def take_back_sum(self) -> None:
        if self.agreement:
            self.agreement.take_back()

    def hide_mean(self) -> bool:
        return self.agreement is not None and self.agreement.hide_mean()

    def show_hidden_mean(self) -> None:
        if self.agreement:
            self.agreement.show_hidden_mean()

    # The step

    def prepare_step(self, closure: Closure | None) -> tuple[Any, Closure | None]:
        """Leave a closure to the optimizer, which may evaluate it at other parameters, as SAM does."""
        passes = self._passes
        lacks_gradients = passes.stage in (Stage.OWN, Stage.AVERAGED) and not passes.are_complete
        self._awaits_closure = closure is not None and lacks_gradients and not self._is_alone
        return None, closure

    def step(self, update: Update, closure: Closure | None) -> Any:
        runner = self._runner
        self._parameters.trained.begin_step(self._parameters.optimizer)
        result = None
        if self._awaits_closure or self._agree():
            with profile_range("update"):
                result = update() if closure is None else update(partial(self._evaluate, closure))
        for observe in runner.observers:
            observe()
        if self._awaits_closure:
            # The optimizer has ignored its closure, and other ranks must not wait for this one.
            self._agree()
        runner.step_count += 1
        self._parameters.trained.end_step(runner.step_count, runner.step_count)
        self._replicas.end_step(self._parameters.tensors, self._looks_for_hidden_writes)
        if self._passes.ends_with_mean:
            # One small gradient shows whether the script has gone on to the next batch.
            first = next((whole for whole in self._by_size if whole.grad is not None), None)
            self._stepped = None if first is None else Stamps([first])
        return result

    @property
    def _looks_for_hidden_writes(self) -> bool:
        return not self._is_alone and self._runner.may_edit_gradients

    def _evaluate(self, closure: Closure) -> Any:
        passes = self._passes
        passes.reset(Stage.OWN if self._awaits_closure else Stage.FINAL)
        count = passes.count
        loss = closure()
        # A closure may only return the loss of gradients that are averaged by then.
        if self._awaits_closure or passes.count > count or self._runner.needs_closure:
            self._agree()
        return self._average_loss(loss, self._runner.scale)

    @torch.no_grad()
    def _agree(self) -> bool:
        """Give all ranks the same unscaled gradients. Return False if an overflow or a death forbids the update."""
        self._awaits_closure = False
        optimizer = self._runner.user_optimizer
        if self.agreement is None:
            self._runner.inspect_gradients(are_exchanged=True)
            return not unscale(optimizer).overflow
        self._arrive(self.agreement)
        updates = self._guard(partial(self._meet, self.agreement, optimizer))
        self._passes.reset(Stage.FINAL)
        return bool(updates)

    def _meet(self, agreement: Agreement, optimizer: Any) -> bool:
        """Make the gradients, replicas and hyperparameters of all ranks equal, and return whether they update."""
        runner = self._runner
        tensors = self._parameters.tensors
        is_scaled = has_scaler(optimizer)
        scale = loss_scale(optimizer) if is_scaled else None
        step = Step(
            replica=self._replicas.fingerprint(tensors, runner.step_count),
            compares=self._replicas.compares_values,
            options=hash(tuple(options_of(optimizer).values())),
            has_scaler=is_scaled,
            scale=None if scale is None else float(scale),
            overflow=is_scaled and bool(optimizer.found_inf),
            unscale=partial(unscale, optimizer),
            clipping=self._passes.clipping,
            has_short_group=self._passes.warnings.has_short_group,
            has_replaced_mean=self._passes.warnings.has_replaced_mean(),
        )
        tally = agreement.step(step)
        if tally.anyone.is_before_step:
            self._raise(self._take_mistake(agreement))
        self._refuse(self._find_mistake(agreement, tally))
        self._after_mean()
        runner.step_count = self._replicas.make_equal(optimizer, tensors, runner.step_count, tally.replicas_differ)
        if tally.options_differ:
            self._replicas.share_options(optimizer, runner.idle_steps)
        if runner.reports_payoff and agreement.reducer.rounds.payoff.end_step():
            self._report_payoff(agreement.reducer.rounds.payoff)
        if tally.scales_differ:
            self._share_scale(agreement, scale)
        overflow = tally.anyone.overflow or tally.scales_differ
        skips = tally.anyone.has_scaler and (overflow or self._has_overflowed_in_transit(optimizer))
        if is_scaled and skips != step.overflow:
            correct_scaler(optimizer, skips)
        return not skips

    def _after_mean(self) -> None:
        """Is called when all ranks have met in the step, before their replicas are compared."""

    def _share_scale(self, agreement: Agreement, scale: Tensor | None) -> None:
        """Continue from the smallest loss scale. The mean has weighted the ranks by theirs, so it is of no use."""
        scales = agreement.ranks.allgather(math.inf if scale is None else float(scale))
        if scale is not None:
            scale.fill_(min(scales))
        if self._world.rank == 0:
            logger.warning(SCALES_DIFFER)

    def _find_mistake(self, agreement: Agreement, tally: Tally) -> str | None:
        """Return the error message of a step, on all ranks together."""
        mistake = self._take_mistake(agreement)
        if tally.clipping_differs:
            return describe_uneven_clipping(agreement.ranks.allgather(self._passes.clipping))
        if tally.anyone.has_short_group:
            return SHORT_GROUP
        return USED_AS_OWN if tally.anyone.has_replaced_mean else mistake

    def _take_mistake(self, agreement: Agreement) -> str | None:
        mistake = agreement.mistake
        agreement.mistake = None
        return mistake and MISTAKES[mistake]

    def _refuse(self, mistake: str | None) -> None:
        """Raise an error if the ranks of a step, which all pass the same message, have found a mistake."""
        self._raise(mistake)

    def _raise(self, mistake: str | None) -> None:
        if mistake:
            self._passes.warnings.forget_clipping()
            raise collective_error(mistake)

    def _report_payoff(self, meter: payoff.Payoff) -> None:
        own, halved = (partial(payoff.trial_mean, self._network, is_halved) for is_halved in (False, True))
        largest = max(self._parameters.tensors, key=Tensor.numel)
        estimate = meter.estimate(largest, own, halved, self._world.allgather)
        if job.comm().Get_rank() == 0 and (step := self._runner.monitor.typical_step):
            may_quantize = not needs_exact_means(self._runner.user_optimizer)
            advice = payoff.Advice('pass compression="bf16"', 'pass compression="auto"' if may_quantize else None)
            logger.info(payoff.describe(estimate, *step, advice))

    def _has_overflowed_in_transit(self, optimizer: torch.optim.Optimizer) -> bool:
        return self._compression is torch.float16 and has_overflow(gradients_of(optimizer))

    # Between steps

    def show_common_model(self, ids: Container[int] | None = None) -> bool:
        return self._replicas.has_written(self._parameters.tensors)

    def ignoring_writes(self) -> AbstractContextManager[None]:
        return self._replicas.ignoring_writes(self._parameters.tensors)

    # Checkpoints

    def compare_loaded(self) -> int:
        if self.agreement:
            self.agreement.reducer.adopt_loaded_buckets(self._world)
        self._replicas.loaded_steps = self._runner.step_count
        loaded = Loaded(self._runner.step_count, has_state=False, is_foreign=False)
        return common_step_count(self._world.allgather(loaded), self._method.algorithm)

    def state_dict(self) -> dict[str, Any]:
        entries = {"algorithm": None}
        state = self.agreement.reducer.state_dict() if self.agreement else self._loaded
        return {**entries, "mean_gradients": state} if state else entries

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        loaded = state.get("mean_gradients", {})
        if self.agreement:
            self.agreement.reducer.loaded = loaded
        else:
            self._loaded = loaded
