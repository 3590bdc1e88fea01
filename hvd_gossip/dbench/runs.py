"""Run folders as training left them: configuration, task, records of the epochs, and norms."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from hvd_gossip.algorithms import Algorithm, algorithm
from hvd_gossip.algorithms.registry import GOSSIP, MEAN, shown_name
from hvd_gossip.dbench import experiment_file, failures, versions
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.migrations.runs import conventions_of
from hvd_gossip.train import config as configuration, norms
from hvd_gossip.train.norms import Norms
from hvd_gossip.train.records import log, run_folder
from hvd_gossip.train.records.checksums import Checksums, changed_data, checksums_in, describe_changes
from hvd_gossip.train.records.run_folder import MethodTraits
from hvd_gossip.utils.limits import RANGES, Replicas

__all__ = [
    "METHOD_PREFIX",
    "Run",
    "data_differences",
    "failed_runs",
    "has_diverged",
    "is_finished",
    "read",
    "read_all",
    "score",
    "validation_score",
    "version_labels",
]

REQUIRED_OPTIONS = {
    "n": int,
    "seed": int,
    "task": str,
    "graph": str,
    "algorithm": str,
    "allreduce_backend": str,
    "epochs": int,
}
"""Options that a comparison needs, with their types."""
METHOD_PREFIX = "method/"
"""Precedes the name of a method's own quantity in a record."""
MAX_NAMED = 4
MAX_COUNT = 10**18
"""The limit on the integers, bytes and seconds in a record."""
COUNTS = ("step", "bytes_per_step", "seconds")
OPTIONAL_COUNTS = (
    "steps_taken", "inter_node_bytes_per_step", "neighbors_per_step", "modelled_seconds", "compute_seconds_per_step",
    "communication_seconds_per_step", "norms_seconds_per_step", "delayed_part",
)  # fmt: skip


@dataclass(frozen=True)
class Run:
    """A run folder.

    Attributes:
        folder: its path.
        config: the resolved options of the run.
        info: task, metric, versions and machine.
        records: one for each epoch that is done, at least one.
    """

    folder: Path
    config: dict[str, Any]
    info: dict[str, Any]
    records: list[dict[str, Any]]

    @property
    def label(self) -> str:
        """The algorithm with its graph, or with what carries an allreduce, which has no graph."""
        name, is_simulated = self.config["algorithm"], self.info.get("simulated")
        if self.has_four_bits and self.centralized:
            return f"{name} in 4 bits (simulated)" if is_simulated else f"{name} in 4 bits"
        if self.centralized:
            backend = self.info.get("allreduce_backend", self.config["allreduce_backend"])
            return f"{name} ({'simulated' if is_simulated else backend})"
        return f"{shown_name(name)}, {self.config['graph']}" if self.has_graph else shown_name(name)

    @cached_property
    def experiment(self) -> experiment_file.Outline:
        """The experiment in whose folder the run lies; an empty one where there is none."""
        return experiment_file.outline(self.folder.parent)

    @property
    def implementation(self) -> str | None:
        """The name of its implementation in that experiment, or None."""
        suffix = f"-n{self.config['n']}-s{self.config['seed']}"
        return next((name for name in self.experiment.labels if self.folder.name.startswith(name + suffix)), None)

    @property
    def experiment_label(self) -> str | None:
        """What that experiment calls its implementation in reports, or None."""
        return self.implementation and self.experiment.labels[self.implementation]

    @property
    def method(self) -> Algorithm | None:
        """The algorithm, or None for one that is not registered, such as a user's own without its extension."""
        try:
            return algorithm(self.config["algorithm"])
        except ValueError:
            return None

    @property
    def is_modelled(self) -> bool:
        """Whether its times are those of a described machine; those of a simulation's host say nothing of it."""
        return bool(self.info.get("simulated")) or "modelled_seconds" in self.records[0]

    @property
    def elapsed(self) -> np.ndarray:
        """Seconds of training until the end of each epoch, of shape [epochs]; NaN where they are not known."""
        return self.values("modelled_seconds") if self.is_modelled else np.cumsum(self.values("seconds"))

    @cached_property
    def _traits(self) -> MethodTraits:
        """The traits of the algorithm as the run has recorded them, or else as its name implies."""
        if recorded := self.info.get("method"):
            return MethodTraits(*(recorded[trait] for trait in MethodTraits._fields))
        if (method := self.method) is not None:
            return MethodTraits.of(method)
        # A user's algorithm must not become the baseline by a guess. Only `adaptive_groups` stored "auto".
        has_graph = self.config["graph"] != AUTO
        return MethodTraits(centralized=False, has_graph=has_graph, chooses_groups=not has_graph)

    @property
    def centralized(self) -> bool:
        """Whether the algorithm is an allreduce."""
        return self._traits.centralized

    @property
    def has_graph(self) -> bool:
        """Whether the algorithm averages on the graph of the configuration."""
        return self._traits.has_graph

    @cached_property
    def checksums(self) -> Checksums:
        """The checksums of the code and the data of the newest epochs."""
        return checksums_in(self.info, self.folder)

    @cached_property
    def extension_version(self) -> str:
        """A checksum of the part of its extension that it uses, or of the whole if its experiment does not tell."""
        whole = versions.checksum_of(self.checksums.code["extension"])
        try:
            version = versions.read(self.folder.parent).get(self.implementation or "")
        except ValueError:
            return whole
        return version.code if version and whole in version.extensions else whole

    @property
    def has_four_bits(self) -> bool:
        """Whether the algorithm averages gradients in 4 bits."""
        compression = self.config.get("compression")
        name = str(self.config.get("algorithm")).partition(":")[0]
        return compression == "int4" or (compression == "auto" and name in (MEAN, GOSSIP))

    @property
    def is_gossip(self) -> bool:
        """Whether the algorithm is gossip without a graph, or `adaptive_groups` in a run of an earlier release."""
        return self._traits.chooses_groups

    @property
    def has_partial_steps(self) -> bool:
        """Whether replicas with small non-IID shards have lacked a batch in some steps, as up to 0.7.0."""
        is_skewed = self.config.get("data", {}).get("dirichlet") and not self.config.get("steps_per_epoch")
        return bool(is_skewed) and not conventions_of(self.info).fills_skewed_batches

    @property
    def is_validated(self) -> bool:
        """Whether the metric is that of validation samples, by which hyper-parameters are chosen."""
        return bool(self.config.get("data", {}).get("validation"))

    @property
    def steps(self) -> np.ndarray:
        """Optimizer steps in each epoch, of shape [epochs]."""
        # After a failure, the survivors take more steps than the schedule advances.
        taken = self.values("steps_taken")
        return np.where(np.isnan(taken), np.diff(self.values("step"), prepend=0.0), taken)

    @property
    def finished(self) -> bool:
        """Whether all epochs are done, or the run has ended because it diverged."""
        return bool(len(self.records) >= self.config["epochs"]) or self.diverged

    @property
    def diverged(self) -> bool:
        """Whether the run has ended because it diverged."""
        return "diverged" in self.records[-1]

    @property
    def metric(self) -> str:
        """The name of the task's metric."""
        return str(self.info["task"]["metric"]["name"])

    @property
    def metric_title(self) -> str:
        """The name of the metric with its unit."""
        return f"{self.metric} (%)" if self.in_percent else self.metric

    @property
    def in_percent(self) -> bool:
        """Whether the metric is shown in percent."""
        return bool(self.info["task"]["metric"].get("unit") == "%")

    @property
    def higher_is_better(self) -> bool:
        """Whether a higher value of the metric is better."""
        return bool(self.info["task"]["metric"]["higher_is_better"])

    def scaled(self, value: float | None) -> float:
        """Return a recorded value of the metric in the unit in which it is shown; NaN for None, as after divergence."""
        return math.nan if value is None else 100 * value if self.in_percent else value

    def format(self, value: float) -> str:
        """Return the digits of a value that `scaled` has returned."""
        return f"{value:.2f}" if self.in_percent else f"{value:.4g}"

    def metric_values(self, suffix: str = "") -> np.ndarray:
        """Return the metric after each epoch, of shape [epochs], in the unit in which it is shown.

        Args:
            suffix: "" for the averaged model, "_mean" for the mean of the replicas, "_worst" for the worst replica.

        Returns:
            The values, with NaN where the run had diverged and for epochs that were not evaluated.
        """
        return np.array([self.scaled(record.get(self.metric + suffix)) for record in self.records])

    def has_metric(self, suffix: str) -> bool:
        """Return False for a `suffix` of replicas where only their mean is evaluated."""
        return not suffix or any(self.metric + suffix in record for record in self.records if "diverged" not in record)

    def final_metric(self, suffix: str = "") -> float:
        """Return the metric of the last evaluation; `suffix` and unit as in `metric_values`."""
        evaluated = (record.get(self.metric + suffix) for record in reversed(self.records) if self.metric in record)
        return self.scaled(next(evaluated, None))

    def values(self, name: str) -> np.ndarray:
        """Return an entry of the records, of shape [epochs]; NaN where a record lacks it."""
        entries = (record.get(name) for record in self.records)
        return np.array([math.nan if value is None else float(value) for value in entries])

    @cached_property
    def norms_or_reason(self) -> Norms | str | None:
        """The recorded norms of the replicas' tensors, why they cannot be read, or None if there are none."""
        folder = self.folder / "norms"
        if not folder.is_dir():
            return None
        try:
            return norms.read(folder)
        except ValueError as error:
            return f"{self.folder}: no dispersion: {error}"

    @property
    def norms(self) -> Norms | None:
        """The recorded norms of the replicas' tensors, or None."""
        return None if isinstance(self.norms_or_reason, str) else self.norms_or_reason


def score(value: float | None, higher_is_better: bool) -> float:
    """Return a metric as a score, where higher is better; minus infinity where the run has diverged.

    Example:
        >>> score(50.0, False), score(None, True)
        (-50.0, -inf)
    """
    if value is None or math.isnan(value):
        return -math.inf
    return value if higher_is_better else -value


def validation_score(record: Mapping[str, Any], metric: Mapping[str, Any], by: str) -> float:
    """Return the score of the averaged model by "loss" or "metric"; the latter often ties on few samples."""
    # A detector has no loss in evaluation mode.
    if by == "metric" or "loss" not in record:
        return score(record.get(metric["name"]), metric["higher_is_better"])
    return score(record.get("test_loss" if metric["name"] == "loss" else "loss"), higher_is_better=False)


def is_finished(folder: Path) -> bool:
    """Return whether all epochs of a run are done, or it has ended because it diverged."""
    if not (path := folder / run_folder.CONFIG).exists():
        return False
    return len(log.read(folder / "metrics.jsonl")) == run_folder.read_config(path).get("epochs") or has_diverged(folder)


def has_diverged(folder: Path) -> bool:
    """Return whether a run has ended because it diverged."""
    return any("diverged" in record for record in log.read(folder / "metrics.jsonl")[-1:])


def read(folder: Path) -> Run:
    """Read a run folder.

    Args:
        folder: the run folder, of a run that may still go on.

    Raises:
        ValueError: the folder holds no run, no epoch has finished yet, or a file is damaged.
    """
    if not folder.exists():
        raise ValueError(f"there is no folder {folder}. Check the path and the working directory.")
    path = folder / "config.yaml"
    if not path.exists():
        raise ValueError(f"{folder} is not a run folder: it has no config.yaml")
    config = run_folder.read_config(path)
    records = log.read(folder / "metrics.jsonl")
    if not records:
        raise ValueError(f"{folder}: no epoch has finished yet")
    check_config(path, config)
    run = Run(folder, config, run_folder.read_about(folder), records)
    checksums_in(run.info, folder)
    for record in records:
        evaluated = configuration.is_evaluated(record["epoch"], config.get("evaluate_every", 1), config["epochs"])
        check_record(folder / "metrics.jsonl", record, run.metric, evaluated)
    if (run.steps < 0).any() or not run.steps.any():
        raise ValueError(f"{folder / 'metrics.jsonl'} is damaged: its steps do not increase")
    return run


def find(path: Path) -> list[Path]:
    """Return the run folders in a folder, or the path itself; nothing for a file."""
    if path.is_dir() and not (path / "config.yaml").exists():
        return sorted(config.parent for config in path.glob("*/config.yaml")) or [path]
    return [] if path.is_file() else [path]


def failed_runs(folders: Sequence[Path]) -> list[failures.Failure]:
    """Return the runs in folders that have failed in an experiment, and have not been finished by hand since."""
    found = []
    for failure in failures.find(folders):
        try:
            is_open = not is_finished(failure.folder)
        except ValueError:
            is_open = True
        if is_open:
            found.append(failure)
    return found


def read_all(folders: Sequence[Path]) -> tuple[list[Run], list[str]]:
    """Read run folders, and return the runs, and sentences on failed runs and on folders that were left out.

    Args:
        folders: run folders, and folders that hold such; files among them are ignored.

    Raises:
        ValueError: no folder can be read.
    """
    runs, left_out = [], []
    failed = failed_runs(folders)
    # An experiment's folder is taken for a run while none of its runs has a folder.
    explained = {path for failure in failed for path in (failure.folder, failure.folder.parent)}
    for folder in chain.from_iterable(map(find, folders)):
        try:
            runs.append(read(folder))
        except ValueError as error:
            if folder not in explained:
                left_out.append(str(error))
    reasons = failures.describe(failed)
    if not runs:
        raise ValueError(f"no run can be read: {'; '.join(reasons + left_out) or 'expected run folders, got files'}")
    return runs, reasons + [f"left out: {reason}" for reason in left_out]


def data_differences(runs: Sequence[Run]) -> list[str]:
    """Return a sentence for each task whose runs should have had the same data and code, and for each mixed run."""
    sentences = [describe_data(kinds) for kinds in data_versions(runs)]
    for entry in ("task", "extension"):
        for by_code in code_versions(runs, entry):
            places = [f"code {code} in {members[0].folder}" for code, members in by_code.items()]
            name = next(iter(by_code.values()))[0].config.get(entry)
            sentences.append(
                f"{'the extension ' * (entry == 'extension')}{name} has changed between the runs, so their results are "
                f"not comparable: {'; '.join(places[:MAX_NAMED])}"
            )
    return sentences + [f"{run.folder}: {text}" for run in runs for text in describe_changes(run.checksums)]


def version_labels(runs: Sequence[Run]) -> list[str]:
    """Return for each run what tells it from those with other code or data, such as " (data 2)"."""
    labels = {run.folder: " (changed during the run)" * bool(run.checksums.changes) for run in runs}
    is_mixed = len({run.has_partial_steps for run in runs if run.config.get("data", {}).get("dirichlet")}) > 1
    for run in runs:
        labels[run.folder] += " (partial steps)" * (is_mixed and run.has_partial_steps)
    for by_code in code_versions(runs, "task") + code_versions(runs, "extension"):
        for code, members in by_code.items():
            for run in members:
                labels[run.folder] += f" (code {code})"
    for kinds in data_versions(runs):
        for number, members in enumerate(kinds, start=1):
            for run in members:
                labels[run.folder] += f" (data {number})"
    return [labels[run.folder] for run in runs]


def code_versions(runs: Sequence[Run], entry: str) -> list[dict[str, list[Run]]]:
    """Return the runs by a short checksum of their code, for each "task" or "extension" that has several."""
    comparable: dict[tuple[str | None, ...], dict[str, list[Run]]] = {}
    for run in runs:
        if not run.checksums.code[entry]:
            continue
        # The implementations of an experiment use different parts of its extension.
        user = run.experiment_label if entry == "extension" else None
        code = run.extension_version if entry == "extension" else versions.checksum_of(run.checksums.code[entry])
        by_code = comparable.setdefault((run.config.get(entry), run.checksums.python, user), {})
        by_code.setdefault(code[:6], []).append(run)
    return [by_code for by_code in comparable.values() if len(by_code) > 1]


def data_versions(runs: Sequence[Run]) -> list[list[list[Run]]]:
    """Return the runs grouped by their data, for each task whose runs should have had the same data but did not."""
    comparable: dict[tuple[object, ...], list[list[Run]]] = {}
    for run in runs:
        data = run.config.get("data", {})
        # The seed chooses the validation samples, and with them the number of the others.
        seed = run.config["seed"] if run.is_validated else None
        kinds = comparable.setdefault((run.config["task"], data.get("fraction"), data.get("validation"), seed), [])
        for members in kinds:
            # The run with the most checksums speaks for its group.
            known = max(members, key=lambda member: (len(member.checksums.sets), bool(member.checksums.digest)))
            if not changed_data(known.checksums, run.checksums):
                members.append(run)
                break
        else:
            kinds.append([run])
    return [kinds for kinds in comparable.values() if len(kinds) > 1]


def describe_data(kinds: list[list[Run]]) -> str:
    """Return the sentence that names a run for each of several data sets."""
    counts = [members[0].checksums.samples or 0 for members in kinds]
    parts = []
    for index, (first, *others) in enumerate(kinds[:MAX_NAMED]):
        more = f" and {len(others)} more" if others else ""
        other = " other" if counts[index] in counts[:index] else ""
        parts.append(f"{counts[index]:,}{other} samples in {first.folder}{more}")
    if len(kinds) > MAX_NAMED:
        parts.append(f"{len(kinds) - MAX_NAMED} more data sets")
    return f"the runs were trained on different data, so their results are not comparable: {'; '.join(parts)}"


def check_config(path: Path, config: dict[str, Any]) -> None:
    """Check that a configuration has the options that a comparison needs."""
    wrong = [name for name, kind in REQUIRED_OPTIONS.items() if not isinstance(config.get(name), kind)]
    if wrong:
        raise ValueError(f"{path} is damaged: {', '.join(wrong)} missing or of the wrong type")
    lowest, highest = RANGES[Replicas]
    if not lowest <= config["n"] <= highest:
        raise ValueError(f"{path} is damaged: n must be between {lowest} and {highest:,}")


def check_record(path: Path, record: dict[str, Any], metric: str, evaluated: bool) -> None:
    """Check that a record has the entries that a comparison needs; those that divergence makes null may be null."""
    # A task's metric may have the name of an optional entry.
    counts = (*COUNTS, *(name for name in OPTIONAL_COUNTS if record.get(name) is not None and name != metric))
    wrong = [name for name in counts if not is_count(record.get(name), name)]
    # The replicas are evaluated all together, or not at all.
    has_replicas = any(metric + end in record for end in ("_mean", "_worst", "_replicas"))
    suffixes = ("", "_mean", "_worst") if has_replicas else ("",) if evaluated else ()
    for name in ("train_loss", "consensus_distance", *(metric + suffix for suffix in suffixes)):
        if name not in record or not isinstance(record[name], int | float | None):
            wrong.append(name)
    if has_replicas and not isinstance(record.get(f"{metric}_replicas"), list):
        wrong.append(f"{metric}_replicas")
    own = (name for name in record if name.startswith(METHOD_PREFIX))
    wrong += [name for name in own if not isinstance(record[name], int | float | None)]
    wrong += [name for name, value in record.items() if name not in wrong and has_huge_integer(value)]
    if wrong:
        raise ValueError(f"{path}, epoch {record['epoch']} is damaged: {', '.join(wrong)} missing or out of range")


def is_count(value: object, name: str) -> bool:
    # This time is a difference between the clocks of the host and of a GPU.
    lowest = -MAX_COUNT if name == "compute_seconds_per_step" else 0
    return isinstance(value, int | float) and lowest <= value <= MAX_COUNT


def has_huge_integer(value: object) -> bool:
    """Return whether an entry of a record holds an integer that may not fit into an array."""
    if isinstance(value, dict | list):
        return any(map(has_huge_integer, value.values() if isinstance(value, dict) else value))
    return isinstance(value, int) and abs(value) > MAX_COUNT
