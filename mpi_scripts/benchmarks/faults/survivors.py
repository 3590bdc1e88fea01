#!/usr/bin/env python
"""Kill ranks of jobs that go on without them, and measure how long the others are held up.

    . mpi_scripts/env.sh && python mpi_scripts/benchmarks/faults/survivors.py

Each job has six ranks, of which one or two are killed at random moments, in memory that they share or with messages
between all. The others must take all steps, and end with the same number of them.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from random import Random

sys.path.append(str(Path(__file__).parents[3] / "tests" / "jobs"))

from harness import forked_python, ranks_of

from hvd_gossip.bench.measure import machine

RANKS, STEPS, JOB_SECONDS = 6, 1500, 100
METHODS = (
    ("dpsgd", "ring", "0"),
    ("dpsgd", "random_ring", "0"),
    ("dpsgd:order=awc", "exponential", "0"),
    ("gradient_tracking", "one_peer_exponential", "0"),
    ("choco", "ring", "0"),
    ("allreduce", "ring", "0"),
    ("dpsgd", "ring", "2"),
    ("gradient_tracking", "random_ring", "3"),
    ("adpsgd", "random_ring", "0"),
    ("adpsgd", "ring", "2"),
    ("adpsgd:staleness=5", "random_ring", "3"),
)
"""Algorithms with their graphs, and the number of ranks in a group, 0 for no groups."""
TRAINS = """
import json, pathlib, sys, time, torch, hvd_gossip.torch as hvd
hvd.init(on_failure="continue")
name, algorithm, graph, group_size, steps, folder = hvd.rank(), *sys.argv[1:]
model = torch.nn.Sequential(torch.nn.Linear(64, 512), torch.nn.ReLU(), torch.nn.Linear(512, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
hvd.DistributedOptimizer(
    optimizer, graph=graph, algorithm=algorithm, allreduce_backend="mpi", group_size=int(group_size) or None)
longest, last = 0.0, None
for step in range(int(steps)):
    optimizer.zero_grad()
    model(torch.randn(8, 64)).square().mean().backward()
    optimizer.step()
    if step == 10:
        pathlib.Path(folder, f"started{name}").touch()
    now = time.monotonic()
    longest, last = max(longest, now - last if step > 10 else 0), now
hvd.consensus_distance(model)  # without a common clock, ranks learn here how many are left
print(json.dumps([hvd.size(), optimizer.gossip.step_count, longest]), flush=True)
"""


def run_job(python: Sequence[str], method: Sequence[str], shared: str, random: Random, folder: Path) -> float | None:
    """Return the longest step of any rank that is left, or None if the job was over before a rank was killed.

    Raises:
        RuntimeError: the job has not gone on to its end.
    """
    script = folder / "train.py"
    script.write_text(TRAINS)
    command = ["mpirun", "--with-ft", "ulfm", "-n", str(RANKS), *python, str(script), *method, str(STEPS), str(folder)]
    environment = os.environ | {"HVD_GOSSIP_SHARED_MEMORY": shared}
    job = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    while len(list(folder.glob("started*"))) < RANKS and job.poll() is None:
        time.sleep(0.01)
    killed = random.sample(ranks_of(job), random.choice([1, 2]))
    time.sleep(random.uniform(0, 1))
    for process in killed:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, signal.SIGKILL)
        time.sleep(random.choice([0, 0.01, 0.3]))
    try:
        out, errors = job.communicate(timeout=JOB_SECONDS)
    except subprocess.TimeoutExpired:
        job.terminate()
        out, errors = job.communicate()
        raise RuntimeError(f"the job hangs\n{out}\n{errors}") from None
    ends = [json.loads(line) for line in out.splitlines() if line.startswith("[")]
    if len(ends) == RANKS:
        return None
    if job.returncode or {(size, steps) for size, steps, _ in ends} != {(len(ends), STEPS)}:
        raise RuntimeError(f"status {job.returncode}\n{out}\n{errors}")
    return max(longest for _, _, longest in ends)


def main() -> None:
    """Run all jobs, and print a line for each method."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=100, help="number of jobs")
    parser.add_argument("--algorithm", help="only this one (default: all)")
    parser.add_argument("--seed", type=int, default=1, help="seed of the moments")
    options = parser.parse_args()
    methods = [method for method in METHODS if options.algorithm in (None, method[0])]
    random, times, failed = Random(options.seed), dict[tuple[str, ...], list[float]](), list[str]()
    print(machine())
    with tempfile.TemporaryDirectory() as server, forked_python(Path(server)) as python:
        for number in range(options.jobs):
            method, shared = methods[number % len(methods)], str(number // len(methods) % 2)
            with tempfile.TemporaryDirectory() as folder:
                try:
                    seconds = run_job(python, method, shared, random, Path(folder))
                except RuntimeError as error:
                    failed.append(f"{method}, shared memory {shared}: {error}")
                    continue
            if seconds is not None:
                times.setdefault((*method, "memory" if shared == "1" else "messages"), []).append(seconds)
    print(f"{'algorithm':20}{'graph':22}{'group':>5}  {'path':10}{'jobs':>6}{'median s':>10}{'max s':>8}")
    for (algorithm, graph, group_size, path), seconds in times.items():
        numbers = f"{len(seconds):6}{statistics.median(seconds):10.2f}{max(seconds):8.2f}"
        print(f"{algorithm:20}{graph:22}{group_size:>5}  {path:10}{numbers}")
    print(f"{len(failed)} jobs did not go on", *failed, sep="\n")


if __name__ == "__main__":
    main()
