#!/usr/bin/env python
"""Kill ranks of training jobs in which others take their places, and see how the jobs end.

    . mpi_scripts/env.sh && python mpi_scripts/benchmarks/faults/replacements.py

Each job has four ranks, of which one or two are killed at random moments, also while others take the places of dead
ones. The last epoch must have four replicas, unless a rank was killed in it.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

sys.path.append(str(Path(__file__).parents[3] / "tests" / "jobs"))

from harness import forked_python, ranks_of

from hvd_gossip.bench.measure import machine
from hvd_gossip.train.records import log

RANKS, EPOCHS, JOB_SECONDS = 4, 8, 400
LAUNCHER = ("mpirun", "--with-ft", "ulfm", "--prtemca", "state_base_recoverable", "1", "-n", str(RANKS))
OPTIONS = ("--on_failure", "replace", "--graph", "ring", "--data.batch_size", "16", "--epochs", str(EPOCHS))


def run_job(python: Sequence[str], random: Random, run: Path) -> tuple[int | str, list[dict[str, Any]], str]:
    """Return how a job has ended, the records of its epochs, and what it has printed."""
    command = [*LAUNCHER, *python, str(shutil.which("hvd-gossip")), "train", *OPTIONS, "--run", str(run)]
    job = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    while not (run / "metrics.jsonl").exists() and job.poll() is None:
        time.sleep(0.01)
    for _ in range(random.choice([1, 2])):
        time.sleep(random.uniform(0, 4))
        if ranks := ranks_of(job):
            with contextlib.suppress(ProcessLookupError):
                os.kill(random.choice(ranks), signal.SIGKILL)
    try:
        out, status = job.communicate(timeout=JOB_SECONDS)[0], job.returncode
    except subprocess.TimeoutExpired:
        job.kill()
        out, status = job.communicate()[0], "hangs"
    return status, log.read(run / "metrics.jsonl"), out


def main() -> None:
    """Run all jobs, and print how many have ended in which way."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=50, help="number of jobs")
    parser.add_argument("--seed", type=int, default=1, help="seed of the moments")
    options = parser.parse_args()
    random, ends, seconds = Random(options.seed), Counter[str](), list[float]()
    print(machine())
    with tempfile.TemporaryDirectory() as server, forked_python(Path(server)) as python:
        for _ in range(options.jobs):
            with tempfile.TemporaryDirectory() as folder:
                status, records, out = run_job(python, random, Path(folder, "run"))
            replacements = [entry for record in records for entry in record.get("replacements", ())]
            seconds += [entry["seconds"] for entry in replacements]
            replicas = [len(record["train_loss_replicas"]) for record in records]
            is_whole = len(records) == EPOCHS and (replicas[-1] == RANKS or "failures" in records[-1])
            print(status, replicas, [entry["ranks"] for entry in replacements], flush=True)
            ends[f"status {status}, {'' if is_whole else 'not '}whole, {len(replacements)} replacements"] += 1
            if status or not is_whole:
                print(out, flush=True)
    for end, count in sorted(ends.items()):
        print(f"{count:4} jobs: {end}")
    if seconds:
        print(
            f"seconds until new ranks had joined: median {statistics.median(seconds):.1f}, maximum {max(seconds):.1f}"
        )


if __name__ == "__main__":
    main()
