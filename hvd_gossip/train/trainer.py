"""The training loop: one for every algorithm, graph and task, on MPI ranks and in the simulator."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, NoReturn

from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.schedules import fingerprint, needs_feedback
from hvd_gossip.membership import link
from hvd_gossip.metrics.dispersion import MEASURES
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.train import config as configuration, norms, recipe
from hvd_gossip.train.backends import initial_model
from hvd_gossip.train.backends.base import Backend
from hvd_gossip.train.backends.optimizer_layout import OptimizerLayout, check_same_layout
from hvd_gossip.train.config import parse_failures, warn_of_late_failures
from hvd_gossip.train.divergence import DivergenceCheck
from hvd_gossip.train.extension import loaded_files
from hvd_gossip.train.final_model import write_final_model
from hvd_gossip.train.interruptions import (
    DIVERGED_STATUS,
    EXIT_STATUS,
    Interruptions,
    Request,
    StopCheck,
    StoppedError,
    parse_interval,
)
from hvd_gossip.train.optimizers import closest_builtin
from hvd_gossip.train.options import OWN
from hvd_gossip.train.own_recipe import OwnScheduler, hyperparameters
from hvd_gossip.train.process_group import from_first
from hvd_gossip.train.records.checkpoint import Checkpoints, Position, Saved, Stage, complete_checkpoints, read_files
from hvd_gossip.train.records.checksums import check_finished, record_checksums
from hvd_gossip.train.records.data_record import describe_data, record_data
from hvd_gossip.train.records.entries import EpochState, cost_entries, empty_entries, probe_entries
from hvd_gossip.train.records.log import Recorder, copy_records, read
from hvd_gossip.train.records.merged import MERGED, is_current
from hvd_gossip.train.records.run_folder import CONFIG, read_config, save_about
from hvd_gossip.train.records.wall_time import TimeHints, time_entries
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils import accelerator

__all__ = ["TrainState", "Trainer"]


@dataclass
class TrainState:
    """The state of a run on one process.

    Attributes:
        replicas: models, optimizers, algorithm state and random numbers.
        lr_scheduler: sets the learning rate of each step.
        schedule: the graph of each round; one that follows measurements has a state too.
        epoch: epochs that are done.
        current: of the epoch that is not done yet.
    """

    replicas: Backend
    lr_scheduler: recipe.FactorScheduler | OwnScheduler
    schedule: Schedule
    epoch: int = 0
    current: EpochState = field(default_factory=EpochState)

    def begin_epoch(self, epoch: int, current: EpochState | None = None) -> None:
        """Go on at the beginning of an epoch, or after what other replicas have done of it."""
        self.epoch = epoch
        self.current = current or EpochState()
        self.replicas.stepper.step_count = steps = epoch * self.replicas.steps_per_epoch + self.current.step
        self.lr_scheduler.advance(steps)

    def state_dict(self) -> dict[str, Any]:
        """Return the state as values that `torch.load` reads with `weights_only`."""
        return {
            "replicas": self.replicas.state_dict(),
            "optimizer_layout": list(self.replicas.optimizer_layout),
            "lr_scheduler": self.lr_scheduler.state_dict(),
            "schedule": self.schedule.state_dict() if needs_feedback(self.schedule) else None,
            "current": asdict(self.current),
        }

    def load_state_dict(self, state: Mapping[str, Any], epoch: int) -> None:
        """Continue bit for bit where `state_dict` was taken.

        Args:
            state: what `state_dict` returned.
            epoch: the epochs that were done then.
        """
        self.replicas.load_state_dict(state["replicas"])
        self.lr_scheduler.load_state_dict(state["lr_scheduler"])
        if needs_feedback(self.schedule):
            self.schedule.load_state_dict(state["schedule"])
        self.epoch = epoch
        self.current = read_epoch_state(state)


def read_epoch_state(state: Mapping[str, Any]) -> EpochState:
    current = state["current"]
    return EpochState(**{**current, "traffic": Traffic(**current["traffic"])})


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
        # Checksums are those of the samples as they are loaded, before their batches are fitted to the model.
        self._loaded_task = parts.task
        self.folder, self.epochs, self.steps = Path(config.run), config.epochs, backend.steps_per_epoch
        steps, count = self.steps * self.epochs, lambda: backend.replicas
        if self.group.rank == 0:
            warn_of_late_failures(parse_failures(config.failures, config.n), steps)
        averaged = parts.scaling_neighbors(self.steps)
        self._peak_lr, self._lr_reason = recipe.peak_rate(config, parts.task.recipe, self.steps, averaged)
        factor = recipe.factor(config.lr, config.n, self.steps, steps, count, averaged)
        scheduler = self.group.run_collectively(lambda: self._build_scheduler(factor))
        self.state = TrainState(backend, scheduler, parts.schedule)
        self._divergence = DivergenceCheck(parts, backend, scheduler.rate_of)
        self._steps_between, self._seconds_between = parse_interval(config.checkpoint_every)
        own = hyperparameters(backend.optimizer) if config.optimizer.name == OWN else {}
        self._recorder = Recorder(self.group, config, self.steps, self.task, own)
        self._epoch_samples = parts.epoch_samples
        self._hints = TimeHints(config, backend.loader.workers)
        self._algorithm = parts.algorithm

    def _build_scheduler(self, factor: Callable[[int], float]) -> recipe.FactorScheduler | OwnScheduler:
        if self.config.lr.decay == OWN:
            return OwnScheduler(self.config, self.task, self.backend.optimizer, self.steps * self.epochs, factor)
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
            self._checkpoints = self._open_folder()
            if from_first(self.group, self._is_done_without_checkpoints):
                self._compare_inputs(self.folder, self.epochs)
                recorder.say(f"all {self.epochs} epochs are already done; no checkpoint was kept")
                self._show_kept_model()
                return self.folder
            self._resume()
            was_done = state.epoch >= self.epochs
            self.group.run_collectively(lambda: recorder.open(state.epoch, state.current.step))
            self._follow_stored_scores()
            self._interruptions = Interruptions(
                lambda: self.group.rank == 0,
                backend.compare_requests,
                self._seconds_between,
                self._divergence.is_seen,
                self._describe_saved,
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
                if was_done and from_first(self.group, self._keeps_model):
                    self._show_kept_model()
                elif config.merge is not False:
                    self._merge()
            if not config.keep_checkpoints:
                self._checkpoints.remove_all()
            self.group.barrier()
            return self.folder

    def _follow_stored_scores(self) -> None:
        """Give a scheduler that follows evaluations those of the epochs that are done."""
        scheduler = self.state.lr_scheduler
        if isinstance(scheduler, OwnScheduler) and scheduler.follows_scores:
            path = self.folder / "metrics.jsonl"
            scheduler.follow(from_first(self.group, lambda: list(map(scheduler.score_of, read(path)))))

    def _keeps_model(self) -> bool:
        """Return whether a run that had ended before has its model already."""
        return is_current(self.folder / MERGED, self.epochs)

    def _show_kept_model(self) -> None:
        if self.group.rank:
            return
        if (self.folder / MERGED).exists():
            print(f"model: {self.folder / MERGED}", flush=True)
        elif self.config.merge is not False and complete_checkpoints(self._checkpoints.folder):
            print(f"model: not written; use hvd-gossip export {self.folder}", flush=True)

    def _merge(self) -> None:
        """Write the mean of all replicas and its score to the run folder."""
        try:
            record = write_final_model(
                self.backend, self.config, StopCheck(self.group, self._interruptions.wants_to_stop)
            )
        except StoppedError:
            self._stop(self.epochs)
        self._divergence.warn_of_average(record, "merged")

    def _describe_saved(self) -> str:
        """Return what a run that is interrupted now has on the disk."""
        if not (saved := complete_checkpoints(self._checkpoints.folder)):
            return f"{self.folder}: interrupted before its first checkpoint."
        return f"{self.folder}: interrupted. The last checkpoint is from {saved[-1][0].describe(self.epochs)}."

    def _saved_state(self) -> dict[str, Any]:
        return {**self.state.state_dict(), "first_loss": self._divergence.first_loss}

    def _run_epoch(self, epoch: int) -> None:
        """Train, evaluate, record and save an epoch, or what is left of it."""
        current = self.state.current
        begin = time.perf_counter() - current.seconds
        if not current.step:
            current.lr = self.backend.optimizer.param_groups[0]["lr"]
        while request := self._take_steps(epoch):
            self._interrupt(epoch, request)
        costs = self._costs(self.steps)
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
            self.group.warn_on_rank_0(scheduler.warn_if_stopped)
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
        record |= time_entries(self.group, time.perf_counter() - begin, evaluation, checkpoints.reset_seconds())
        # A checkpoint counts only after its record, without which it could not be resumed.
        self._recorder.take_over(state.epoch - 1)
        self._recorder.epoch(record)
        checkpoints.finish()
        if hint := self._hints.after(record):
            self._recorder.say(hint)
        if stops and not is_last:
            self._stop(state.epoch)

    def _is_done_without_checkpoints(self) -> bool:
        """Return whether the run has ended before, and has removed its checkpoints as it was told.

        Raises:
            ValueError: it has, and shall be merged now.
        """
        is_told = 0 in (self.config.keep_checkpoints, read_config(self.folder / CONFIG)["keep_checkpoints"])
        if not is_told or complete_checkpoints(self._checkpoints.folder):
            return False
        records = read(self.folder / "metrics.jsonl")
        is_done = len(records) == self.epochs and "diverged" not in records[-1]
        if is_done and self.config.merge and not (self.folder / MERGED).exists():
            raise ValueError(f"--merge needs a checkpoint, but {self.folder} kept none. Train again in another folder.")
        return is_done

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
            if log:
                log.step(backend.position, lr, backend.epoch_samples / self.steps, backend.measure_step)
            request = self._request_after_step()
            if request and backend.has_common_steps:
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
        self.state.current.data_seconds += self.backend.reset_data_seconds()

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
        record |= backend.results(epoch, is_evaluated, StopCheck(self.group, self._interruptions.wants_to_stop))
        record |= probe_entries(current.probes)
        if backend.stepper.feedback:
            # The metric of a task may have one of these names.
            record = record | backend.stepper.feedback.summary() | record
        if recorded := backend.norms.gather(self.group, epoch + 1):
            norms.save(self.folder / "norms", recorded)
        record |= {"norms_seconds_per_step": backend.norms.reset_seconds() / self.steps, **norms.dispersion(recorded)}
        return record | self._choose_graph(record) | backend.details()

    def _costs(self, steps: int) -> dict[str, Any]:
        """Return what so many steps of the epoch have cost."""
        samples = self.backend.epoch_samples * steps // self.steps
        return cost_entries(self.group, self.state.current, steps, samples)

    def _choose_graph(self, record: dict[str, Any]) -> dict[str, Any]:
        """Let a schedule that follows measurements choose the next graph, alike on all processes; return entries."""
        schedule, measured = self.state.schedule, record["consensus_distance"]
        if not needs_feedback(schedule):
            return {}
        if schedule.measure in MEASURES:
            measured = self.group.bcast(record.get("dispersion", {}).get(schedule.measure))
        decision = schedule.decide(record["epoch"], measured)
        if self.config.lr.scaling in ("effective", "neighbors"):
            self.state.lr_scheduler.advance(self.backend.position)
        return {"next_neighbors": decision.k, "measured": measured, "reason": decision.reason}

    def _interrupt(self, epoch: int, request: Request) -> None:
        """Save a checkpoint within the epoch, and end the run where a signal asks for it, or where it has diverged."""
        if request is Request.END_DIVERGED:
            self._end_diverged(epoch)
        elif request is Request.STOP:
            self._stop(epoch)
        else:
            self._checkpoints.start(self._position(epoch), self._saved_state())
            if not self.backend.has_common_steps:
                self._checkpoints.finish()

    def _position(self, epoch: int) -> Position:
        return Position(epoch, max(self.group.allgather(self.state.current.step)))

    def _stop(self, epoch: int) -> NoReturn:
        """Save a checkpoint and exit. If the epoch has no steps left, the resumed run begins with its evaluation."""
        position = self._position(epoch)
        self._checkpoints.save(position, self._saved_state())
        self._recorder.close()
        if self.group.rank == 0 and not link.folder():
            print(
                f"{self.folder}: stopped by a signal after {position.describe(self.epochs)}, saved in "
                f"{self._checkpoints.reset_seconds():.1f} s. Run the same command again to resume.",
                flush=True,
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
            print(f"{self.folder}: diverged, {what}. {advice}.", file=sys.stderr, flush=True)
        if not is_ended:
            return
        self._checkpoints.finish()
        record = {"epoch": epoch + 1, "step": epoch * self.steps + current.step, "lr": current.lr}
        record |= empty_entries(self.task.metric) | self._costs(max(1, current.step))
        record |= time_entries(self.group, current.seconds, 0.0, self._checkpoints.reset_seconds())
        if self._recorder.log:
            self._recorder.log.write({**record, "diverged": found.entry()})
        self._recorder.close()
        self.group.barrier()
        sys.exit(DIVERGED_STATUS)

    def _open_folder(self) -> Checkpoints:
        """Claim the run folder, save the configuration in it, and return its checkpoints."""
        # Files of edges and of data may be others by now.
        identity = {**configuration.identity(self.config), "edges and weights": fingerprint(self.state.schedule)}
        identity |= {"simulated": self.backend.is_simulated, "the number of training samples": len(self.task.train)}
        from_first(self.group, self._claim_folder)
        size = 1 if self.backend.is_simulated else self.config.n or 0
        return Checkpoints(self.group, self.folder / "checkpoints", identity, size, self.config.keep_checkpoints)

    def _claim_folder(self) -> None:
        if self.config.keep_epochs and self.config.init_from and not (self.folder / CONFIG).exists():
            # The part after a finished run is refused before it has a folder.
            origin = Path(self.config.init_from).expanduser()
            if initial_model.newest(origin)[0].epoch >= self.epochs:
                check_finished(origin, self._loaded_task, loaded_files(self.config.extension))
        self._recorder.claim()
        self._recorder.say(f"training on {self.backend.device_text}")
        self._describe_computation()
        self._recorder.say(self.backend.describe_method())
        self._recorder.say(f"peak learning rate {self._peak_lr:.3g} ({self._lr_reason})")
        if omitted := self.backend.omitted:
            names = ", ".join(omitted[:3]) + ", …" * (len(omitted) > 3)
            self._recorder.say(f"{len(omitted)} tensors are frozen, because the optimizer leaves them out: {names}")
        record_data(self.folder, self.task)
        if self.task.summary is not None:
            # These lines are no progress display: the logs of an experiment's runs need them too.
            for line in describe_data(self.task.summary, self.config.data.validation is not None):
                print(f"{self.folder}: {line}", flush=True)
        save_about(
            self.folder,
            self.task,
            self.backend.model,
            self.config.n or 1,
            self.backend.is_simulated,
            self._algorithm,
            loaded_files(self.config.extension),
            self.backend.allreduce_backend,
            peak_lr=self._peak_lr,
            epoch_samples=self._epoch_samples,
            closest_optimizer=closest_builtin(self.backend.optimizer),
        )

    def _compare_inputs(self, origin: Path | None, done: int) -> None:
        """Compare code and data with those of the run that has trained the epochs that are done, and record them."""
        extension = loaded_files(self.config.extension)
        if origin and done >= self.epochs:
            from_first(self.group, lambda: check_finished(origin, self._loaded_task, extension))
        if origin != self.folder or done < self.epochs:
            from_first(self.group, lambda: record_checksums(self.folder, self._loaded_task, extension, origin, done))

    def _describe_computation(self) -> None:
        """Print what the options mean on this machine. The logs of an experiment's runs need this line too."""
        computation = self.backend.computation
        workers = self.backend.loader.workers
        is_fitted = self.config.data.workers is None and self.task.recipe.workers
        if workers or is_fitted or not computation.is_plain or self.config.precision != "fp32":
            reason = " (fitted to the spare cores)" if is_fitted else ""
            print(f"{self.folder}: computing with {computation}; data loader workers: {workers}{reason}", flush=True)

    def _resume(self) -> None:
        """Load the newest checkpoint; without one, the epochs of the run that this one starts from may count."""
        state = self.state
        if saved := self._checkpoints.load():
            epoch, step = saved.position
            self.group.run_collectively(lambda: self._check_fit(saved))
            self._compare_inputs(self.folder, epoch)
            state.load_state_dict(saved.state, epoch)
            self._divergence.first_loss = saved.state.get("first_loss")
            if self.backend.start_new_replicas(saved.size):
                step = 0
                state.begin_epoch(epoch)
            within = f", and {step} steps of the next one" if step else ""
            self._recorder.say(f"{epoch} of {self.epochs} epochs are already done{within}")
        elif self.config.keep_epochs and self.config.init_from:
            run = Path(self.config.init_from).expanduser()
            # The learning rate may depend on the number of neighbors, so the decisions come first.
            if needs_feedback(state.schedule):
                decisions = from_first(self.group, lambda: initial_model.stored_decisions(run, self.config.graph))
                if decisions is not None:
                    state.schedule.load_state_dict(decisions)
            state.begin_epoch(*from_first(self.group, lambda: self._find_position(run)))
            self._compare_inputs(run, state.epoch)
            if self.group.rank == 0:
                copy_records(run, self.folder, state.epoch)
            end = "" if state.epoch < self.epochs else "; no epochs remain"
            within = f", at step {state.current.step} of the next one" if state.current.step else ""
            self._recorder.say(f"continuing after {state.epoch} epochs of {run}{within}{end}")
        else:
            self._compare_inputs(None, 0)

    def _check_fit(self, saved: Saved) -> None:
        """Check that a checkpoint is of the model that the task builds now."""
        try:
            self.backend.check_state(saved.state["replicas"])
            if "optimizer_layout" in saved.state:
                check_same_layout(OptimizerLayout(*saved.state["optimizer_layout"]), self.backend.optimizer_layout)
        except ValueError as error:
            raise ValueError(
                f"{self.folder} was trained with a different model than {self.config.task} builds now: {error}. "
                f"Restore the model, or choose another folder with --run and start it with --init_from {self.folder}."
            ) from error

    def _find_position(self, run: Path) -> tuple[int, EpochState | None]:
        """Return the epochs that another run has done. An elastic run also keeps the samples done of the next one."""
        (epoch, step), place = initial_model.newest(run)
        if not (step and self.config.elastic and self.backend.has_common_steps and epoch < self.epochs):
            return min(epoch, self.epochs), None
        saved = configuration.flat(read_config(run / CONFIG))
        samples = step * saved["n"] * saved["data.batch_size"] * saved["data.accumulation"]
        current = read_epoch_state(next(read_files(place)))
        assert self.config.n
        current.step = min(samples // (self.config.n * self.config.data.step_samples), self.steps - 1)
        return epoch, current
