"""The study of time to accuracy: what its simulations have found, and how it turns timings into times."""

import shlex
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from hvd_gossip.cli.parsers import make_parser
from hvd_gossip.graphs.analysis.methods import STEPS

sys.path.append(str(Path(__file__).parents[2] / "mpi_scripts" / "studies"))
import time_design as design
import time_runs
from results import PAGES, Results
from time_measurements import RIVALS, Study, Timing, read

SIMULATED = Results("time_simulated", PAGES)


def test_no_simulation_is_missing():
    assert time_runs.missing_simulations(SIMULATED) == []


@pytest.mark.parametrize("task", design.TASKS)
def test_every_method_reaches_full_accuracy_and_the_control_is_far_from_it(task):
    for name in design.METHODS:
        for condition in design.conditions_of(name):
            short = design.rungs_short(SIMULATED, design.chosen(SIMULATED, task, name, condition).seeds())
            assert short > 20 if name == design.ALONE else short <= 0, (name, condition)


@pytest.mark.parametrize(("method", "condition"), [("gossip", design.EQUAL), ("AD-PSGD", design.STRAGGLER)])
def test_recommend_assumes_the_steps_that_the_study_has_found(method, condition):
    study = read(PAGES)

    def relative_steps(task):
        return study.our_time(task, condition).run.steps / study.scheduled(task, "DDP", condition).steps

    # An asynchronous schedule is a time, in which the straggler takes fewer steps.
    taken = (design.HOSTS - 1 + 1 / design.CONDITIONS[condition].slow_rank) / design.HOSTS
    assert STEPS[method] == pytest.approx(taken * max(map(relative_steps, design.TASKS)), abs=0.01)


def measure(folder, step_seconds, metric):
    """Return a study with planted measurements, in which the first step takes five seconds longer."""
    study = Study(SIMULATED, Results("time_measured", folder))
    while run := next(study.remaining(), None):
        seconds = [5 + steps * step_seconds(run) for steps in run.schedules]
        study.measured.add(run.command, {"seconds": seconds, "metric": metric(run)})
    return study


def good_metric(run):
    return 0.9 if run.task == "speech" else 2.0


@pytest.mark.exhaustive
def test_short_timings_project_to_the_time_of_a_complete_run(tmp_path):
    study = measure(tmp_path, lambda run: 0.1 if run.spec == "ddp:fp16=true,buckets=2" else 1.0, good_metric)
    times = study.times("speech", design.EQUAL)
    assert times["DDP, fp16"].run.spec == "ddp:fp16=true,buckets=2"
    assert [name for name in RIVALS if not times[name].is_projected] == ["DDP, fp16"]
    for name in RIVALS:
        step = 0.1 if name == "DDP, fp16" else 1.0
        assert times[name].mean == pytest.approx(5 + step * times[name].run.steps)
    assert len(times[design.GOSSIP].seconds) == len(times["DDP, fp16"].seconds) == len(design.SEEDS)
    for command in study.measured.rows:
        arguments = shlex.split(command)
        make_parser().parse_args(arguments[arguments.index("bench") :])


def test_a_schedule_grows_until_the_measured_seeds_reach_the_target(tmp_path):
    simulated = design.chosen(SIMULATED, "speech", design.ASYNCHRONOUS, design.STRAGGLER)
    target = max(design.targets(SIMULATED, "speech"))

    def metric(run):
        is_short = (run.task, run.name) == ("speech", design.ASYNCHRONOUS) and run.rung <= simulated.rung
        return target - 0.004 if is_short else good_metric(run)

    study = measure(tmp_path, lambda run: 1.0, metric)
    assert study.our_time("speech", design.STRAGGLER).run.steps > simulated.steps


@pytest.mark.parametrize("period", [2, 8, 64])
def test_a_timing_covers_whole_periods(period):
    timing = Timing("text", "local SGD", f"local_sgd:period={period}", 0, condition=design.EQUAL)
    for condition in design.CONDITIONS:
        first, last = replace(timing, condition=condition).schedules
        assert 0 < first < last and first % period == last % period == 0
