"""Runs jobs side by side. A check that raises, crashes or hangs fails, and a new job runs the checks after it."""

from __future__ import annotations

import os
import queue
import re
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field
from typing import IO

import psutil

from gpu_checks import events
from gpu_checks.report import Report

OUTSIDE_SECONDS = 120
"""The time outside a check, in which all ranks import PyTorch and start MPI, or end."""
GRACE_SECONDS = 3
POLL_SECONDS = 0.2
MAX_NOTES = 500
"""The most lines of other output that the report takes from one check."""
ERROR = re.compile(r"\w+(Error|Exception): .*")


@dataclass
class Job:
    """A command that runs checks in order, and takes `--first` and `--seconds` as gpu_check_ranks.py does.

    Attributes:
        name: Stands for the job while no check runs.
        checks: Their names, or nothing if the job announces them itself.
        ranks: The number of its processes.
        is_timed: Whether no other job may run beside it.
    """

    name: str
    command: Sequence[str]
    checks: Sequence[str]
    ranks: int
    is_timed: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)


@dataclass
class Limits:
    """When jobs are ended.

    Attributes:
        deadline: The end of all jobs, by `time.monotonic`.
        check_seconds: The time for one check.
    """

    deadline: float
    check_seconds: float


class JobRun:
    """Starts a job as often as it takes to give each of its checks a verdict."""

    def __init__(self, job: Job, limits: Limits, report: Report) -> None:
        self._job = job
        self._limits = limits
        self._report = report
        self._checks = list(job.checks)
        self._begun = 0
        self._error = ""
        self._enter(None, OUTSIDE_SECONDS)

    def _enter(self, check: str | None, seconds: float) -> None:
        self._current = check
        self._since = time.monotonic()
        self._allowed = seconds
        self._notes = 0

    @property
    def _label(self) -> str:
        return self._current or self._job.name

    def run(self) -> None:
        while time.monotonic() < self._limits.deadline:
            first = self._begun
            problem = self._attempt()
            if self._begun == first and (problem or self._checks):
                self._fail_rest(f"its job did not start: {problem or 'it ended without a result'}")
                return
            if problem:
                self._report.verdict("FAIL", self._label, problem)
                self._end_check()
            if self._begun >= len(self._checks):
                return
        self._fail_rest("not run, because the time for all checks is over")

    def _fail_rest(self, reason: str) -> None:
        for check in self._checks[self._begun :] or [self._job.name]:
            self._report.verdict("FAIL", check, reason)

    def _attempt(self) -> str | None:
        """Run the remaining checks, and return what has gone wrong with the job, if anything."""
        self._enter(None, OUTSIDE_SECONDS)
        self._error = ""
        command = [*self._job.command, f"--first={self._begun}", f"--seconds={self._limits.check_seconds}"]
        try:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                errors="replace",
                env={**os.environ, **self._job.environment},
            )
        except OSError as error:
            return str(error)
        try:
            return self._follow(process)
        finally:
            end_process(process)

    def _follow(self, process: subprocess.Popen[str]) -> str | None:
        lines = queue.SimpleQueue[str | None]()
        threading.Thread(target=read_lines, args=(process.stdout, lines), daemon=True).start()
        has_output = True
        while has_output or process.poll() is None:
            if time.monotonic() > self._limits.deadline:
                return "ended, because the time for all checks is over"
            if time.monotonic() > self._since + self._allowed:
                return f"no end within {self._allowed:g} s"
            with suppress(queue.Empty):
                line = lines.get(timeout=POLL_SECONDS)
                has_output = line is not None
                for event in events.parse(line or ""):
                    self._handle(*event)
        if process.returncode or self._current:
            return f"the job ended with status {process.returncode}{self._error}"
        return None

    def _handle(self, kind: str, *texts: str) -> None:
        match kind:
            case "plan" if self._prefix + texts[0] not in self._checks:
                self._checks.append(self._prefix + texts[0])
            case "begin":
                self._begun += 1
                self._enter(self._prefix + texts[0], self._limits.check_seconds)
            case "verdict":
                self._report.verdict(texts[0], self._label, texts[1])
            case "output":
                # An uncaught error ends the job. Another rank's traceback may overtake the events of rank 0.
                if not self._error and (found := ERROR.search(texts[0])):
                    self._error = f" after {found[0][:300]}"
                self._note(texts[0])
            case "note":
                self._note(texts[0])
            case "end":
                self._end_check()

    @property
    def _prefix(self) -> str:
        """What tells announced checks from those of another job with the same tests."""
        return "" if self._job.checks else f"{self._job.name}::"

    def _note(self, text: str) -> None:
        self._notes += 1
        if self._notes <= MAX_NOTES:
            self._report.write(f"     {self._label} | {text if self._notes < MAX_NOTES else '(more is left out)'}")

    def _end_check(self) -> None:
        if self._current:
            self._report.write(f"TIME {self._current}: {time.monotonic() - self._since:.1f} s")
        self._enter(None, OUTSIDE_SECONDS)


def read_lines(pipe: IO[str], lines: queue.SimpleQueue[str | None]) -> None:
    """Put the lines of a pipe into a queue, followed by None."""
    with pipe:
        for line in pipe:
            lines.put(line)
    lines.put(None)


def end_process(process: subprocess.Popen[str]) -> None:
    """End a launcher and all that it has started. A rank that is left would keep spinning on the GPU."""
    if process.poll() is not None:
        return
    descendants = []
    with suppress(psutil.Error):
        descendants = psutil.Process(process.pid).children(recursive=True)
    # Only the launcher can end the ranks of other nodes.
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(GRACE_SECONDS)
    for member in (*descendants, process):
        with suppress(psutil.Error):
            member.kill()
    with suppress(subprocess.TimeoutExpired):
        process.wait(GRACE_SECONDS)


def run_jobs(jobs: Sequence[Job], capacity: int, limits: Limits, report: Report) -> None:
    """Start the jobs in order, each as soon as at most `capacity` ranks would run, or no others."""
    running: dict[Future[None], int] = {}
    with ThreadPoolExecutor(max(1, len(jobs))) as pool:
        try:
            for job in jobs:
                ranks = capacity if job.is_timed else min(job.ranks, capacity)
                while sum(running.values()) + ranks > capacity:
                    collect_finished(running)
                running[pool.submit(JobRun(job, limits, report).run)] = ranks
            while running:
                collect_finished(running)
        finally:
            # After an interrupt or an error, this ends the jobs that still run.
            limits.deadline = 0


def collect_finished(running: dict[Future[None], int]) -> None:
    """Wait until a job has ended, and remove all that have."""
    for future in wait(running, return_when=FIRST_COMPLETED).done:
        del running[future]
        future.result()
