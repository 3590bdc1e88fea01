"""The cores that this process may use: containers and batch systems often limit its time instead of binding it."""

from __future__ import annotations

import contextlib
import math
import os
import platform
from collections.abc import Iterator
from pathlib import Path

__all__ = ["count_cores", "is_bound", "processor_name", "usable_cores", "within_quota"]

MEMBERSHIP = Path("/proc/self/cgroup")
CGROUPS = Path("/sys/fs/cgroup")
QUOTA_FILES = (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us"))
"""Where cgroups of version 2 and of version 1 tell the time that they get in a period, and the period."""


def usable_cores() -> int:
    """Return the number of cores that this process can keep busy."""
    return within_quota(len(os.sched_getaffinity(0)))


def is_bound() -> bool:
    """Return whether this process may run on only some cores of its machine, as launchers arrange for each rank."""
    return len(os.sched_getaffinity(0)) < (os.cpu_count() or 1)


def count_cores(cores: int) -> str:
    """Return a number of cores in words.

    Example:
        >>> count_cores(1), count_cores(8)
        ('1 core', '8 cores')
    """
    return "1 core" if cores == 1 else f"{cores} cores"


def processor_name() -> str:
    """Return the model of the processor, or its architecture if the system does not name the model."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.machine()


def within_quota(cores: int) -> int:
    """Return so many cores, or the whole ones that the cgroups of this process allow; at least one."""
    return max(1, int(min([cores, *map(quota, cgroups())])))


def cgroups() -> Iterator[Path]:
    """Yield the cgroups of this process and all above them, of which a container may see only the top."""
    with contextlib.suppress(OSError):
        for line in os.fsdecode(MEMBERSHIP.read_bytes()).splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers or "cpu" in controllers.split(","):
                top, own = CGROUPS / "cpu" if controllers else CGROUPS, Path(name.lstrip("/"))
                yield from (top / folder for folder in (own, *own.parents))


def quota(cgroup: Path) -> float:
    """Return the limit of a cgroup in cores, `math.inf` for none."""
    for names in QUOTA_FILES:
        with contextlib.suppress(OSError, ValueError):
            allowed, period = (int(word) for name in names for word in (cgroup / name).read_text().split())
            if allowed > 0:
                return allowed / period
    return math.inf
