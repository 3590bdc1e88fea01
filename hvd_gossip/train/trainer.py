"""The training loop: one for every algorithm, graph and task, on MPI ranks and in the simulator."""

from __future__ import annotations

import sys
import time
import warnings
from pathlib import Path
from typing import IO, Any

from torch.optim.lr_scheduler import LambdaLR

from hvd_gossip.graphs import Topology
from hvd_gossip.graphs.schedules import fingerprint
from hvd_gossip.train import (
    config as configuration,
    divergence,
    epoch_record,
    initial_model,
    log,
    lr_schedule,
    merge,
    norms,
    run_folder,
    run_info,
)
from hvd_gossip.train.backends.base import Backend
from hvd_gossip.train.checkpoint import Checkpoints, Position, Stage
from hvd_gossip.train.divergence import DivergenceCheck
from hvd_gossip.train.failures import parse_failures, warn_of_late
from hvd_gossip.train.graph_feedback import choose_graph
from hvd_gossip.train.interruptions import DIVERGED_STATUS, EXIT_STATUS, Interruptions, Request, parse_interval
from hvd_gossip.train.log import Log
from hvd_gossip.train.process_group import from_first
from hvd_gossip.train.setup import Setup
from hvd_gossip.train.state import EpochState, TrainState

__all__ = ["Trainer"]


class Trainer:
    """Trains replicas, evaluates them, and keeps the run folder.

    Args:
        parts: configuration, task, algorithm and schedule.
        backend: the replicas.
    """

    def __init__(self, parts: Setup, backend: Backend) -> None:
        config = parts.config
        assert config.run is not None and config.epochs is not None and config.n is not None
        self.config, self.task, self.backend, self.group = config, parts.task, backend, backend.group
        self.folder, self.epochs, self.steps = Path(config.run), config.epochs, backend.steps_per_epoch
        steps, count = self.steps * self.epochs, lambda: backend.replicas
        if self.group.rank == 0:
            warn_of_late(parse_failures(config.failures, config.n), steps)
        factor = lr_schedule.factor(config.lr, config.n, self.steps, steps, count)
        self.state = TrainState(backend, LambdaLR(backend.optimizer, factor), parts.schedule)
        rate = float(self.state.lr_scheduler.base_lrs[0])
        self._divergence = DivergenceCheck(parts, backend, lambda step: rate * factor(step))
        self._steps_between, self._seconds_between = parse_interval(config.checkpoint_every)
        self._lock: IO[str] | None = None
        self._log: Log | None = None
        self._last_record: dict[str, Any] = {}

    def run(self) -> Path | None:
        """Train all epochs that are not done yet, and return the run folder.

        Returns:
            None after an epoch at whose end replicas are missing that shall be replaced before the next one.

        Raises:
            SystemExit: on every process, with status 75, after a signal to stop; the state is saved.
        """
        try:
            return self._run()
        finally:
            # Another run in this process, or the next part of this one, may use the folder.
            if self._lock:
                self._lock.close()

    def _run(self) -> Path | None:
        self._checkpoints = self._open_folder()
        self._resume()
        self._log = self.group.run_collectively(self._open_log)
        compare = self.backend.compare_requests
        is_first, has_diverged = (lambda: self.group.rank == 0), self._divergence.is_seen
        with Interruptions(is_first, compare, self._seconds_between, has_diverged) as self._interruptions:
            for epoch in range(self.state.epoch, self.epochs):
                self._run_epoch(epoch)
                if self.config.on_failure == "replace" and self.backend.replicas < (self.config.n or 0):
                    break
        # Process 0 may have died before it has written the last record.
        self._take_over_log()
        if self._log:
            self._log.close()
        if self.state.epoch < self.epochs:
            return None
        if self.config.merge:
            self._merge()
        self.group.barrier()
        return self.folder

    def _run_epoch(self, epoch: int) -> None:
        """Train an epoch, or what is left of it, and write its record and a checkpoint."""
        if not self.state.current.step:
            self.state.current.lr = self.backend.optimizer.param_groups[0]["lr"]
        while request := self._take_steps(epoch):
            self._save_within(epoch, request)
        current = self.state.current
        record = {"epoch": epoch + 1, "step": (epoch + 1) * self.steps, "lr": current.lr}
        record |= self._results(epoch) | self._costs(self.steps)
        record |= self._decided(epoch, record["consensus_distance"])
        record |= self.backend.details()
        self._take_over_log()
        if self._divergence.is_in(record):
            self._end_diverged(epoch)
        self._divergence.warn_of_test_set(record)
        if self._log:
            self._log.epoch(record, self._drawn_topology(epoch))
        self._last_record = record
        # The record is written first: a checkpoint without its record could not be resumed.
        self.state.epoch, self.state.current = epoch + 1, EpochState()
        self._checkpoints.save(Position(epoch + 1), self.state.state_dict())

    def _take_steps(self, epoch: int) -> Request:
        """Take the steps of one epoch that are not done yet; return what interrupts it, or nothing at its end."""
        current = self.state.current
        if self._log:
            self._log.begin(epoch + 1, current.step)
        begin, before = time.perf_counter() - current.seconds, self.backend.traffic.since(current.traffic)
        self.backend.start_epoch(epoch, current.step)
        while self.backend.load_batches():
            self._probe(epoch * self.steps + current.step)
            self.backend.step()
            self.state.advance(self.backend.position)
            current.step += 1
            if self._log:
                self._log.step()
            request = self._request_after_step()
            if request and self.backend.has_common_steps:
                current.seconds, current.traffic = time.perf_counter() - begin, self.backend.traffic.since(before)
                self._save_within(epoch, request)
            elif request:
                break
        request = self.backend.finish_epoch()
        current.seconds, current.traffic = time.perf_counter() - begin, self.backend.traffic.since(before)
        return request

    def _probe(self, step: int) -> None:
        """Record a probe before a step, if one is due."""
        if self.config.probe_every and step % self.config.probe_every == 0:
            probe = self.backend.probe(self.backend.optimizer.param_groups[0]["lr"])
            self.state.current.probes.append({"step": step, **probe._asdict()})

    def _request_after_step(self) -> Request:
        """Return whether all processes shall save a checkpoint now, or end the run."""
        is_due = bool(self._steps_between and self.state.current.step % self._steps_between == 0)
        is_asked = is_due and not self.backend.has_common_steps
        request, stage = self._interruptions.after_step(is_asked, self._checkpoints.stage)
        if stage == Stage.WRITTEN:
            self._checkpoints.finish()
        return max(request, Request.SAVE) if is_due and self.backend.has_common_steps else request

    def _save_within(self, epoch: int, request: Request) -> None:
        """Save a checkpoint within the epoch, and end the run where a signal asks for it, or where it has diverged."""
        if request is Request.END_DIVERGED:
            self._end_diverged(epoch)
            return
        position = Position(epoch, max(self.group.allgather(self.state.current.step)))
        self._checkpoints.start(position, self.state.state_dict())
        if request is Request.STOP or not self.backend.has_common_steps:
            self._checkpoints.finish()
        if request is Request.STOP:
            self._stop(position)

    def _stop(self, position: Position) -> None:
        """End the run on all processes; the same command goes on from here."""
        if self._log:
            self._log.close()
        if self.group.rank == 0:
            print(
                f"{self.folder}: stopped by a signal after {position.epoch} of {self.epochs} epochs and "
                f"{position.step} steps, saved in {self._checkpoints.reset_seconds():.1f} s; the same command goes on "
                "from here",
                flush=True,
            )
        self.group.barrier()
        sys.exit(EXIT_STATUS)

    def _end_diverged(self, epoch: int) -> None:
        """Tell that the run has diverged, and end it on all processes unless it shall go on."""
        current = self.state.current
        found = self._divergence.locate(epoch * self.steps, current.step)
        is_ended = self.config.on_divergence == "stop"
        if self.group.rank == 0:
            what, advice = self._divergence.explain(found, epoch)
            advice = advice if is_ended else "it goes on"
            print(f"{self.folder}: diverged, {what}: {advice}", file=sys.stderr, flush=True)
        if not is_ended:
            return
        self._checkpoints.finish()
        record = {"epoch": epoch + 1, "step": epoch * self.steps + current.step, "lr": current.lr}
        record |= divergence.empty_entries(self.task.metric) | self._costs(max(1, current.step))
        if self._log:
            self._log.write({**record, "diverged": found._asdict()})
            self._log.close()
        self.group.barrier()
        sys.exit(DIVERGED_STATUS)

    def _results(self, epoch: int) -> dict[str, Any]:
        """Return what the replicas have reached in an epoch, evaluated where that is due."""
        is_evaluated = configuration.is_evaluated(epoch + 1, self.config.evaluate_every, self.epochs)
        metric = self.task.metric if is_evaluated else None
        return epoch_record.results(self.backend, epoch, metric, self.state.current.probes)

    def _costs(self, steps: int) -> dict[str, Any]:
        """Return what so many steps of the epoch have cost."""
        saving, samples = self._checkpoints.reset_seconds(), len(self.task.train) * steps // self.steps
        return epoch_record.costs(self.group, self.state.current, steps, saving, samples)

    def _decided(self, epoch: int, distance: float) -> dict[str, Any]:
        """Save the norms of this epoch, and let the graph of the next one follow from what was measured."""
        recorded = self.backend.norms.gather(self.group, epoch + 1)
        if recorded:
            norms.save(self.folder / "norms", recorded)
        decision = choose_graph(self.state.schedule, self.group, epoch + 1, recorded, distance)
        seconds = self.backend.norms.reset_seconds() / self.steps
        return {"norms_seconds_per_step": seconds, **norms.dispersion(recorded), **decision}

    def _drawn_topology(self, epoch: int) -> Topology | None:
        """Return the graph of the epoch's first round, where the algorithm uses it."""
        return None if self.backend.algorithm.centralized else self.state.schedule(epoch * self.steps, epoch)

    def _merge(self) -> None:
        """Save one model made of all replicas; the checkpoints keep these."""
        before, distance = self.backend.evaluate(self.epochs), self.backend.consensus_distance()
        model, sums = self.backend.merge(self.epochs)
        if self.group.rank == 0:
            record = merge.build_record(self.task, before, distance, sums)
            merge.save(model, record, self.folder)
            if self.config.progress != "none":
                print(merge.line(record, self.task.metric), flush=True)

    def _open_folder(self) -> Checkpoints:
        """Claim the run folder, save the configuration in it, and return its checkpoints."""
        # Files of edges and of data may be others by now.
        identity = {**configuration.identity(self.config), "edges and weights": fingerprint(self.state.schedule)}
        identity |= {"simulated": self.backend.is_simulated, "the number of training samples": len(self.task.train)}
        from_first(self.group, self._claim_folder)
        size = 1 if self.backend.is_simulated else self.config.n or 0
        return Checkpoints(self.group, self.folder / "checkpoints", identity, size)

    def _claim_folder(self) -> None:
        self._lock = run_folder.claim(self.folder, configuration.nested(self.config))
        if self.config.progress != "none":
            print(f"{self.folder}: trains on {self.backend.device_text}", flush=True)
        run_info.save(self.folder, run_info.collect(self.task, self.backend, self.config.n or 1))

    def _open_log(self) -> Log | None:
        """Open the records of the run on process 0."""
        if self.group.rank:
            return None
        return Log(self.folder, self.state.epoch, self.epochs, self.steps, self.config, self.task.metric)

    def _take_over_log(self) -> None:
        """Keep the records from now on, if process 0, which has done so, has died."""
        if self.group.rank or self._log:
            return
        log.complete_records(self.folder, self.state.epoch, self._last_record)
        self._lock, self._log = run_folder.lock(self.folder), self._open_log()

    def _resume(self) -> None:
        """Load the newest checkpoint, if there is one."""
        saved = self._checkpoints.load()
        if saved is None:
            if self.config.keep_epochs and self.config.init_from:
                self._continue(Path(self.config.init_from).expanduser())
            return
        position, state, size = saved
        self.state.load_state_dict(state, position.epoch)
        if self.backend.start_new_replicas(size):
            position = Position(position.epoch)
            self._begin_epoch(position.epoch)
        if self.group.rank == 0 and self.config.progress != "none":
            within = f", and {position.step} steps of the next one" if position.step else ""
            print(f"{self.folder}: {position.epoch} of {self.epochs} epochs are done already{within}", flush=True)

    def _begin_epoch(self, epoch: int) -> None:
        """Go on at the beginning of an epoch, of which nothing is done yet."""
        self.state.epoch, self.state.current = epoch, EpochState()
        self.backend.set_position(epoch * self.steps)
        with warnings.catch_warnings():
            # Torch expects a step of the optimizer before the first change of its rate.
            warnings.simplefilter("ignore", UserWarning)
            self.state.advance(epoch * self.steps)

    def _continue(self, run: Path) -> None:
        """Let the epochs of another run, from whose replicas these have started, count as epochs of this one."""
        self._begin_epoch(min(self.epochs, from_first(self.group, lambda: initial_model.epochs_done(run))))
        if self.group.rank == 0:
            log.copy_records(run, self.folder, self.state.epoch)
            if self.config.progress != "none":
                end = "" if self.state.epoch < self.epochs else ", which are all"
                print(f"{self.folder}: goes on after {self.state.epoch} epochs of {run}{end}", flush=True)
