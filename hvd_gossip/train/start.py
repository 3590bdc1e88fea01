"""The start of a job: it claims the run folder, says what it will train, and continues from what is stored."""

from __future__ import annotations

from pathlib import Path

from hvd_gossip.graphs.adaptive import needs_feedback
from hvd_gossip.graphs.schedules import fingerprint
from hvd_gossip.train import config as configuration
from hvd_gossip.train.backends import initial_model
from hvd_gossip.train.backends.optimizer_layout import OptimizerLayout, check_same_layout, check_same_settings
from hvd_gossip.train.backends.resident_loading import ResidentLoader
from hvd_gossip.train.extension import loaded_files
from hvd_gossip.train.optimizers import closest_builtin
from hvd_gossip.train.process_group import from_first
from hvd_gossip.train.records.checkpoint import Checkpoints, Saved, read_files
from hvd_gossip.train.records.checksums import check_continuation, record_checksums
from hvd_gossip.train.records.data_record import describe_data, record_data
from hvd_gossip.train.records.entries import EpochState
from hvd_gossip.train.records.log import Recorder, copy_records, read
from hvd_gossip.train.records.merged import MERGED
from hvd_gossip.train.records.run_folder import ABOUT, CONFIG, checkpoints_of, read_config, save_about
from hvd_gossip.train.setup import Setup
from hvd_gossip.train.state import TrainState
from hvd_gossip.utils.terminal import shell_path

__all__ = ["RunStart"]


class RunStart:
    """Prepares the folder and the state of a run for its next step. All processes call each public method.

    Args:
        parts: The run's setup. Its task has the samples as they are loaded, which are those of the checksums.
        state: The state of new replicas.
        recorder: Holds the folder, and prints.
    """

    def __init__(self, parts: Setup, state: TrainState, recorder: Recorder) -> None:
        self._parts = parts
        self._config = parts.config
        self._state = state
        self._backend = state.replicas
        self._group = state.replicas.group
        self._recorder = recorder
        self._folder = recorder.folder
        self._epochs = parts.config.epochs or 0
        self._extension = loaded_files(parts.config.extension)

    def open_folder(self, peak_lr: float, lr_reason: str) -> Checkpoints:
        """Claim the run folder, save the configuration in it, and return its checkpoints."""
        backend = self._backend
        # Files of edges and of data may be others by now.
        identity = {**configuration.identity(self._config), "edges and weights": fingerprint(self._state.schedule)}
        identity |= {"simulated": backend.is_simulated, "the number of training samples": len(backend.task.train)}
        from_first(self._group, lambda: self._claim_folder(peak_lr, lr_reason))
        size = 1 if backend.is_simulated else self._config.n or 0
        return Checkpoints(self._group, self._folder / "checkpoints", identity, size, self._config.keep_checkpoints)

    def _claim_folder(self, peak_lr: float, lr_reason: str) -> None:
        config = self._config
        backend = self._backend
        if config.keep_epochs and config.init_from and not (self._folder / CONFIG).exists():
            # A new part is refused before it has a folder.
            origin = Path(config.init_from).expanduser()
            is_finished = initial_model.newest(origin)[0].epoch >= self._epochs
            if (origin / ABOUT).exists():
                check_continuation(origin, self._parts.task, self._extension, is_finished)
        self._recorder.claim()
        self._describe(f"peak learning rate {peak_lr:.3g} ({lr_reason})")
        record_data(self._folder, backend.task)
        save_about(
            self._folder,
            backend.task,
            backend.model,
            config.n or 1,
            backend.is_simulated,
            self._parts.algorithm,
            self._extension,
            peak_lr=peak_lr,
            epoch_samples=self._parts.epoch_samples,
            rules=self._parts.conventions.rules,
            closest_optimizer=closest_builtin(backend.optimizer),
            **({"unscored": backend.unscored} if backend.unscored else {}),
            # On GPUs, NCCL may have taken the place of the library in the configuration.
            **({"allreduce_backend": backend.allreduce_backend} if backend.allreduce_backend else {}),
        )

    def _describe(self, learning_rate: str) -> None:
        """Print what the options mean here. The logs of an experiment's runs have no progress, but need some lines."""
        config = self._config
        backend = self._backend
        say = self._recorder.say
        say(f"training on {backend.device_text}")
        workers = backend.loader.workers
        is_fitted = config.data.workers is None and backend.task.recipe.workers
        if workers or is_fitted or not backend.computation.is_plain or config.precision != "fp32":
            reason = " (fitted to the spare cores)" if is_fitted else ""
            loading = f"data loader workers: {workers}{reason}"
            if isinstance(backend.loader, ResidentLoader):
                loading = "the data is kept on the GPU"
            say(f"computing with {backend.computation}; {loading}", always=True)
        say(backend.describe_method())
        say(learning_rate)
        if unscored := backend.unscored:
            numbers = ", ".join(map(str, unscored[:8])) + ", …" * (len(unscored) > 8)
            say(f"the results leave out {len(unscored)} of {backend.replicas} replicas: {numbers}")
        if omitted := backend.omitted:
            names = ", ".join(omitted[:3]) + ", …" * (len(omitted) > 3)
            say(f"{len(omitted)} tensors are frozen, because the optimizer leaves them out: {names}")
        if backend.task.summary is not None:
            for line in describe_data(backend.task.summary, config.data.validation is not None):
                say(line, always=True)

    def is_done_without_checkpoints(self) -> bool:
        """Return whether the run has ended before, and has removed its checkpoints as it was told.

        Raises:
            ValueError: it has, and shall be merged now, or its code or data has changed.
        """
        is_done = from_first(self._group, self._has_ended_without_checkpoints)
        if is_done:
            self._compare_inputs(self._folder, self._epochs)
            self._recorder.say(f"all {self._epochs} epochs are already done; no checkpoint was kept")
        return bool(is_done)

    def _has_ended_without_checkpoints(self) -> bool:
        folder = self._folder
        is_told = 0 in (self._config.keep_checkpoints, read_config(folder / CONFIG)["keep_checkpoints"])
        if not is_told or checkpoints_of(folder):
            return False
        records = read(folder / "metrics.jsonl")
        is_done = len(records) == self._epochs and "diverged" not in records[-1]
        if is_done and self._config.merge and not (folder / MERGED).exists():
            raise ValueError(f"--merge needs a checkpoint, but {folder} kept none. Train again in another folder.")
        return is_done

    def _compare_inputs(self, origin: Path | None, done: int) -> None:
        """Compare code and data with those of the run that has trained the epochs that are done, and record them."""
        task = self._parts.task
        if origin and done >= self._epochs:
            from_first(self._group, lambda: check_continuation(origin, task, self._extension, True).samples)
        if origin != self._folder or done < self._epochs:
            from_first(self._group, lambda: record_checksums(self._folder, task, self._extension, origin, done))

    def resume(self, saved: Saved | None) -> None:
        """Load a checkpoint. Without one, the epochs of the run that this one starts from may count."""
        if saved:
            self._load(saved)
        elif self._config.keep_epochs and self._config.init_from:
            self._keep_epochs(Path(self._config.init_from).expanduser())
        else:
            self._compare_inputs(None, 0)

    def _load(self, saved: Saved) -> None:
        epoch, step = saved.position
        self._group.run_collectively(lambda: self._check_fit(saved))
        self._compare_inputs(self._folder, epoch)
        self._state.load_state_dict(saved.state, epoch)
        if self._backend.start_new_replicas(saved.size):
            step = 0
            self._state.begin_epoch(epoch)
        within = f", and {step} steps of the next one" if step else ""
        self._recorder.say(f"{epoch} of {self._epochs} epochs are already done{within}")

    def _check_fit(self, saved: Saved) -> None:
        """Check that a checkpoint is of the model that the task builds now."""
        try:
            self._backend.check_state(saved.state["replicas"])
            check_same_layout(OptimizerLayout(*saved.state["optimizer_layout"]), self._backend.optimizer_layout)
            check_same_settings(saved.state["optimizer_settings"], self._state.optimizer_settings)
        except ValueError as error:
            raise ValueError(
                f"{self._folder} was trained with a different model than {self._config.task} builds now: {error}. "
                "Restore the model, or choose another folder with --run and start it with --init_from "
                f"{shell_path(self._folder)}."
            ) from error

    def _keep_epochs(self, run: Path) -> None:
        state = self._state
        # The learning rate may depend on the number of neighbors, so the decisions come first.
        if needs_feedback(state.schedule):
            decisions = from_first(self._group, lambda: initial_model.stored_decisions(run, self._config.graph))
            if decisions is not None:
                state.schedule.load_state_dict(decisions)
        state.begin_epoch(*from_first(self._group, lambda: self._find_position(run)))
        self._compare_inputs(run, state.epoch)
        if self._group.rank == 0:
            copy_records(run, self._folder, state.epoch)
        end = "" if state.epoch < self._epochs else "; no epochs remain"
        within = f", at step {state.current.step} of the next one" if state.current.step else ""
        self._recorder.say(f"continuing after {state.epoch} epochs of {run}{within}{end}")

    def _find_position(self, run: Path) -> tuple[int, EpochState | None]:
        """Return the epochs that another run has done. An elastic run also keeps the samples done of the next one."""
        config = self._config
        (epoch, step), place = initial_model.newest(run)
        if not (step and config.elastic and self._backend.has_common_steps and epoch < self._epochs):
            return min(epoch, self._epochs), None
        saved = configuration.flat(read_config(run / CONFIG))
        samples = step * saved["n"] * saved["data.batch_size"] * saved["data.accumulation"]
        current = EpochState.read(next(read_files(place))["current"])
        assert config.n
        current.step = min(samples // (config.n * config.data.step_samples), self._backend.steps_per_epoch - 1)
        return epoch, current
