"""The steps of gossip without a graph on a rank. `hvd_gossip.algorithms.gossip` describes the method.

While steps block, they are those of `MeanEngine`. Only a plain loop goes on to *defer* the mean: its gradients stay its
own until the step, which may then be late. All ranks begin and end that together, at the end of a step.

Everything irregular has one answer: finish the late mean, make the replicas equal, and block for a while. Such a
*repair* needs all ranks, and in a late step none may wait for more than the others' reports. So it takes place at once
if the step blocks or is irregular on all ranks, and otherwise in the next step. Until then, a rank keeps its writes.
A late step does not wait for a GPU either, so a write through `data` is repaired there in the next step.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from hvd_gossip.algorithms.gossip import LAST_STEPS, STATE_FORMAT, Delays, Excess, Gossip
from hvd_gossip.algorithms.look_ahead import CommonStep, Scratch, look_ahead
from hvd_gossip.algorithms.method_choice import Method
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, digest
from hvd_gossip.comm.transport.headers import Header
from hvd_gossip.compression.fingerprints import checksums, read_fingerprints, take_fingerprints
from hvd_gossip.mean_gradients.agreement import Agreement
from hvd_gossip.mean_gradients.edits import CHECKED_EVERY
from hvd_gossip.mean_gradients.reducer import Receiver
from hvd_gossip.mean_gradients.votes import Call, Occasion
from hvd_gossip.migrations.states import upgrade_gossip_of_rank
from hvd_gossip.torch.engine.backward_passes import Stage
from hvd_gossip.torch.engine.base import Closure, Owner, Update
from hvd_gossip.torch.engine.loaded_state import leader_of
from hvd_gossip.torch.engine.mean.common_model import CommonModel
from hvd_gossip.torch.engine.mean.engine import MeanEngine
from hvd_gossip.torch.engine.mean.equal_replicas import options_of
from hvd_gossip.torch.engine.mean.reports import PURPOSE, Leader, OwnReport, PendingReport, Report
from hvd_gossip.torch.engine.non_finite import gradients_of, has_scaler, unscale
from hvd_gossip.torch.engine.plain_loop import Cause, ClipCall, PlainLoop
from hvd_gossip.torch.engine.replica_copy import average_parameters, copy_replica
from hvd_gossip.utils.logs import get_logger
from hvd_gossip.utils.profiling import profile_range
from hvd_gossip.utils.timer import Blocked, timer
from hvd_gossip.utils.torch_internals import calling_step_hooks, local_tensors, step_without_hooks

__all__ = ["GossipEngine"]

logger = get_logger(__name__)

NOT_PLAIN = "Steps of gossip wait for the mean while the script %s. Only the steps of a plain loop can be late."


class LateStep(NamedTuple):
    """A step whose mean is under way. `run` late steps came just before it."""

    report: PendingReport
    update: CommonStep
    clipping: ClipCall | None
    run: int


class GossipEngine(MeanEngine):
    """Takes blocking steps as `MeanEngine` does, and late ones where `Delays` allows them."""

    agreement: Agreement

    def __init__(self, runner: Owner) -> None:
        super().__init__(runner)
        self._replicas.averages_writes = True
        self._loop = PlainLoop(self._parameters, self._passes)
        self._saved: dict[str, Any] | None = None
        self._told: set[Cause] = set()
        self._scratch = Scratch()
        self._is_finite = True
        self._restart(Delays())

    def _restart(self, delays: Delays) -> None:
        ranks = self._runner.joining_ranks
        with self._resources.collect():
            self._ranks = CollectiveChecks(ranks.duplicate(), ranks.name and ranks.unique_name("reports"))
            self._summing_ranks = CollectiveChecks(ranks.duplicate())
        self.feedback = self._delays = delays
        self._leader = Leader()
        self._opening: Header | None = None
        self._late: LateStep | None = None
        self._excess: Excess | None = None
        self._decrease: Tensor | float = 0.0
        self._common = CommonModel(self._runner, self._loop)
        self._needs_repair = False

    def open(self, method: Method) -> None:
        super().open(method)
        self.plain_loop = self._loop if method.may_delay else None
        if not method.may_delay:
            self._loop.stop_deferring()

    def close(self) -> None:
        super().close()
        self._loop.stop_deferring()

    def _connect(self) -> None:
        feedback = self.feedback
        super()._connect()
        self.feedback = feedback

    def _disconnect(self) -> None:
        if self.agreement:
            self._end_late_steps([Cause.PARAMETERS] if self._parameters.have_changed() else [])
        # Other parameters would look like an edit of the gradients.
        self._loop.stop_watching()
        self._common.tensors = []
        super()._disconnect()

    @torch.no_grad()
    def _end_late_steps(self, causes: Sequence[Cause]) -> None:
        self.finish_late_step()
        self._pause_for(causes)
        if self._delays.is_delayed:
            self._common.go_back(measures=False)
            self._repair()
            self._delays.run = 0
        self._delays.interrupt()
        self._common.left = None

    def make_way(self) -> None:
        self._loop.note(Cause.OPTIMIZERS)
        if self._loop.defers_mean:
            self._guard(partial(self._end_late_steps, [Cause.OPTIMIZERS]))
            self._loop.stop_deferring()

    def recover(self) -> None:
        # The ranks may have died in different steps, so only the counts for this rank's records remain.
        self._restart(replace(Delays(), counted_steps=self._delays.counted_steps, late_steps=self._delays.late_steps))
        self._saved = None
        self._loop.stop_deferring()
        super().recover()

    def _local_parts(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return objects whose `grad` is this rank's part of the gradient of each tensor."""
        return list(tensors)

    @property
    def _plans_late_step(self) -> bool:
        return self._method.may_delay and self._delays.allows_late_step

    # Gradients

    def note_pass(self) -> None:
        self._loop.note_new_gradients()
        super().note_pass()

    def discard(self) -> None:
        self._loop.note_new_gradients()
        super().discard()

    def before_backward(self) -> Receiver | None:
        if self._loop.defers_mean or self._saved is not None:
            return None
        receiver = super().before_backward()
        if receiver and self.agreement.reducer.rounds.may_launch:
            # The hooks wait for all ranks, of which one may wait for this.
            self._open_step()
        return receiver

    def synchronize(self, call: Call) -> None:
        loop = self.plain_loop if call.occasion is not Occasion.IDLE else None
        if loop:
            loop.note_own_gradients()
        self._guard(self._open_step)
        if not self._loop.defers_mean:
            super().synchronize(call)
        if loop:
            loop.watch()

    def _open_step(self) -> None:
        """Defer the mean if all ranks have loaded a state that does so. Only a rank that has one waits to find out."""
        if self._opening or not self._method.may_delay:
            return
        is_open = self.agreement.reducer.rounds.is_open
        would_defer = bool(self._saved and self._saved["ahead"]) and self.feedback.defers_mean and not is_open
        self._opening = Header(self._ranks, {"blocks": not would_defer}, {})
        if would_defer:
            self._ranks.wait(self._opening.is_done, PURPOSE)
            if not self._opening.any("blocks"):
                self._loop.defers_mean = True
                # Ranks that have joined may have been asked for this as for a meeting.
                self._runner.meetings.count()

    def show_hidden_mean(self) -> None:
        if not self._loop.defers_mean:
            super().show_hidden_mean()

    # The step

    def prepare_step(self, closure: Closure | None) -> tuple[Any, Closure | None]:
        if closure is None or not self._method.may_delay:
            return super().prepare_step(closure)
        with torch.enable_grad():
            return closure(), None

    def step(self, update: Update, closure: Closure | None) -> Any:
        loop = self._loop
        if self._saved and not loop.defers_mean:
            self._guard(self._open_step)
        if not loop.defers_mean:
            loop.close(self._runner.is_idle)
            result = super().step(update, closure)
            self._end_step()
            return result
        optimizer = self._runner.user_optimizer
        if has_scaler(optimizer):
            with loop.allowing_writes():
                self._is_finite = not unscale(optimizer).overflow
                if not self._is_finite:
                    torch._foreach_zero_(gradients_of(optimizer))
        with calling_step_hooks(optimizer):
            loop.close(self._runner.is_idle)
            super().step(partial(timer.compute, step_without_hooks, optimizer), None)
            self._end_step()
        return None

    @property
    def _defers_next_mean(self) -> bool:
        return self._method.may_delay and self._delays.defers_mean

    @property
    def _looks_for_hidden_writes(self) -> bool:
        return super()._looks_for_hidden_writes and not self._defers_next_mean

    def _end_step(self) -> None:
        loop = self._loop
        loop.restart()
        loop.defers_mean = self._defers_next_mean
        loop.compares_values = self._delays.pause <= LAST_STEPS and self._runner.may_edit_gradients
        self._opening = None
        self._is_finite = True
        if self._method.may_delay:
            self._common.watch(compares_values=loop.defers_mean)

    def _meet(self, agreement: Agreement, optimizer: Any) -> bool:
        if not self._loop.defers_mean:
            self._open_step()
        return super()._meet(agreement, optimizer)

    def _after_mean(self) -> None:
        if self._loop.defers_mean:
            return
        if self._common.is_watching and self._replicas.has_written(self._parameters.tensors):
            self._loop.note(Cause.WEIGHTS)
        report = self._read(self._start_report())
        self._delays.count_step(is_late=False)
        self._follow(report)

    @torch.no_grad()
    def _agree(self) -> bool:
        """Start the mean. Return True if the gradients now hold it, and the optimizer has to update with them."""
        if not self._loop.defers_mean:
            return super()._agree()
        self._awaits_closure = False
        self._runner.inspect_gradients(are_exchanged=True)
        updates = self._guard(self._exchange)
        self._passes.reset(Stage.FINAL)
        return bool(updates)

    def _exchange(self) -> bool:
        self.finish_late_step(returns_to_script=False)
        pending = self._start_report()
        delays = self._delays
        if self._excess:
            delays.observe(self._excess, self._tolerance)
            self._excess = None
        run = delays.run
        is_late = self._plans_late_step and not self._needs_repair and not pending.are_all_irregular()
        delays.count_step(is_late)
        if is_late:
            update = CommonStep(self._runner.user_optimizer)
            self._begin_late_step(LateStep(pending, update, self._loop.last_call, run))
            return False
        return self._block(self._read(pending), run)

    @property
    def _tolerance(self) -> float:
        return cast("Gossip", self._method.algorithm).tolerance

    def _start_report(self) -> PendingReport:
        pending = self._report()
        if self._saved and not pending.do_loads_differ():
            self._read(pending)
            self._continue_from_saved()
            pending = self._report()
        self.traffic.count_allreduce(torch.empty(pending.nbytes, dtype=torch.uint8, device="cpu"), self._ranks.size)
        return pending

    def _read(self, pending: PendingReport) -> Report:
        report = pending.wait()
        self._common.has_written |= pending.finds_write
        return report

    def _report(self) -> PendingReport:
        """Return to the common model, and tell the other ranks about this step."""
        runner = self._runner
        loop = self._loop
        waits = not loop.defers_mean or self._replicas.has_written(self._parameters.tensors)
        excess = self._common.go_back(loop.defers_mean, waits)
        causes = loop.find_causes() if self._method.may_delay else ()
        shards = self._ranks.size // self._world.size
        compares = loop.defers_mean and self._delays.steps % CHECKED_EVERY == 0 and shards == 1
        options = options_of(runner.user_optimizer) if self._method.may_delay else {}
        leading = self._leader.pack(self._ranks.rank, options)
        is_idle_leader = bool(leading) and runner.is_idle and self._ranks.rank == self._leader.rank
        own = OwnReport(
            is_finite=self._is_finite,
            has_written=self._common.has_written,
            causes=causes,
            loaded=self._loaded_fingerprint(),
            update=hash((*options.values(), is_idle_leader, digest(loop.last_call))),
            model=digest(checksums(self._common.values)) if compares else None,
            kinds=[self._is_finite and kind for kind in self.agreement.reducer.kinds()] if loop.defers_mean else (),
            unread_write=self._common.unread_write,
            unread_edit=loop.unread_edit,
            excess=excess * shards,
            decrease=self._decrease * shards,
            clipping=None if runner.is_idle else loop.last_call,
            options=leading,
        )
        self._decrease = 0.0
        return PendingReport(self._ranks, self._summing_ranks, own)

    def _block(self, report: Report, run: int) -> bool:
        """Take the mean in the step, because the script has not waited for it."""
        if not self._needs_repair and (excess := excess_of(report, run)):
            self._delays.observe(excess, self._tolerance)
        self._follow(report)
        self._meet(self.agreement, self._runner.user_optimizer)
        timer.compute(self._loop.clip_mean, self._loop.last_call, self._parameters.wholes)
        return report.any_is_finite

    def _follow(self, report: Report) -> None:
        """Act on the report of a blocking step, on all ranks together."""
        self._pause_for(report.causes)
        if self._needs_repair or report.any_has_written:
            self._repair()
        if report.updates_differ:
            runner = self._runner
            own = (runner.idle_steps, runner.is_idle, self._loop.last_call, options_of(runner.user_optimizer))
            idle_steps, are_idle, calls, options = zip(*self._ranks.allgather(own), strict=True)
            self._loop.last_call = calls[leader_of([not idle for idle in are_idle], list(map(bool, calls)))]
            self._leader = self._leader.elect(leader_of([-steps for steps in idle_steps]), options)
            self._delays.interrupt()

    def _pause_for(self, causes: Sequence[Cause]) -> None:
        if not (causes and self._method.may_delay):
            return
        pause = self._delays.pause
        self._delays.wait_for_plain_loop()
        if self._delays.pause > pause and self._told.isdisjoint(causes) and self._ranks.rank == 0:
            self._told.update(causes)
            logger.warning(NOT_PLAIN, causes[0].value)

    # Late steps

    def _begin_late_step(self, late: LateStep) -> None:
        reducer = self.agreement.reducer
        with profile_range("exchange"), self.traffic.timed():
            reducer.open()
            is_under_way = reducer.rounds.send_all()
        if is_under_way:
            late.report.leave_sums_to(reducer.rounds)
        self._late = late
        self._common.keep_parameters()
        if self._is_finite:
            with profile_range("update"):
                clipping = self._loop.clipping_ahead(self._runner.scale)
                timer.compute(look_ahead, self._runner.user_optimizer, *clipping, self._scratch)
        self._decrease = -self._common.inner_product()
        if not is_under_way:
            # Without overlap, the mean has to be taken while the gradients last.
            self.finish_late_step()

    @torch.no_grad()
    def finish_late_step(self, returns_to_script: bool = True) -> None:
        late = self._late
        self._late = None
        if late is None or self._world.is_freed:
            return
        with profile_range("exchange"), self.traffic.timed(), Blocked(), torch.inference_mode(False):
            self.agreement.reducer.rounds.rest()
            report = self._read(late.report)
            self._receive(report)
        # A script may clip only on the rank that has an outlier, but the outlier reaches all of them.
        clipping = report.clipping if report.updates_differ else late.clipping
        timer.compute(self._loop.clip_mean, clipping, self._common.tensors)
        if report.any_is_finite:
            late.update.replace_options(self._leader.unpack(report.options))
            self._common.update(late.update, returns_to_script)
        for copy in self._common.tensors:
            copy.grad = None
        self._excess = excess_of(report, late.run)
        self._needs_repair = report.any_has_written or report.updates_differ
        self._pause_for(report.causes)

    def _receive(self, report: Report) -> None:
        """Give the late mean to the common model."""
        receivers = self._local_parts(self._common.tensors)
        self.agreement.reducer.receive_late(receivers, report.kinds, report.checksum, self._runner.scale)

    def _repair(self) -> None:
        """Give all ranks the mean parameters of those that have written, and one optimizer state."""
        runner = self._runner
        average_parameters(self._world, self._parameters.tensors, is_counted=self._common.has_written)
        loaded_steps = -1 if self._saved is None else runner.step_count
        # The scheduler of a rank that has joined stays behind.
        preferences = (-runner.idle_steps, bool(self._loop.last_call), not self._common.has_written)
        own = (runner.step_count, loaded_steps, self._common.has_edited_state, *preferences)
        counts, loaded, have_edited, *claims = zip(*self._world.allgather(own), strict=True)
        if self._needs_repair or max(loaded) >= 0 or any(have_edited):
            root = leader_of(loaded, have_edited, *claims)
            copy_replica(self._world, runner.user_optimizer, self._parameters.tensors, root)
            runner.step_count = counts[root]
        self._replicas.end_step(self._parameters.tensors)
        self._common.has_written = False
        self._common.has_edited_state = False
        self._needs_repair = False
        self._excess = None
        self._saved = None
        self.feedback = self._delays
        self._delays.interrupt()

    # Between steps

    def cancel_pending(self) -> None:
        self.finish_late_step()

    wait_for_averages = cancel_pending

    @torch.no_grad()
    def show_common_model(self, ids: Container[int] | None = None) -> bool:
        self.finish_late_step()
        if self._common.left is None and not self._common.has_written:
            return super().show_common_model(ids)
        has_written = bool(self._common.find_writes())
        common: Sequence[Tensor] = self._common.tensors if self._common.is_ahead and not has_written else ()
        if self._saved and (own := self._saved["ahead"]) and self._has_values_of(own):
            common = own["common"]
        for whole, value, shared in zip(
            self._parameters.wholes, self._common.values, local_tensors(common), strict=False
        ):
            if ids is None or id(whole) in ids:
                value.copy_(shared)
        return has_written

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        self.finish_late_step()
        entries = self._saved or {"ahead": self._own_entries()}
        return super().state_dict() | entries | {"gossip": {"format": STATE_FORMAT, "delays": asdict(self.feedback)}}

    def _own_entries(self) -> dict[str, Any]:
        loop = self._loop
        is_regular = self._common.left is not None and not (self._common.has_written or self._needs_repair)
        return {
            "left": read_fingerprints(self._common.left) if self._common.left and is_regular else None,
            "common": list(local_tensors(self._common.tensors)) if self._common.is_ahead else [],
            "excess": self._excess and list(self._excess),
            "decrease": float(self._decrease),
            "clip_call": loop.last_call and list(loop.last_call),
            "clip_factor": float(loop.factor),
            "usual_norm": float(loop.usual_norm),
            "leader": [self._leader.rank, list(map(list, self._leader.options))],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Keep a state until the next step shows whether all ranks have loaded the same one."""
        self.finish_late_step()
        super().load_state_dict(state)
        state = upgrade_gossip_of_rank(state)
        self.feedback = Delays(**state["gossip"]["delays"]) if "gossip" in state else Delays()
        self._saved = {"ahead": state.get("ahead")}
        self._loop.forget_steps()
        self._common.note_loaded_state()

    def reset_state(self, packed: Any = None) -> None:
        if self._saved:
            self._saved = {"ahead": None}

    continue_from_mean = reset_state

    def _loaded_fingerprint(self) -> int:
        if self._saved is None:
            return 0
        delays = self.feedback
        counts = [self._runner.step_count, delays.pause, delays.run, delays.max_run, delays.steps, delays.plain_steps]
        own = self._saved["ahead"]
        return digest([*counts, own and self._leader_in(own)]) | 1

    def _leader_in(self, own: Mapping[str, Any]) -> Leader:
        rank, options = own["leader"]
        return Leader(rank, tuple(map(tuple, options))) if rank < self._ranks.size else Leader()

    def _has_values_of(self, own: Mapping[str, Any]) -> bool:
        """Return whether the parameters are those that the step before a saved state has left."""
        return own["left"] == read_fingerprints(take_fingerprints(self._common.values))

    def _continue_from_saved(self) -> None:
        """Continue with the state that all ranks have loaded."""
        assert self._saved is not None
        own = self._saved["ahead"]
        delays = self._delays = self.feedback
        self._saved = None
        self._needs_repair = False
        self._excess = None
        if not own:
            self._common.has_written = delays.is_delayed
            delays.interrupt()
            return
        self._excess = own["excess"] and Excess(*own["excess"])
        self._decrease = own["decrease"]
        self._leader = self._leader_in(own)
        self._loop.load(own["clip_call"] and ClipCall(*own["clip_call"]), own["clip_factor"], own["usual_norm"])
        is_unchanged = self._has_values_of(own)
        self._common.has_written = (delays.is_delayed or self._plans_late_step) and not is_unchanged
        if own["common"] and is_unchanged:
            self._common.keep(own["common"])
        has_other_parameters = not is_unchanged and self._common.go_back_to_saved(own["common"], own["left"])
        if self._ranks.allreduce_sum([has_other_parameters], PURPOSE) == [self._ranks.size]:
            # The script has changed the trained parameters since, which ends the late steps.
            self._common.has_written = False
            self._excess = None
            self._pause_for([Cause.PARAMETERS])
            delays.run = 0
            delays.interrupt()


def excess_of(report: Report, run: int) -> Excess | None:
    """Return the measurement in a report, if its gradients were computed ahead of the common model."""
    return Excess(run, report.excess, report.decrease) if run and not report.any_has_written else None
