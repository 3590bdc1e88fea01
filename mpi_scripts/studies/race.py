"""Run the races whose rows are missing in their CSV file, each in a job on four emulated hosts; this needs root.

Nothing else should run meanwhile, for these times are measured.
"""

from __future__ import annotations

import argparse
import json
import math
import subprocess
import sys
from pathlib import Path

import torch
from race_design import CONDITIONS, SLOW_HOSTS, Heat, Start, next_heat
from results import PAGES, ROOT, TUNING_SEED, Results

from hvd_gossip import torch as hvd
from hvd_gossip.bench.options import BenchConfig
from hvd_gossip.bench.race import Curve, Race
from hvd_gossip.bench.run import choose_methods
from hvd_gossip.comm.runtime import world as worlds


def row_of(start: Start, curve: Curve) -> dict[str, object]:
    """Return how a method has trained."""
    return {
        "method": start.name,
        "model": start.model,
        "slow_rank": start.slow_rank,
        "rate": start.rate,
        "setting": start.setting,
        "seed": start.seed,
        "samples": "validation" if start.seed == TUNING_SEED else "test",
        "seconds_to_target": curve.seconds_to_target,
        "steps_by_turn": curve.steps,
        "seconds_by_turn": curve.seconds,
        "metric_by_turn": curve.values,
    }


def run_on_ranks(results: Results, model: str, slow_rank: int) -> None:
    """Run the next heat of a condition, and those that follow with its seed."""
    hvd.init()
    torch.set_num_threads(1)
    world = worlds.current()
    heat: Heat | None = world.bcast(next_heat(results, model, slow_rank))
    assert heat
    seed = heat.starts[0].seed
    while heat and heat.starts[0].seed == seed:
        for start in heat.starts:
            config = BenchConfig(**start.options)
            config.seconds = min(config.seconds, heat.give_up or math.inf)
            race = Race(world, config)
            race.run(choose_methods(world, config), seed)
            [curve], *_ = race.curves.values()
            if world.rank == 0:
                results.add(start.command, row := row_of(start, curve))
                print(json.dumps({name: value for name, value in row.items() if "by_turn" not in name}), flush=True)
        heat = world.bcast(next_heat(results, model, slow_rank))


def main() -> None:
    """Start one job after the other."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--out", type=Path, default=PAGES, help="folder of the CSV file; an empty one repeats all races"
    )
    parser.add_argument("--condition", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    out = arguments.out.resolve()
    if arguments.condition is not None:
        run_on_ranks(Results("races", out), *CONDITIONS[arguments.condition])
        return
    for index, condition in enumerate(CONDITIONS):
        while next_heat(Results("races", out), *condition):
            job = [sys.executable, SLOW_HOSTS, sys.executable, __file__, f"--out={out}", f"--condition={index}"]
            if status := subprocess.run(job, cwd=ROOT, check=False).returncode:
                sys.exit(status)


if __name__ == "__main__":
    main()
