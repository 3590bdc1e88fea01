"""Run the simulations of a study whose rows are missing in its CSV file, one on each core."""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import numpy as np
from designs import SLOW_LEARNER, STUDIES, Run
from results import PAGES, ROOT, TUNING_SEED, Results

from hvd_gossip.dbench import runs
from hvd_gossip.dbench.launch import Simulation, exit_on_signals, prepare_simulations
from hvd_gossip.dbench.modelled_time import on_machine
from hvd_gossip.utils.cores import usable_cores


def row_of(run: Run) -> dict[str, object]:
    """Return what a finished run has recorded; of one that has diverged no accuracy."""
    done = runs.read(Path(run.folder))
    last, is_timed = done.records[-1], "modelled_seconds" in done.records[0] and not done.diverged
    slowed = done
    if is_timed and "adpsgd" not in run.options:
        [slowed], _ = on_machine([done], {"stragglers": SLOW_LEARNER})
    return {
        "implementation": run.name,
        "n": run.n,
        "rate": run.rate,
        "seed": run.seed,
        "samples": "validation" if run.seed == TUNING_SEED else "test",
        "steps": last["step"],
        "accuracy": done.final_metric(),
        "loss": last.get("loss"),
        "replicas_mean": done.final_metric("_mean"),
        "replicas_worst": done.final_metric("_worst"),
        "neighbors": float(done.values("neighbors_per_step").mean()),
        "bytes": round(done.values("bytes_per_step") @ done.steps),
        "gini": float(np.mean([record.get("dispersion", {}).get("gini") or 0.0 for record in done.records])),
        "consensus_distance": float(done.values("consensus_distance").mean()),
        "accuracy_by_epoch": done.metric_values().tolist() if is_timed else None,
        "seconds_by_epoch": done.elapsed.tolist() if is_timed else None,
        "seconds_by_epoch_if_slow": None if slowed is done else slowed.elapsed.tolist(),
        "host_seconds": round(done.values("seconds").sum()),
    }


def fill(results: Results, design: Callable[[Results], Iterable[Run]], jobs: int) -> None:
    """Run what the design asks for until nothing is missing."""
    running: dict[Run, Simulation] = {}
    try:
        while running or any(run.command not in results.rows for run in design(results)):
            for run in design(results):
                if len(running) < jobs and run.command not in results.rows and run not in running:
                    Path(run.folder).parent.mkdir(parents=True, exist_ok=True)
                    running[run] = Simulation(run.arguments, Path(f"{run.folder}.log"), jobs)
            while not (ended := [run for run, process in running.items() if process.poll() is not None]):
                time.sleep(0.1)
            for run in ended:
                del running[run]
                if not runs.is_finished(Path(run.folder)):
                    raise SystemExit(f"a run has failed, see {run.folder}.log")
                results.add(run.command, row_of(run))
                print(f"{run.folder}: {results.rows[run.command]['accuracy'] or 'diverged'}", flush=True)
    finally:
        for process in running.values():
            process.end()


def main() -> None:
    """Run the studies that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("studies", nargs="+", choices=STUDIES)
    parser.add_argument("--out", type=Path, default=PAGES, help="folder of the CSV files; an empty one begins anew")
    parser.add_argument("--jobs", type=int, default=usable_cores(), help="runs at the same time")
    arguments = parser.parse_args()
    out = arguments.out.resolve()
    os.chdir(ROOT)
    os.environ["OMP_NUM_THREADS"] = "1"
    prepare_simulations()
    with exit_on_signals():
        for files, design in (STUDIES[study] for study in arguments.studies):
            for name in files:
                fill(Results(name, out), design, max(1, arguments.jobs))


if __name__ == "__main__":
    main()
