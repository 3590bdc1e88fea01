"""The steps of gossip without a graph on a rank. `hvd_gossip.algorithms.gossip` describes the method.

Everything irregular has one answer: finish the late mean, make the replicas equal, and block for a while. That covers
writes to the parameters, loaded states, and hyperparameters or clipping that differ between ranks. Such a *repair*
needs all ranks, and in a late step none may wait for more than the others' reports. So it takes place at once if the
step blocks or all ranks have written, and otherwise in the next step. Until then, a rank keeps what it has written.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback.optimizer_kinds import is_linear
from hvd_gossip.algorithms.gossip import STATE_FORMAT, Delays, Excess, Gossip
from hvd_gossip.algorithms.look_ahead import CommonStep, excess_loss, look_ahead, with_attributes_of
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, digest
from hvd_gossip.compression.fingerprints import Fingerprints, checksums, read_fingerprints, take_fingerprints
from hvd_gossip.mean_gradients.agreement import Agreement
from hvd_gossip.mean_gradients.edit_check import EditCheck
from hvd_gossip.mean_gradients.edits import CHECKED_EVERY, is_checked
from hvd_gossip.mean_gradients.reducer import Receiver
from hvd_gossip.mean_gradients.votes import Tally
from hvd_gossip.torch.engine.backward_passes import Stage
from hvd_gossip.torch.engine.base import Closure, Owner, Update
from hvd_gossip.torch.engine.deferred_clipping import DeferredCall, apply_calls, as_number
from hvd_gossip.torch.engine.loaded_state import leader_of
from hvd_gossip.torch.engine.mean.engine import MeanEngine
from hvd_gossip.torch.engine.mean.equal_replicas import options_of
from hvd_gossip.torch.engine.mean.reports import OwnReport, PendingReport, Report
from hvd_gossip.torch.engine.mixing.clipping import CLIPPED_APART
from hvd_gossip.torch.engine.non_finite import gradients_of, loss_scale, unscale
from hvd_gossip.torch.engine.replica_copy import average_parameters, copy_replica
from hvd_gossip.utils.profiling import profile_range
from hvd_gossip.utils.timer import Blocked, timer
from hvd_gossip.utils.torch_internals import call_after_backward, calling_step_hooks, local_tensors, step_without_hooks

__all__ = ["GossipEngine"]


class LateStep(NamedTuple):
    """A step whose mean is under way. `run` late steps came just before it."""

    report: PendingReport
    update: CommonStep
    run: int


class GossipEngine(MeanEngine):
    """Takes blocking steps as `MeanEngine` does, and late ones where `Delays` allows them.

    A rank's gradients stay its own until the step.
    """

    agreement: Agreement

    def __init__(self, runner: Owner) -> None:
        super().__init__(runner)
        self._replicas.averages_writes = True
        self._common: list[Tensor] = []
        self._clip_calls: list[DeferredCall] = []
        self._clip_factor: Tensor | float = 1.0
        self._saved: dict[str, Any] | None = None
        self._watched_pass = 0
        self._restart(Delays())

    def _restart(self, delays: Delays) -> None:
        ranks = self._runner.joining_ranks
        with self._resources.collect():
            self._ranks = CollectiveChecks(ranks.duplicate(), ranks.name and ranks.unique_name("reports"))
        self.feedback = self._delays = delays
        self._late: LateStep | None = None
        self._excess: Excess | None = None
        self._left: Fingerprints | None = None
        self._is_ahead = False
        self._has_written = False
        self._needs_repair = False

    def _connect(self) -> None:
        feedback = self.feedback
        super()._connect()
        self.feedback = feedback

    def _configure(self, agreement: Agreement) -> None:
        agreement.edits = EditCheck(agreement.reducer.buckets, agreement.ranks)
        self._runner.gradient_probe.restrict(agreement.edits)
        agreement.loss_scale = partial(loss_scale_of, self._runner)

    @torch.no_grad()
    def _disconnect(self) -> None:
        self.finish_late_step()
        if self._delays.is_delayed:
            self._go_back(measures=False)
            self._repair(self._needs_repair)
            self._delays.run = 0
        elif self.agreement:
            self._delays.interrupt()
        self._common = []
        self._left = None
        super()._disconnect()

    def recover(self) -> None:
        # The ranks may have died in different steps, so only the counts for this rank's records remain.
        self._restart(replace(Delays(), counted_steps=self._delays.counted_steps, late_steps=self._delays.late_steps))
        self._saved = None
        super().recover()

    @property
    def _values(self) -> list[Tensor]:
        """This rank's part of each trained parameter."""
        return list(local_tensors(self._parameters.wholes))

    def _local_parts(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return objects whose `grad` is this rank's part of the gradient of each tensor."""
        return list(tensors)

    @property
    def _plans_late_step(self) -> bool:
        return self._method.may_delay and self._delays.allows_late_step

    # Gradients

    @property
    def _overlaps_backward(self) -> bool:
        """Whether the next step is known to block, and no late mean is using the buckets."""
        return not (self._plans_late_step or self._delays.is_delayed or self._saved is not None)

    def before_backward(self) -> Receiver | None:
        if not self._overlaps_backward or self.agreement is None or self._world.is_freed:
            return None
        return self.agreement.reducer.begin_pass(self._passes.outside_no_sync)

    def after_backward(self) -> None:
        runner = self._runner
        if not self._overlaps_backward:
            runner.gradient_probe.take_loss()
            return
        # Other edits are averaged as they are, but SGD's steps would be too short if each rank clipped by hand.
        checks = runner.may_edit_gradients and is_checked(runner.step_count) and is_linear(runner.user_optimizer)
        if checks and not self._passes.are_incomplete:
            # DistributedDataParallel writes its mean in a callback that it has queued after this one.
            call_after_backward(partial(self._watch_gradients, self.agreement))

    def _watch_gradients(self, agreement: Agreement) -> None:
        assert agreement.edits is not None
        self._watched_pass = self._passes.count
        agreement.reducer.end_pass()
        agreement.edits.watch(agreement.reducer.has_fingerprints, is_due=True)

    def _forget_outdated_sample(self, agreement: Agreement) -> None:
        """Take no later gradients for edits: those of incomplete, failed or compiled passes, and of CUDA graphs."""
        if agreement.edits and (self._passes.count != self._watched_pass or self._passes.is_captured):
            agreement.edits.forget()

    def show_hidden_mean(self) -> None:
        pass

    def _find_mistake(self, agreement: Agreement, tally: Tally) -> str | None:
        clipped = agreement.clipped_apart
        agreement.clipped_apart = None
        return None if clipped is None else CLIPPED_APART.format(self._parameters.names.get(id(clipped), "a parameter"))

    # The step

    def prepare_step(self, closure: Closure | None) -> tuple[Any, Closure | None]:
        if closure is None or not self._method.may_delay:
            return super().prepare_step(closure)
        with torch.enable_grad():
            return closure(), None

    def step(self, update: Update, closure: Closure | None) -> Any:
        if not self._method.may_delay:
            return super().step(update, closure)
        optimizer = self._runner.user_optimizer
        with calling_step_hooks(optimizer):
            super().step(partial(timer.compute, step_without_hooks, optimizer), None)
            if self._is_ahead or self._plans_late_step:
                self._left = take_fingerprints(self._values)
        return None

    @torch.no_grad()
    def _agree(self) -> bool:
        """Start the mean. Return True if the gradients now hold it, and the optimizer has to update with them."""
        runner = self._runner
        self._awaits_closure = False
        scaler = unscale(runner.user_optimizer)
        if scaler.present:
            runner.gradient_probe.unscale(runner.user_optimizer)
        if scaler.overflow:
            self.agreement.discard()
            torch._foreach_zero_(gradients_of(runner.user_optimizer))
        runner.inspect_gradients(are_exchanged=True)
        updates = self._guard(partial(self._exchange, not scaler.overflow))
        runner.gradient_probe.loss = None
        runner.gradient_probe.deferred.has_mean = True
        self._passes.reset(Stage.FINAL)
        return bool(updates)

    def _exchange(self, is_finite: bool) -> bool:
        self.finish_late_step()
        pending = self._report(is_finite)
        if self._loaded_fingerprint() and not pending.wait().loads_differ:
            self._continue_from_saved()
            pending = self._report(is_finite)
        self.traffic.count_allreduce(torch.empty(pending.nbytes, dtype=torch.uint8, device="cpu"), self._ranks.size)
        delays = self._delays
        if self._excess:
            delays.observe(self._excess, self._tolerance)
            self._excess = None
        run = delays.run
        if self._needs_repair or self._has_written or not self._plans_late_step:
            report = pending.wait()
            is_known_to_all = report.all_have_written or not self._plans_late_step
            if self._needs_repair or (report.any_has_written and is_known_to_all):
                self._repair(self._needs_repair or report.any_has_loaded)
        is_late = self._plans_late_step
        delays.count_step(is_late)
        if is_late:
            self._begin_late_step(LateStep(pending, CommonStep(self._runner.user_optimizer), run), is_finite)
            return False
        return self._block(pending.wait(), run)

    @property
    def _tolerance(self) -> float:
        return cast("Gossip", self._method.algorithm).tolerance

    def _report(self, is_finite: bool) -> PendingReport:
        """Return to the common model, and tell the other ranks about this step."""
        probe = self._runner.gradient_probe
        excess = self._go_back()
        kinds = self.agreement.reducer.kinds()
        if is_finite and any(kinds):
            # A rank without a gradient clips the mean as it did the last time.
            self._clip_calls = probe.deferred.calls
        shards = self._ranks.size // self._world.size
        compares = self._plans_late_step and self._delays.steps % CHECKED_EVERY == 0 and shards == 1
        own = OwnReport(
            is_finite=is_finite,
            has_written=self._has_written,
            loaded=self._loaded_fingerprint(),
            options=hash(tuple(options_of(self._runner.user_optimizer).values())),
            clipping=digest(self._clip_calls),
            model=digest(checksums(self._values)) if compares else None,
            kinds=[is_finite and kind for kind in kinds] if self._method.may_delay else (),
            excess=excess * shards,
            loss=0.0 if probe.loss is None or not is_finite else float(probe.loss),
            norm_ratio=probe.deferred.norm_ratio,
        )
        return PendingReport(self._ranks, own)

    def _block(self, report: Report, run: int) -> bool:
        self._forget_outdated_sample(self.agreement)
        self._meet(self.agreement, self._runner.user_optimizer)
        if excess := excess_of(report, run):
            self._delays.observe(excess, self._tolerance)
        if report.updates_differ:
            self._delays.interrupt()
        if report.clipping_differs:
            self._clip_calls = next(filter(None, self._ranks.allgather(self._clip_calls)))
        self._runner.gradient_probe.deferred.has_mean = True
        self._clip(self._parameters.wholes, report)
        return report.any_is_finite

    def _clip(self, tensors: Sequence[Tensor], report: Report) -> None:
        means = dict(zip(self._parameters.positions, tensors, strict=True))
        self._clip_factor = timer.compute(apply_calls, self._clip_calls, means, report.norm_ratio)

    # Late steps

    def _begin_late_step(self, late: LateStep, is_finite: bool) -> None:
        reducer = self.agreement.reducer
        with profile_range("exchange"), self.traffic.timed():
            reducer.open()
            is_under_way = reducer.rounds.send_all()
        self._late = late
        self._keep_as_common(self._values)
        if is_finite:
            factor = as_number(self._clip_factor) * self._runner.scale
            with profile_range("update"):
                timer.compute(look_ahead, self._runner.user_optimizer, factor)
        if not is_under_way:
            # Without overlap, the mean has to be taken while the gradients last.
            self.finish_late_step()

    def _keep_as_common(self, values: Sequence[Tensor]) -> None:
        if not self._common:
            with torch.inference_mode(False):
                wholes = self._parameters.wholes
                self._common = [with_attributes_of(p, torch.empty_like(p, requires_grad=False)) for p in wholes]
        torch._foreach_copy_(list(local_tensors(self._common)), list(values))
        self._is_ahead = True

    @torch.no_grad()
    def finish_late_step(self) -> None:
        late = self._late
        self._late = None
        if late is None or self._world.is_freed:
            return
        with profile_range("exchange"), self.traffic.timed(), Blocked(), torch.inference_mode(False):
            self.agreement.reducer.rounds.rest()
            report = late.report.wait()
            self._receive(report)
        self._clip(self._common, report)
        if report.any_is_finite:
            copies = dict(zip(map(id, self._parameters.wholes), self._common, strict=True))
            with profile_range("update"), torch.inference_mode(False), torch.no_grad():
                timer.compute(late.update.take, self._runner.user_optimizer, copies)
        for copy in self._common:
            copy.grad = None
        self._excess = excess_of(report, late.run)
        self._needs_repair = report.any_has_written or report.updates_differ

    def _receive(self, report: Report) -> None:
        """Give the late mean to the common model."""
        receivers = self._local_parts(self._common)
        self.agreement.reducer.receive_late(receivers, report.kinds, report.checksum, self._runner.scale)

    def _find_writes(self) -> bool:
        """Return whether the parameters hold a write that the common model lacks."""
        if self._has_written or self._left is None:
            return self._has_written
        numbers = read_fingerprints(self._left, take_fingerprints(self._values))
        return numbers[: self._left.length] != numbers[self._left.length :]

    def _go_back(self, measures: bool = True) -> float:
        """Return to the common model, unless the script has written to the parameters. Return the excess loss."""
        self._has_written = self._find_writes()
        self._left = None
        excess = 0.0
        if self._is_ahead and not self._has_written:
            pairs = zip(self._parameters.wholes, self._common, strict=True)
            used = [(p, x, p.grad) for p, x in pairs if measures and p.grad is not None]
            excess = timer.compute(excess_loss, *map(list, zip(*used, strict=True))) if used else 0.0
            torch._foreach_copy_(self._values, list(local_tensors(self._common)))
        self._is_ahead = False
        return excess

    def _repair(self, states_differ: bool) -> None:
        """Give all ranks the mean parameters of those that have written, and one optimizer state."""
        runner = self._runner
        average_parameters(self._world, self._parameters.tensors, is_counted=self._has_written)
        if states_differ:
            # The scheduler of a rank that has joined stays behind.
            loaded_steps = -1 if self._saved is None else runner.step_count
            own = (runner.step_count, loaded_steps, -runner.idle_steps, bool(self._clip_calls), not self._has_written)
            counts, *claims = zip(*self._world.allgather(own), strict=True)
            root = leader_of(*claims)
            copy_replica(self._world, self._parameters.optimizer, self._parameters.tensors, root)
            runner.step_count = counts[root]
        self._replicas.end_step(self._parameters.tensors)
        self._has_written = False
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
        if self._left is None and not self._has_written:
            return super().show_common_model(ids)
        has_written = self._find_writes()
        common: Sequence[Tensor] = self._common if self._is_ahead and not has_written else ()
        if self._saved and (own := self._saved["ahead"]) and self._has_values_of(own):
            common = own["common"]
        for whole, value, shared in zip(self._parameters.wholes, self._values, local_tensors(common), strict=False):
            if ids is None or id(whole) in ids:
                value.copy_(shared)
        return has_written

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        self.finish_late_step()
        entries = self._saved or {"ahead": self._own_entries()}
        return super().state_dict() | entries | {"gossip": {"format": STATE_FORMAT, "delays": asdict(self.feedback)}}

    def _own_entries(self) -> dict[str, Any]:
        is_regular = self._left is not None and not (self._has_written or self._needs_repair)
        return {
            "left": read_fingerprints(self._left) if self._left and is_regular else None,
            "common": list(local_tensors(self._common)) if self._is_ahead else [],
            "excess": self._excess and list(self._excess),
            "clip_calls": list(map(tuple, self._clip_calls)),
            "clip_factor": as_number(self._clip_factor),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Keep a state until the next step shows whether all ranks have loaded the same one."""
        self.finish_late_step()
        super().load_state_dict(state)
        self.feedback = Delays(**state["gossip"]["delays"]) if "gossip" in state else Delays()
        self._saved = {"ahead": state.get("ahead")}
        self._has_written = True
        self._is_ahead = False

    def reset_state(self, packed: Any = None) -> None:
        if self._saved:
            self._saved = {"ahead": None}

    continue_from_mean = reset_state

    def _loaded_fingerprint(self) -> int:
        if self._saved is None:
            return 0
        delays = self.feedback
        # A round that has begun in the backward pass cannot become a late one.
        is_open = self.agreement.reducer.rounds.is_open
        counts = [self._runner.step_count, delays.pause, delays.run, delays.max_run, delays.steps, delays.loss]
        return digest([*counts, bool(self._saved["ahead"]), is_open]) | 1

    def _has_values_of(self, own: Mapping[str, Any]) -> bool:
        """Return whether the parameters are those that the step before a saved state has left."""
        return own["left"] == read_fingerprints(take_fingerprints(self._values))

    def _continue_from_saved(self) -> None:
        """Continue with the state that all ranks have loaded."""
        assert self._saved is not None
        own = self._saved["ahead"]
        delays = self._delays = self.feedback
        self._saved = None
        self._needs_repair = False
        self._excess = None
        if not own or self.agreement.reducer.rounds.is_open:
            self._has_written = delays.is_delayed
            delays.interrupt()
            return
        self._excess = own["excess"] and Excess(*own["excess"])
        self._clip_calls = [
            DeferredCall(positions and tuple(positions), *rest) for positions, *rest in own["clip_calls"]
        ]
        self._clip_factor = own["clip_factor"]
        is_unchanged = self._has_values_of(own)
        self._has_written = (delays.is_delayed or self._plans_late_step) and not is_unchanged
        if own["common"] and is_unchanged:
            self._keep_as_common(own["common"])


def excess_of(report: Report, run: int) -> Excess | None:
    """Return the measurement in a report, if its gradients were computed ahead of the common model."""
    return Excess(run, report.excess, report.loss) if run and not report.any_has_written else None


def loss_scale_of(runner: Owner) -> float:
    scale = loss_scale(runner.user_optimizer)
    return 1.0 if scale is None else float(scale)
