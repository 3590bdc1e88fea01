"""Run what the CSV files of the study of time to accuracy lack.

`simulate` tunes the methods. `measure` then times them on emulated hosts, which requires root and an idle machine.
DBench cannot express this study, because the rivals run only in `hvd-gossip bench`.

    python -m mpi_scripts.studies.time_to_accuracy.run simulate
"""

from __future__ import annotations

import argparse
import json
import math
import subprocess
import sys
import time
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean

import torch

from hvd_gossip import torch as hvd
from hvd_gossip.bench.methods import MakeOptimizer, Training
from hvd_gossip.bench.race import Race
from hvd_gossip.bench.run import choose_methods
from hvd_gossip.comm.runtime import world as worlds
from hvd_gossip.utils.allocator import keep_freed_memory
from hvd_gossip.utils.cores import processor_name, usable_cores
from mpi_scripts.studies.results import ROOT, STUDIES, TUNING_SEED, Results
from mpi_scripts.studies.time_to_accuracy.design import (
    HOSTS,
    METHODS,
    SLOW_HOSTS,
    TASKS,
    MissingRunsError,
    Run,
    chosen,
    conditions_of,
)
from mpi_scripts.studies.time_to_accuracy.measurements import Study, read
from mpi_scripts.studies.time_to_accuracy.simulation import simulate


def simulated_row(run: Run) -> dict[str, object]:
    """Simulate a run on one core. One that diverges has no metric."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    # Its batched products of small matrices take twice as long as those without it.
    torch.backends.mkldnn.enabled = False
    keep_freed_memory()
    begin = time.monotonic()
    loss, metric = simulate(run.config, HOSTS, run.mbit)
    return {
        "task": run.task,
        "method": run.name,
        "rate": run.rate,
        "steps": run.steps,
        "seed": run.seed,
        "samples": "validation" if run.seed == TUNING_SEED else "test",
        "loss": loss,
        "metric": metric if math.isfinite(loss) else None,
        "host_seconds": round(time.monotonic() - begin),
    }


def missing_simulations(results: Results) -> list[Run]:
    """Return the runs that all searches need next."""
    runs: list[Run] = []
    for name in METHODS:
        for task in TASKS:
            for condition in conditions_of(name):
                try:
                    chosen(results, task, name, condition)
                except MissingRunsError as error:
                    runs += error.runs
    return runs


def fill_simulated(results: Results, jobs: int) -> None:
    """Simulate until every method has its settings and schedules."""
    running: dict[Future, Run] = {}
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        while missing := missing_simulations(results):
            for run in missing:
                if len(running) < jobs and run not in running.values():
                    running[pool.submit(simulated_row, run)] = run
            for future in wait(running, return_when=FIRST_COMPLETED).done:
                run = running.pop(future)
                results.add(run.command, row := future.result())
                print(run.spec, *row.values(), flush=True)


def sent_bytes() -> int:
    """Return what this host has sent. Unlike the device, its rate limiter counts the headers of every packet."""
    [queue] = json.loads(subprocess.check_output(["tc", "-s", "-j", "qdisc", "show", "dev", "eth0"]))
    return int(queue["bytes"])


def measured_row(world: worlds.World, run: Run) -> dict[str, object]:
    """Train on all hosts, and return the time and the traffic of each schedule."""
    [method] = choose_methods(world, run.config).values()
    megabytes = []

    def counted(model: torch.nn.Module, local: MakeOptimizer) -> Training:
        training = method(model, local)
        before = sent_bytes()

        def free() -> None:
            training.free()
            megabytes.append(fmean(world.allgather(sent_bytes() - before)) / 1e6)

        return training._replace(free=free)

    race = Race(world, run.config)
    race.run({run.name: counted}, run.seed)
    [curve] = race.curves[run.name]
    return {
        "task": run.task,
        "method": run.name,
        "condition": run.condition,
        "seed": run.seed,
        "steps": curve.steps,
        "seconds": curve.seconds,
        "megabytes": megabytes,
        "metric": curve.values[-1],
        "processor": processor_name(),
    }


def measure_on_ranks(study: Study, mbit: float) -> None:
    """Run what is missing for as long as it needs the links of this job."""
    hvd.init()
    torch.set_num_threads(1)
    world = worlds.current()

    def next_run() -> Run | None:
        return world.bcast(next(study.remaining(), None) if world.rank == 0 else None)

    while (run := next_run()) and run.mbit == mbit:
        row = measured_row(world, run)
        if world.rank == 0:
            study.measured.add(run.command, row)
            print(run.spec, *row.values(), flush=True)


def fill_measured(folder: Path) -> None:
    """Start one job on emulated hosts after the other, until nothing is missing."""
    while run := next(read(folder).remaining(), None):
        hosts = [sys.executable, SLOW_HOSTS, f"--hosts={HOSTS}", f"--mbit={run.mbit:g}"]
        job = [*hosts, sys.executable, "-m", __spec__.name, "measure", f"--on_links={run.mbit}", f"--out={folder}"]
        if status := subprocess.run(job, cwd=ROOT, check=False).returncode:
            sys.exit(status)
        if run.command not in read(folder).measured.rows:
            sys.exit("The job did not record the next run. If the study's code has changed meanwhile, start again.")


def main() -> None:
    """Run the stage that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stage", choices=["simulate", "measure"])
    parser.add_argument("--out", type=Path, default=STUDIES, help="folder of the CSV files; an empty one begins anew")
    parser.add_argument("--jobs", type=int, default=usable_cores(), help="simulations at the same time")
    parser.add_argument("--on_links", type=float, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    folder = arguments.out.resolve()
    study = read(folder)
    if arguments.stage == "simulate":
        fill_simulated(study.simulated, max(1, arguments.jobs))
    elif arguments.on_links:
        measure_on_ranks(study, arguments.on_links)
    elif missing_simulations(study.simulated):
        sys.exit("The methods are not tuned yet. Run the stage simulate first.")
    else:
        fill_measured(folder)


if __name__ == "__main__":
    main()
