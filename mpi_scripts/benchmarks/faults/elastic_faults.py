"""Add, withdraw, preempt, stall and kill the emulated hosts of elastic jobs at random, and see whether they finish.

    python mpi_scripts/benchmarks/faults/elastic_faults.py --jobs 50

The jobs alternate between the 4-bit mean and gossip. With Open MPI, every third one has `on_failure="continue"`. Each
checks that it uses every sample once per epoch, and that its counters agree. The script needs root.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from pathlib import Path
from random import Random

from hvd_gossip.cli.mpirun import mpi_family, mpirun_version

JOBS = Path(__file__).parents[3] / "tests" / "jobs"
sys.path.append(str(JOBS))
from elastic_jobs import Cluster, cluster, send  # noqa: E402

HOSTS = (1, 2, 3)
EVENTS = ("addition", "withdrawal", "preemption", "stopped rank", "frozen host", "killed rank", "killed host")
MOMENTS = ("in training", "in a commit", "in a restart")
EVENTS_PER_JOB = 4
COMMIT_STEPS = 3
STALL_SECONDS = "8"


class Disturber:
    """Disturbs one job. The last commit has to survive, so one host that has it never dies or stalls."""

    def __init__(self, hosts: Cluster, draw: Random) -> None:
        self.events: list[tuple[str, str]] = []
        self._hosts = hosts
        self._draw = draw
        self._listed = set(draw.sample(HOSTS, 2))
        self._spared = draw.choice(sorted(self._listed))
        hosts.list(*self._listed)

    def disturb(self) -> None:
        """Let a random event happen at a random moment."""
        hosts = self._hosts
        possible = [event for event in EVENTS if event != "addition" or len(self._listed) < len(HOSTS)]
        event = self._draw.choice(possible) if len(self._listed) > 1 else "addition"
        if event == "addition":
            self._listed.add(self._draw.choice(sorted(set(HOSTS) - self._listed)))
            hosts.list(*self._listed)
            self.events.append((event, "at once"))
            return
        number = self._draw.choice(sorted(self._listed - {self._spared}))
        ranks, moment = self._await_moment(number)
        self.events.append((event, moment))
        position = len(hosts.output)
        if event == "withdrawal":
            self._listed.remove(number)
            hosts.list(*self._listed)
        elif event == "killed host":
            hosts.kill(number)
            hosts.revive(number)
        elif event == "frozen host":
            hosts.freeze(number)
            hosts.wait_for(lambda: f"hvd-gossip: host{number} " in hosts.output[position:])
            hosts.thaw(number)
        else:
            signals = {"preemption": signal.SIGTERM, "stopped rank": signal.SIGSTOP, "killed rank": signal.SIGKILL}
            send(ranks, signals[event])
        if event != "withdrawal":
            hosts.wait_for(lambda: not set(ranks) & set(hosts.ranks(number)))

    def _await_moment(self, number: int) -> tuple[list[int], str]:
        """Wait for a moment to disturb a host, and return its ranks and the moment that was really met."""
        hosts = self._hosts
        moment = self._draw.choice(MOMENTS)
        hosts.wait_for(lambda: bool(hosts.ranks(number)))
        if moment == "in a restart":
            time.sleep(self._draw.uniform(0, 0.5))
        else:
            self.await_steps(self._draw.randint(1, 15))
        ranks = hosts.ranks(number)
        if hosts.steps[-1]["process"] != str(hosts.output.count(" ranks on host")):
            return ranks, "in a restart"
        memory = hosts.memory(number)
        end = time.monotonic() + 2
        while moment == "in a commit" and time.monotonic() < end:
            if any(memory.glob("hvd_gossip-elastic-*/partial-*")):
                return ranks, moment
        return ranks, "in training"

    def await_steps(self, count: int) -> None:
        """Wait until the job has taken so many more steps."""
        last = len(self._hosts.steps) + count
        self._hosts.wait_for(lambda: len(self._hosts.steps) >= last)


def check_end(hosts: Cluster) -> None:
    """Let a job finish, and check its status, its steps and what it leaves behind."""
    assert hosts.finish() == 0 and "trained" in hosts.output, "the job has failed"
    assert "AssertionError" not in hosts.output, "a check of the script has failed"
    # Rank 0 writes each step down before it commits. A step that it died in is missing, but must then be taken again.
    kept: list[int] = []
    for record in hosts.steps:
        kept = [step for step in kept if step < record["step"]]
        kept.append(record["step"])
    assert kept == list(range(1, len(kept) + 1)), "a step has been skipped"
    # The last commit may be cut off.
    lost = [old["step"] + 1 - new["step"] for old, new in pairwise(hosts.steps)]
    assert max(lost) <= 2 * COMMIT_STEPS, f"restarts have lost {[count for count in lost if count]} steps"
    assert hosts.steps[-1]["loss"] < hosts.steps[0]["loss"] / 2, "the model has not learned"
    left = [path for number in HOSTS for path in hosts.memory(number).glob("hvd_gossip-elastic-*")]
    assert not left, f"the job has left {left}"


def run_job(seed: int) -> Counter[str]:
    """Run one job, and count its events, their moments and its outcome."""
    algorithm = "gossip" if seed % 2 else "auto"
    on_failure = "continue" if seed % 3 == 0 and mpi_family(mpirun_version()) == "Open MPI" else "abort"
    program = ["python", JOBS / "scripts/elastic_training.py", "--algorithm", algorithm, "--on_failure", on_failure]
    program += ["--commit_every", str(COMMIT_STEPS)]
    outcome = "finished"
    with tempfile.TemporaryDirectory() as name, cluster(len(HOSTS), Path(name)) as hosts:
        disturber = Disturber(hosts, Random(seed))
        options = "-np 2 --min-np 1 --blacklist-cooldown-range 1 1"
        hosts.launch(options, *program, HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS=STALL_SECONDS)
        try:
            disturber.await_steps(1)
            for _ in range(EVENTS_PER_JOB):
                disturber.disturb()
            disturber.await_steps(5)
            check_end(hosts)
        except (AssertionError, TimeoutError) as error:
            outcome = "failed"
            print(f"job {seed}: {str(error).splitlines()[0]}\n{hosts.output}", flush=True)
    events = ", ".join(map(" ".join, disturber.events))
    print(f"job {seed} ({algorithm}, {on_failure}) {outcome} after: {events}", flush=True)
    return Counter([outcome, *(word for event in disturber.events for word in event)])


def main() -> None:
    """Run the jobs, and exit with status 1 if any has failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=50)
    parser.add_argument("--first_seed", type=int, default=0)
    parser.add_argument("--parallel", type=int, default=2, help="jobs at the same time")
    options = parser.parse_args()
    seeds = range(options.first_seed, options.first_seed + options.jobs)
    with ProcessPoolExecutor(options.parallel) as pool:
        counts = sum(pool.map(run_job, seeds), Counter())
    for name in (*EVENTS, *MOMENTS, "finished", "failed"):
        print(f"{name:13} {counts[name]}")
    sys.exit(bool(counts["failed"]))


if __name__ == "__main__":
    main()
