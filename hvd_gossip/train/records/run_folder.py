"""The run folder: it belongs to one configuration, and one job at a time uses it.

config.yaml holds the options; about.json holds task, method, versions and machine, for those who read the run later.
Where the number of ranks changes, the folders RUN, RUN-part2, RUN-part3, … belong to one number of ranks each.
"""

from __future__ import annotations

import dataclasses
import fcntl
import importlib.metadata
import itertools
import json
import os
import platform
from datetime import date
from pathlib import Path
from typing import IO, Any, NamedTuple

import yaml
from torch import nn

from hvd_gossip.algorithms.base import Algorithm, uses_graph
from hvd_gossip.algorithms.gossip import Gossip, has_equal_replicas
from hvd_gossip.algorithms.method_choice import choose_method
from hvd_gossip.comm.runtime import job, mpi as MPI
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.membership import link
from hvd_gossip.migrations.runs import Conventions, conventions_of
from hvd_gossip.tasks import Task
from hvd_gossip.train import config as configuration
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records.checkpoint import Position, check_format, complete_checkpoints
from hvd_gossip.utils.cores import count_cores, processor_name, usable_cores
from hvd_gossip.utils.files import write
from hvd_gossip.utils.terminal import shell_path
from hvd_gossip.utils.version import version as own_version
from hvd_gossip.utils.yaml_files import read_stored

__all__ = [
    "ABOUT",
    "CONFIG",
    "MethodTraits",
    "checkpoints_of",
    "choose_part",
    "claim",
    "config_of",
    "has_begun",
    "lock",
    "parts_of",
    "read_about",
    "read_config",
    "read_conventions",
    "read_options",
    "save_about",
    "write_about",
]

CONFIG = "config.yaml"
ABOUT = "about.json"
LOCK = ".lock"
PACKAGES = ("torch", "numpy", "mpi4py", "horovod")


class MethodTraits(NamedTuple):
    """What a report needs to know of an algorithm, whose code it may not have.

    Attributes:
        centralized: whether its replicas are always equal.
        has_graph: whether it averages on the graph of the run.
        chooses_groups: whether it is gossip without a graph, under the name that about.json has for that.
    """

    centralized: bool
    has_graph: bool
    chooses_groups: bool

    @classmethod
    def of(cls, method: Algorithm) -> MethodTraits:
        """Return the traits of an algorithm."""
        return cls(bool(has_equal_replicas(method)), uses_graph(method), isinstance(method, Gossip))


def claim(folder: Path, values: dict[str, Any]) -> IO[str]:
    """Create the run folder, lock it, and save the configuration in it.

    Args:
        folder: the run folder; its parents are made too.
        values: the nested configuration of this run.

    Returns:
        The locked file; the lock lasts until it is closed or the process ends.

    Raises:
        ValueError: the folder cannot be made, is in use, or holds something else; it is left as it was.
    """
    path = folder / CONFIG
    if path.exists():
        check_same_run(path, values)
    elif folder.exists() and not folder.is_dir():
        raise ValueError(f"The run folder {folder} is a file. Choose another folder with --run.")
    elif folder.is_dir() and any(not entry.name.startswith(".") for entry in folder.iterdir()):
        raise ValueError(f"{folder} is not empty and is not a run folder. Choose another folder with --run.")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        is_restarted = bool(link.folder()) and link.attempt() > 1
        held = lock(folder, is_own=is_restarted or job.replacement is not None)
        if not path.exists():
            write(path, yaml.safe_dump(values, sort_keys=False).encode())
    except OSError as error:
        raise ValueError(f"run folder {folder} cannot be used: {error}") from error
    return held


def lock(folder: Path, is_own: bool = False) -> IO[str]:
    """Lock the folder against other jobs, where its file system has locks.

    Args:
        folder: the run folder.
        is_own: whether this job has held the folder before. A dead or stalled rank may then still have the lock.

    Raises:
        ValueError: another job holds it.
    """
    # A link that somebody else has put there must not lead to another file.
    held = os.fdopen(os.open(folder / LOCK, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o666), "w")
    if try_lock(held) or is_own:
        return held
    held.close()
    raise ValueError(f"{folder} is in use by another job. Wait for it, or choose another folder with --run.")


def try_lock(file: IO[str]) -> bool:
    """Lock an open file, or return False if another process has locked it."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        # Some parallel file systems are mounted without locks.
        return not isinstance(error, BlockingIOError)
    return True


def check_same_run(path: Path, new: dict[str, Any]) -> None:
    """Check that a run folder belongs to this configuration.

    Raises:
        ValueError: it does not; says what differs.
    """
    old = configuration.flat(read_config(path))
    if unknown := sorted(old.keys() - configuration.flat(new).keys() - set(configuration.RESUMABLE_OPTIONS)):
        raise ValueError(
            f"{path} has options that this release does not know ({', '.join(unknown)}). If a newer release wrote it, "
            "upgrade hvd_gossip."
        )
    if different := configuration.differences(old, configuration.flat(new)):
        # The start of the warmup follows from the number of replicas.
        if old.get("n") != new["n"] and all(text.startswith(("n:", "lr.warmup_from:")) for text in different):
            raise ValueError(
                f"{path.parent} was trained with {old.get('n')} replicas, but this job has {new['n']}. Use the "
                f"original number, or add --elastic true to continue with {new['n']}."
            )
        raise ValueError(
            f"{path.parent} contains a different run ({'; '.join(different)}). Choose another folder with --run. To "
            f"start from its models, add --init_from {shell_path(path.parent)}, and --keep_epochs true to count "
            "its epochs."
        )


def read_config(path: Path) -> dict[str, Any]:
    """Return the nested configuration in the file of a run folder, with today's options.

    Raises:
        ValueError: the run is of a newer format, or the file is damaged.
    """
    check_format(path.parent / "checkpoints")
    try:
        values = read_stored(path)
    except ValueError as error:
        raise ValueError(f"{path} is damaged ({error}). Restore it, or choose another run folder.") from error
    return configuration.unflatten(configuration.stored(configuration.flat(values)))


def config_of(folder: Path) -> dict[str, Any]:
    """Return `read_config` of the run in a folder, or an empty dictionary if there is no run."""
    return read_config(folder / CONFIG) if (folder / CONFIG).exists() else {}


def checkpoints_of(folder: Path) -> list[tuple[Position, Path]]:
    """Return the positions and the folders of a run's complete checkpoints, oldest first."""
    return complete_checkpoints(folder / "checkpoints")


def read_options(folder: Path) -> TrainConfig:
    """Return the options of a stored run, without those that this release does not know.

    Raises:
        ValueError: as for `read_config`.
    """
    values = read_config(folder / CONFIG)

    def known(default: Any, stored: dict[str, Any]) -> Any:
        fields = {name: value for name, value in vars(default).items() if name in stored}
        own = {
            name: known(v, stored[name]) if dataclasses.is_dataclass(v) else stored[name] for name, v in fields.items()
        }
        return dataclasses.replace(default, **own)

    return dataclasses.replace(known(TrainConfig(), values), run=str(folder))


def read_conventions(folder: Path) -> Conventions:
    """Return the conventions of the run in a folder, or those of a new run."""
    return conventions_of(read_about(folder)) if (folder / ABOUT).exists() else Conventions()


def parts_of(first: Path) -> list[Path]:
    """Return the folders of a run that exist: its own, and those that it has continued in with other ranks."""
    folders = (first.parent / f"{first.name}-part{number}" for number in itertools.count(2))
    return list(itertools.takewhile(lambda part: (part / CONFIG).exists(), itertools.chain([first], folders)))


def choose_part(config: TrainConfig, n: int) -> TrainConfig:
    """Return the configuration of the newest part of a run, or of a new one if that has another number of ranks.

    A new part starts from the mean of all replicas in the newest checkpoint, and keeps the epochs that are done.

    Args:
        config: names the folder of the first part.
        n: the number of ranks.

    Raises:
        ValueError: the name of the run folder is missing.
    """
    if config.run is None:
        raise ValueError("--elastic requires --run. Specify the run folder.")
    first = Path(config.run).expanduser()
    parts = parts_of(first)
    if not parts:
        return config
    saved = read_config(parts[-1] / CONFIG)
    # Another number of ranks must not change the length of the run, as it would that of a fitted recipe.
    names = ("epochs", *configuration.RECIPE_RULES)
    kept: dict[str, Any] = {name: saved.get(name) for name in names if getattr(config, name) is None}
    method = choose_method(configuration.request_of(config), continued=saved.get("algorithm"))
    if not isinstance(method.algorithm, Gossip) and config.algorithm == AUTO:
        # Gossip's compression follows the nodes of each part.
        kept["algorithm"] = method.spec
    config = dataclasses.replace(config, **kept)
    if saved.get("n") == n:
        origin = {name: saved[name] for name in ("init_from", "keep_epochs") if len(parts) > 1}
        return dataclasses.replace(config, run=str(parts[-1]), **origin)
    run = str(first.with_name(f"{first.name}-part{len(parts) + 1}"))
    if trained := [part for part in parts if checkpoints_of(part)]:
        return dataclasses.replace(config, run=run, init_from=str(trained[-1]), keep_epochs=True)
    return dataclasses.replace(config, run=run)


def save_about(
    folder: Path,
    task: Task,
    model: nn.Module,
    replicas: int,
    is_simulated: bool,
    method: Algorithm | None = None,
    extension_files: dict[str, str] | None = None,
    **entries: Any,
) -> None:
    """Write about.json with some further entries, unless a run that is resumed has done so."""
    # A run that failed before it saved anything starts again, perhaps with a corrected task file or extension.
    if has_begun(folder):
        return
    if (folder / ABOUT).exists() and not (extension_files or read_about(folder)["task"].get("files")):
        return
    versions = {
        "python": platform.python_version(),
        "hvd_gossip": own_version(),
        **{name: installed_version(name) for name in PACKAGES},
        "MPI": None if is_simulated else MPI.Get_library_version().split("\n")[0].strip(),
    }
    metric = task.metric
    values = {
        "task": {
            "name": task.name,
            "metric": {"name": metric.name, "higher_is_better": metric.higher_is_better, "unit": metric.unit},
            "target": task.target,
            "source": task.source,
            "samples": len(task.train),
            "digest": task.digest,
            "files": task.files,
        },
        "method": None if method is None else MethodTraits.of(method)._asdict(),
        "extension": {"files": extension_files},
        "parameters": sum(parameter.numel() for parameter in model.parameters()),
        "replicas": replicas,
        **entries,
        "simulated": is_simulated,
        "default_algorithm": Gossip.name,
        "versions": {name: version for name, version in versions.items() if version is not None},
        "machine": machine(),
        "started": date.today().isoformat(),
    }
    write_about(folder, values)


def has_begun(folder: Path) -> bool:
    """Return whether a run has saved a checkpoint or the record of an epoch."""
    records = folder / "metrics.jsonl"
    has_results = bool(checkpoints_of(folder)) or (records.exists() and records.stat().st_size > 0)
    return has_results and (folder / ABOUT).exists()


def write_about(folder: Path, values: dict[str, Any]) -> None:
    """Replace a run folder's about.json."""
    write(folder / ABOUT, (json.dumps(values, indent=1) + "\n").encode())


def installed_version(package: str) -> str | None:
    """Return the installed version of a package, or None."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def machine() -> str:
    """Return the processor, the cores that this process may use, and the system."""
    return f"{processor_name()}, {count_cores(usable_cores())}, {platform.system()} {platform.release()}"


def read_about(folder: Path) -> dict[str, Any]:
    """Return the entries of a run folder's about.json.

    Raises:
        ValueError: it is missing or damaged.
    """
    path = folder / ABOUT
    try:
        values = json.loads(path.read_bytes())
        name, better = values["task"]["metric"]["name"], values["task"]["metric"]["higher_is_better"]
    except (OSError, ValueError, RecursionError, TypeError, KeyError) as error:
        raise ValueError(f"{path} is missing or damaged ({error}). This file describes the run's task.") from error
    if not isinstance(name, str) or not isinstance(better, bool):
        raise ValueError(f"{path} is damaged: got metric {name!r} and higher_is_better {better!r}")
    method = values.get("method") or dict.fromkeys(MethodTraits._fields, False)
    if not isinstance(method, dict) or not all(isinstance(method.get(trait), bool) for trait in MethodTraits._fields):
        raise ValueError(f"{path} is damaged: got method {method!r}")
    if not isinstance(values.get("extension", {}), dict):
        raise ValueError(f"{path} is damaged: got extension {values['extension']!r}")
    return values
