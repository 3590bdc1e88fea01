"""The training loop: one for every algorithm, graph and task, on MPI ranks and in the simulator."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from typing import Any, NoReturn

from hvd_gossip.graphs.adaptive import needs_feedback
from hvd_gossip.membership import link
from hvd_gossip.migrations.runs import Conventions
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.train import adaptive_graph, config as configuration, norms, recipe
from hvd_gossip.train.backends.base import Backend
from hvd_gossip.train.backends.optimizer_layout import settings_of
from hvd_gossip.train.config import parse_failures, warn_of_late_failures
from hvd_gossip.train.divergence import DivergenceCheck
from hvd_gossip.train.final_model import show_kept_model, write_final_model
from hvd_gossip.train.interruptions import (
    DIVERGED_STATUS,
    EXIT_STATUS,
    Interruptions,
    Request,
    StopCheck,
    StoppedError,
    parse_interval,
)
from hvd_gossip.train.options import OWN
from hvd_gossip.train.own_recipe import OwnScheduler, hyperparameters
from hvd_gossip.train.process_group import from_first
from hvd_gossip.train.records.checkpoint import Position, Stage, complete_checkpoints
from hvd_gossip.train.records.entries import EpochState, cost_entries, empty_entries, probe_entries
from hvd_gossip.train.records.log import Recorder, read
from hvd_gossip.train.records.merged import MERGED, is_current
from hvd_gossip.train.records.wall_time import TimeHints, time_entries
from hvd_gossip.train.setup import Setup
from hvd_gossip.train.start import RunStart
from hvd_gossip.train.state import TrainState
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.terminal import printable

__all__ = ["Trainer"]

CHECKPOINT_MINUTES = 10.0
"""The most training that an interruption loses by default."""


class Trainer:
    """Trains replicas, evaluates them, and keeps the run folder.

    Args:
        parts: configuration, task, algorithm and schedule.
        backend: the replicas.
    """

    def __init__(self, parts: Setup, backend: Backend) -> None:
        config = parts.config
        assert config.run is not None and config.epochs is not None and config.n is not None
        self.config, self.task, self.backend, self.group = config, backend.task, backend, backend.group
        self.folder, self.epochs, self.steps = Path(config.run), config.epochs, backend.steps_per_epoch
        steps, count = self.steps * self.epochs, lambda: backend.replicas
        if self.group.rank == 0:
            warn_of_late_failures(parse_failures(config.failures, config.n), steps)
        averaged = parts.scaling_neighbors(self.steps)
        self._peak_rate = recipe.peak_rate(config, parts.task.recipe, self.steps, averaged)
        factor = recipe.factor(config.lr, config.n, self.steps, steps, count, averaged)
        settings = settings_of(backend.optimizer) if config.optimizer.name == OWN else {}
        scheduler = self.group.run_collectively(lambda: self._build_scheduler(factor, parts.conventions))
        self.state = TrainState(backend, scheduler, parts.schedule, settings)
        self._algorithm = parts.algorithm
        self._divergence = DivergenceCheck(parts, backend, scheduler.rate_of)
        self._steps_between, self._seconds_between = parse_interval(config.checkpoint_every)
        if config.checkpoint_every is None:
            self._seconds_between = 60 * max(CHECKPOINT_MINUTES, config.checkpoint_gap or 0)
        self._recorder = Recorder(self.group, config, self.steps, self.task, self._hyperparameters())
        self._start = RunStart(parts, self.state, self._recorder)
        self._hints = TimeHints(config, backend.loader.workers)

    def _hyperparameters(self) -> dict[str, Any]:
        return hyperparameters(self.backend.optimizer) if self.config.optimizer.name == OWN else {}

    def _build_scheduler(
        self, factor: Callable[[int], float], conventions: Conventions
    ) -> recipe.FactorScheduler | OwnScheduler:
        if self.config.lr.decay == OWN:
            steps = self.steps * self.epochs
            optimizer = self.backend.optimizer
            return OwnScheduler(self.config, self.task, optimizer, steps, factor, conventions.validates_plateaus)
        return recipe.FactorScheduler(self.backend.optimizer, factor)

    def run(self) -> Path | None:
        """Train all epochs that are not done yet, and return the run folder.

        Returns:
            None after an epoch at whose end replicas are missing that shall be replaced before the next one.

        Raises:
            SystemExit: on every process, with status 75, after a signal to stop; the state is saved.
        """
        config, backend, state = self.config, self.backend, self.state
        with self._recorder as recorder:
            self._checkpoints = self._start.open_folder(*self._peak_rate)
            if self._start.is_done_without_checkpoints():
                show_kept_model(self.group, config)
                return self.folder
            self._resume()
            was_done = state.epoch >= self.epochs
            self.group.run_collectively(lambda: recorder.open(state.epoch, state.current.step))
            self._follow_stored_scores()
            self._interruptions = Interruptions(
                lambda: self.group.rank == 0,
                backend.compare_requests,
                wants_checkpoint=self._wants_checkpoint,
                has_diverged=self._divergence.is_seen,
                describe_saved=self._describe_saved,
            )
            with self._interruptions:
                for epoch in range(state.epoch, self.epochs):
                    self._run_epoch(epoch)
                    if config.on_failure == "replace" and backend.replicas < (config.n or 0):
                        # The new ranks start from a checkpoint, which the gap or a late death may have prevented.
                        self._checkpoints.save(Position(state.epoch), self._saved_state())
                        break
                recorder.take_over(state.epoch)
                recorder.close()
                if state.epoch < self.epochs:
                    return None
                if was_done and from_first(self.group, lambda: is_current(self.folder / MERGED, self.epochs)):
                    show_kept_model(self.group, config)
                elif config.merge is not False:
                    self._merge()
            if not config.keep_checkpoints:
                self._checkpoints.remove_all()
            self.group.barrier()
            return self.folder

    def _resume(self) -> None:
        saved = self._checkpoints.load()
        self._start.resume(saved)
        if saved:
            self._divergence.first_loss = saved.state["first_loss"]
        if not self.state.optimizer_settings:
            # An edit could not be refused, so the log has to show what the checkpoint has restored.
            self._recorder.hyperparameters = self._hyperparameters()

    def _follow_stored_scores(self) -> None:
        """Give a scheduler that follows evaluations those of the epochs that are done."""
        scheduler = self.state.lr_scheduler
        if isinstance(scheduler, OwnScheduler) and scheduler.follows_scores:
            path = self.folder / "metrics.jsonl"
            scheduler.follow(from_first(self.group, lambda: list(map(scheduler.score_of, read(path)))))

    def _merge(self) -> None:
        """Write the mean of all replicas and its score to the run folder."""
        try:
            record = write_final_model(
                self.backend, self.config, StopCheck(self.group, self._interruptions.wants_to_stop)
            )
        except StoppedError:
            self._stop(self.epochs)
        self._divergence.warn_of_average(record, "merged")
        if self._recorder.log:
            self._recorder.log.merged(record)

    def _describe_saved(self) -> str:
        """Return what a run that is interrupted now has on the disk."""
        folder = printable(str(self.folder))
        if not (saved := complete_checkpoints(self._checkpoints.folder)):
            return f"{folder}: interrupted before its first checkpoint."
        return f"{folder}: interrupted. The last checkpoint is from {saved[-1][0].describe(self.epochs)}."

    def _saved_state(self) -> dict[str, Any]:
        self._recorder.flush()
        return {**self.state.state_dict(), "first_loss": self._divergence.first_loss}

    def _run_epoch(self, epoch: int) -> None:
        """Train, evaluate, record and save an epoch, or what is left of it."""
        current = self.state.current
        begin = time.perf_counter() - current.seconds
        if not current.step:
            current.lr = self.backend.optimizer.param_groups[0]["lr"]
        while request := self._take_steps(epoch):
            self._interrupt(epoch, request)
        costs = self._costs(self.backend.epoch_samples)
        trained = time.perf_counter()
        try:
            record = self._measure(epoch) | costs
        except StoppedError:
            self._stop(epoch)
        evaluation = time.perf_counter() - trained
        self._recorder.take_over(epoch)
        if self._divergence.is_in(record):
            self._end_diverged(epoch)
        self._divergence.warn_of_epoch(record)
        if isinstance(scheduler := self.state.lr_scheduler, OwnScheduler):
            scheduler.follow([scheduler.score_of(record)])
        self._end_epoch(record, begin, evaluation)

    def _end_epoch(self, record: dict[str, Any], begin: float, evaluation: float) -> None:
        """Write the record with the epoch's times, and a checkpoint if one is due."""
        state = self.state
        checkpoints = self._checkpoints
        state.epoch += 1
        state.current = EpochState()
        checkpoints.finish()
        is_last = state.epoch == self.epochs
        is_due = is_last or checkpoints.minutes_since_last >= (self.config.checkpoint_gap or 0)
        saves, stops = self.group.allreduce_sum([is_due, self._interruptions.wants_to_stop()], "end the epoch")
        if saves or stops:
            checkpoints.write(Position(state.epoch), self._saved_state())
        record |= time_entries(self.group, time.perf_counter() - begin, evaluation, checkpoints.waiting.reset())
        # A checkpoint counts only after its record, without which it could not be resumed.
        self._recorder.take_over(state.epoch - 1)
        self._recorder.epoch(record)
        checkpoints.finish()
        if hint := self._hints.after(record):
            self._recorder.say(hint)
        if stops and not is_last:
            self._stop(state.epoch)

    def _take_steps(self, epoch: int) -> Request:
        """Take the steps of one epoch that are not done yet; return what interrupts it, or nothing at its end."""
        backend, current, log = self.backend, self.state.current, self._recorder.log
        begin = self._now() - current.seconds
        before = backend.stepper.traffic.since(current.traffic)
        backend.start_epoch(epoch, current.step)
        if log:
            log.begin(epoch + 1, current.step, backend.position)
        while backend.load_batches():
            step = epoch * self.steps + current.step
            lr = backend.optimizer.param_groups[0]["lr"]
            if self.config.probe_every and step % self.config.probe_every == 0:
                probe = backend.probe(lr)
                current.probes.append({"step": step, **probe._asdict()})
            backend.step()
            self.state.lr_scheduler.advance(backend.position)
            current.step += 1
            current.steps_taken += 1
            if log:
                log.step(backend.position, lr, backend.epoch_samples / self.steps, backend.measure_step)
            request = self._request_after_step()
            if request and backend.has_common_steps:
                backend.wait_for_averages()
                self._count_costs(begin, before)
                self._interrupt(epoch, request)
            elif request:
                break
        request = backend.finish_epoch()
        self._count_costs(begin, before)
        return request

    def _now(self) -> float:
        """Return the time at which a GPU has completed the steps so far."""
        for parameter in islice(self.backend.model.parameters(), 1):
            accelerator.wait(parameter)
        return time.perf_counter()

    def _count_costs(self, begin: float, before: Traffic) -> None:
        """Note the time and the traffic of the epoch so far."""
        self.state.current.seconds = self._now() - begin
        self.state.current.traffic = self.backend.stepper.traffic.since(before)
        self.state.current.data_seconds += self.backend.shards.waiting.reset()
        self.state.current.norms_seconds += self.backend.norms.seconds.reset()

    def _wants_checkpoint(self) -> bool:
        """Return whether this process asks for a checkpoint by the clock, in the vote that also looks for signals."""
        # At its own pace, process 0 may have ended its epoch long before the others.
        may_ask = self.group.rank == 0 or not self.backend.has_common_steps
        return may_ask and self._checkpoints.claim_turn(self._seconds_between)

    def _request_after_step(self) -> Request:
        """Return whether all processes shall save a checkpoint now, or end the run."""
        is_due = bool(self._steps_between and self.state.current.step % self._steps_between == 0)
        is_asked = is_due and not self.backend.has_common_steps
        request, stage = self._interruptions.after_step(is_asked, self._checkpoints.stage)
        if stage == Stage.WRITTEN:
            self._checkpoints.finish()
        return max(request, Request.SAVE) if is_due and self.backend.has_common_steps else request

    def _measure(self, epoch: int) -> dict[str, Any]:
        """Return the record of an epoch; save its norms, and let the next graph follow from what was measured."""
        backend, current = self.backend, self.state.current
        record: dict[str, Any] = {"epoch": epoch + 1, "step": (epoch + 1) * self.steps, "lr": current.lr}
        is_evaluated = configuration.is_evaluated(epoch + 1, self.config.evaluate_every, self.epochs)
        check = StopCheck(self.group, self._interruptions.wants_to_stop)
        record |= backend.results(epoch, is_evaluated, check)
        scheduler = self.state.lr_scheduler
        if is_evaluated and isinstance(scheduler, OwnScheduler) and scheduler.validates:
            record["validation"] = backend.validation_results(epoch, check)
        record |= probe_entries(current.probes) | backend.quantity_entries()
        if backend.stepper.feedback:
            # The metric of a task may have one of these names.
            record = record | backend.stepper.feedback.summary() | record
        if recorded := backend.norms.gather(self.group, epoch + 1, backend.unscored):
            norms.save(self.folder / "norms", recorded)
        norms_seconds = current.norms_seconds + backend.norms.seconds.reset()
        record |= {"norms_seconds_per_step": norms_seconds / max(1, current.steps_taken), **norms.dispersion(recorded)}
        return record | self._choose_graph(record) | backend.details()

    def _costs(self, samples: int) -> dict[str, Any]:
        return cost_entries(self.group, self.state.current, samples, self.backend.nodes)

    def _choose_graph(self, record: dict[str, Any]) -> dict[str, Any]:
        """Let a schedule that follows measurements choose the next graph, alike on all processes; return entries."""
        schedule = self.state.schedule
        if not needs_feedback(schedule):
            return {}
        entries = adaptive_graph.decide(schedule, self._algorithm, record, self.backend.stepper.step_count, self.group)
        if self.config.lr.scaling in ("effective", "neighbors"):
            self.state.lr_scheduler.advance(self.backend.position)
        return entries

    def _interrupt(self, epoch: int, request: Request) -> None:
        """Save a checkpoint within the epoch, and end the run where a signal asks for it, or where it has diverged."""
        if request is Request.END_DIVERGED:
            self._end_diverged(epoch)
        elif request is Request.STOP:
            self._stop(epoch)
        elif self.backend.has_common_steps and not self.backend.is_simulated:
            self._checkpoints.start(self._position(epoch), self._saved_state())
        else:
            # Writing in the background needs common steps to end, and a copy, which a simulation may have no room for.
            self._checkpoints.save(self._position(epoch), self._saved_state())

    def _position(self, epoch: int) -> Position:
        position = Position(epoch, max(self.group.allgather(self.state.current.step)))
        # The fastest replica may have finished its steps, or died, while the others go on.
        return position if self.backend.has_common_steps else self._checkpoints.after_newest(position)

    def _stop(self, epoch: int) -> NoReturn:
        """Save a checkpoint and exit. If the epoch has no steps left, the resumed run begins with its evaluation."""
        position = self._position(epoch)
        self._checkpoints.save(position, self._saved_state())
        self._recorder.close()
        if not link.folder():
            self._recorder.say(
                f"stopped by a signal after {position.describe(self.epochs)}, saved in "
                f"{self._checkpoints.waiting.reset():.1f} s. Run the same command again to resume.",
                always=True,
            )
        is_interrupted = any(self.group.allgather(self._interruptions.is_interrupted))
        link.note(has_left=True, is_preempted=self._interruptions.has_signal)
        sys.exit(128 + signal.SIGINT if is_interrupted else EXIT_STATUS)

    def _end_diverged(self, epoch: int) -> None:
        """Tell that the run has diverged, and end it on all processes unless it shall go on."""
        current = self.state.current
        found = self._divergence.locate(epoch * self.steps, current.step)
        is_ended = self.config.on_divergence == "stop"
        if self.group.rank == 0:
            what, advice = self._divergence.explain(found, epoch)
            advice = advice if is_ended else "Training continues"
            self._recorder.say(f"diverged, {what}. {advice}.", always=True, file=sys.stderr)
        if not is_ended:
            return
        self._checkpoints.finish()
        record = {"epoch": epoch + 1, "step": epoch * self.steps + current.step, "lr": current.lr}
        record |= empty_entries(self.task.metric) | self._costs(self.backend.epoch_samples * current.step // self.steps)
        record |= time_entries(self.group, current.seconds, 0.0, self._checkpoints.waiting.reset())
        if self._recorder.log:
            self._recorder.log.write({**record, "diverged": found.entry()})
        self._recorder.close()
        self.group.barrier()
        sys.exit(DIVERGED_STATUS)
