"""Which checks there are, and which jobs run them on a machine. A check is named PART/CHECK."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from gpu_checks.jobs import Job
from gpu_checks.machine import Machine

BENCHMARKS = Path(__file__).resolve().parents[1]
TESTS = BENCHMARKS.parents[1] / "tests"
RANKS = str(BENCHMARKS / "gpu_check_ranks.py")
SHARED_GPU = str(BENCHMARKS / "shared_gpu.py")

ON_GRAPHS = ("values", "chunks", "rebuilt", "lattice", "algorithms", "overlap", "resume", "memory")
ON_MEANS = ("means", "edits", "late_steps")
PARTS = {
    "machine": ("doctor", "kernels"),
    "torch": (*ON_GRAPHS, *ON_MEANS, "waits"),
    "staged": (*ON_GRAPHS, *ON_MEANS),
    "direct": (*ON_GRAPHS, *ON_MEANS),
    "train": ("default", "ada"),
    # These two leave torch.distributed running, beside which the optimizer overlaps in another way.
    "hook": ("ddp", "beside_ddp"),
    "sharded": ("fsdp", "fsdp_by_mpi", "fsdp_hook"),
    "speed": ("exchanges",),
    "steps": ("adamw",),
    "simulation": ("vmap",),
}
"""`torch` uses NCCL or Gloo. `staged` uses MPI through main memory, and `direct` gives MPI the memory of GPUs."""
TIMED = ("speed", "steps", "simulation")
TEST_PACKAGES = ("pytest", "pytest_timeout", "hypothesis")
MARKED = re.compile(r"pytest\.mark\.gpu\b|^from real_gpus import", re.MULTILINE)
NCCL_ONLY = ("test_gpu_tensors",)


def find_tests() -> dict[str, Path]:
    """Return the files with tests for GPUs, by the names of their checks. Those for ranks run with each transport."""
    files = {}
    for path in sorted([*TESTS.glob("mpi/test_*.py"), *TESTS.glob("unit/test_*.py")]):
        if not MARKED.search(path.read_text()):
            continue
        if path.parent.name == "unit":
            files[path.stem] = path
            continue
        files[f"{path.stem}@nccl"] = path
        if path.stem not in NCCL_ONLY:
            files[f"{path.stem}@mpi"] = path
    return files


def list_checks() -> dict[str, Sequence[str]]:
    """Return the checks of each part."""
    return {**PARTS, "tests": list(find_tests())}


def select(names: Sequence[str]) -> list[str]:
    """Return the checks that some names mean, or all for no names."""
    return [
        f"{part}/{check}"
        for part, checks in list_checks().items()
        for check in checks
        if not names or {part, check, check.partition("@")[0], f"{part}/{check}"}.intersection(names)
    ]


class Planner:
    """Collects checks into jobs. Starting one takes longer than most checks, so there are few.

    Args:
        capacity: The number of ranks that may run at once.
        folder: An empty folder that all ranks see.
        rehearses: Whether the tests for GPUs also run without one.
    """

    def __init__(self, machine: Machine, capacity: int, folder: Path, rehearses: bool) -> None:
        self._machine = machine
        self._is_parallel = capacity >= 8
        self._folder = folder
        self._rehearses = rehearses
        self._groups: dict[str, list[str]] = {}
        self._tests: list[Job] = []

    def add(self, check: str, is_named: bool) -> str | None:
        """Plan a check, or return why it is skipped."""
        part, name = check.split("/")
        if part == "tests":
            return self._add_tests(name)
        if part in ("speed", "steps") and not self._machine.has_real_layout:
            if self._machine.cards:
                return "times mean nothing on a shared GPU; see gpu_steps.py"
            if not is_named:
                return "times on CPUs say nothing about GPUs; name this part to run it"
        self._groups.setdefault(self._group_of(part, name), []).append(check)
        return None

    def _group_of(self, part: str, name: str) -> str:
        if part in TIMED:
            return part
        if not self._is_parallel:
            return "checks"
        if part == "torch":
            return "graphs" if name in ON_GRAPHS else "means"
        return {"machine": "mpi", "staged": "mpi", "hook": "sharded"}.get(part, part)

    def _add_tests(self, name: str) -> str | None:
        cards = self._machine.cards
        if missing := [package for package in TEST_PACKAGES if not find_spec(package)]:
            return f"needs {', '.join(missing)}, which the extra dev installs"
        if not cards and not self._rehearses:
            return "needs a GPU on this node; --rehearse runs it on CPUs"
        transport = name.partition("@")[2]
        command = ["mpirun", "-n", "2", sys.executable] if transport else [sys.executable]
        environment = {}
        if transport == "nccl" and len(cards) < 2:
            command.append(SHARED_GPU)
        elif transport == "mpi" and len(cards) > 1:
            # The tests take MPI where the ranks share a GPU.
            environment["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
        command += [RANKS, f"--tests={find_tests()[name]}"]
        if self._rehearses:
            command.append("--rehearse")
        self._tests.append(Job(f"tests/{name}", command, [], 2 if transport else 1, environment=environment))
        return None

    def jobs(self) -> list[Job]:
        """Return the jobs, with the timings last: values matter more if the time runs out."""
        jobs = [self._create_job(name, checks) for name, checks in self._groups.items()]
        # The MPI of most machines is not aware of CUDA, so that `direct` is the shortest job.
        return sorted([*jobs, *self._tests], key=lambda job: (job.is_timed, job.name == "direct"))

    def _create_job(self, name: str, checks: list[str]) -> Job:
        machine = self._machine
        if machine.has_real_layout:
            ranks = len(machine.cards) or 1
            start = [*(machine.launcher or ["mpirun", "-n", str(ranks)]), sys.executable]
        elif name == "simulation":
            ranks = 1
            start = ["mpirun", "-n", "1", sys.executable]
        else:
            ranks = 4
            start = ["mpirun", "-n", "4", sys.executable, SHARED_GPU, "--ranks_per_node=2"]
        return Job(name, [*start, RANKS, *checks, f"--folder={self._folder}"], checks, ranks, is_timed=name in TIMED)
