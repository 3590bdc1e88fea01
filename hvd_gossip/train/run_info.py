"""about.json in the run folder: task, model, software versions and machine, for those who read the run later."""

from __future__ import annotations

import importlib.metadata
import json
import platform
from datetime import date
from pathlib import Path
from typing import Any

from hvd_gossip.tasks import Task
from hvd_gossip.train.backends.base import Backend
from hvd_gossip.utils.cores import usable_cores
from hvd_gossip.utils.files import write
from hvd_gossip.utils.version import version as own_version

__all__ = ["collect", "read", "save"]

FILE = "about.json"
PACKAGES = ("torch", "numpy", "mpi4py", "horovod")


def collect(task: Task, backend: Backend, replicas: int) -> dict[str, Any]:
    """Return the entries of the file.

    Args:
        task: that is trained.
        backend: of the run.
        replicas: how many there are.
    """
    versions = {
        "python": platform.python_version(),
        "hvd_gossip": own_version(),
        **{name: installed_version(name) for name in PACKAGES},
        "MPI": backend.mpi_version(),
    }
    metric = task.metric
    return {
        "task": {
            "name": task.name,
            "metric": {"name": metric.name, "higher_is_better": metric.higher_is_better, "unit": metric.unit},
            "target": task.target,
            "source": task.source,
            "samples": len(task.train),
        },
        "parameters": sum(parameter.numel() for parameter in backend.model.parameters()),
        "replicas": replicas,
        "simulated": backend.is_simulated,
        "versions": {name: version for name, version in versions.items() if version is not None},
        "machine": machine(),
        "started": date.today().isoformat(),
    }


def installed_version(package: str) -> str | None:
    """Return the installed version of a package, or None."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def machine() -> str:
    """Return the processor, the cores that this process may use, and the system."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        lines = []
    name = next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), platform.machine())
    return f"{name}, {usable_cores()} cores, {platform.system()} {platform.release()}"


def read(folder: Path) -> dict[str, Any]:
    """Return the entries of a run folder's file.

    Raises:
        ValueError: it is missing or damaged.
    """
    path = folder / FILE
    try:
        values = json.loads(path.read_bytes())
        name, better = values["task"]["metric"]["name"], values["task"]["metric"]["higher_is_better"]
    except (OSError, ValueError, RecursionError, TypeError, KeyError) as error:
        raise ValueError(f"{path} is missing or damaged ({error}): it holds the task of the run") from error
    if not isinstance(name, str) or not isinstance(better, bool):
        raise ValueError(f"{path} is damaged: got metric {name!r} and higher_is_better {better!r}")
    return values


def save(folder: Path, values: dict[str, Any]) -> None:
    """Write the file, unless a run that is resumed has done so."""
    if not (folder / FILE).exists():
        write(folder / FILE, (json.dumps(values, indent=1) + "\n").encode())
