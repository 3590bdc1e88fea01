"""Summarize the finished runs of DBench files in CSV files beside them, with one row for each run.

python -m mpi_scripts.studies.store mpi_scripts/studies/fashion/*.yaml
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np

from hvd_gossip.dbench import experiment_file, runs, tuning
from hvd_gossip.dbench.experiment import RunSpec
from hvd_gossip.dbench.modelled_time import on_machine
from mpi_scripts.studies.results import STUDIES, cell, write

STRAGGLER = "slow:rank=0,factor=10"
"""Synchronous runs learn the same with a straggler, so they are only timed again."""


def row_of(spec: RunSpec) -> dict[str, object]:
    """Return what a finished run has recorded. A diverged run has no accuracy."""
    run = runs.read(spec.folder)
    last = run.records[-1]
    is_timed = "modelled_seconds" in last and not run.diverged
    slowed_seconds = None
    if is_timed and spec.options["algorithm"] != "adpsgd":
        [slowed], _ = on_machine([run], {"stragglers": STRAGGLER})
        slowed_seconds = slowed.elapsed.tolist()
    return {
        "implementation": spec.implementation,
        "n": spec.n,
        "rate": spec.learning_rate * spec.n,
        "seed": spec.seed,
        "samples": "validation" if spec.is_tuning else "test",
        "steps": last["step"],
        "accuracy": run.final_metric(),
        "loss": last.get("loss"),
        "replicas_mean": run.final_metric("_mean"),
        "replicas_worst": run.final_metric("_worst"),
        "neighbors": float(run.values("neighbors_per_step").mean()),
        "bytes": round(run.values("bytes_per_step") @ run.steps),
        "gini": float(np.mean([record.get("dispersion", {}).get("gini") or 0.0 for record in run.records])),
        "consensus_distance": float(run.values("consensus_distance").mean()),
        "accuracy_by_epoch": run.metric_values().tolist() if is_timed else None,
        "seconds_by_epoch": run.elapsed.tolist() if is_timed else None,
        "seconds_by_epoch_if_slow": slowed_seconds,
        "host_seconds": round(run.values("seconds").sum()),
        "run": spec.name,
    }


def store(file: Path, out: Path) -> None:
    """Write the CSV file of an experiment into its study's folder in `out`."""
    specs = tuning.current_specs(experiment_file.read(file))
    if unfinished := [spec for spec in specs if not runs.is_finished(spec.folder)]:
        raise SystemExit(f"{unfinished[0].folder} is not finished. Run hvd-gossip dbench {file} first.")
    rows = [{name: cell(value) for name, value in row_of(spec).items()} for spec in specs]
    write(out / file.resolve().parent.name / f"{file.stem}.csv", rows)


def main() -> None:
    """Store the experiments that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="+", type=Path, help="DBench files")
    parser.add_argument("--out", type=Path, default=STUDIES, help="write here instead of replacing the stored files")
    arguments = parser.parse_args()
    for file in arguments.files:
        store(file, arguments.out)


if __name__ == "__main__":
    main()
