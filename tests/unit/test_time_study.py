"""The study of time to accuracy: what its simulations have found, and how it turns timings into times."""

import shlex
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from hvd_gossip.cli.parsers import make_parser
from hvd_gossip.graphs.analysis.methods import ASYNCHRONOUS_STEPS

sys.path.append(str(Path(__file__).parents[2]))
from mpi_scripts.studies.results import STUDIES, Results
from mpi_scripts.studies.time_to_accuracy import design, run as time_runs
from mpi_scripts.studies.time_to_accuracy.measurements import (
    DDP_FP16,
    HEADLINE,
    RIVALS,
    Source,
    Study,
    Timing,
    computation,
    physical_limit,
    read,
)

SIMULATED = Results("time_to_accuracy/simulated", STUDIES)
EVEN, UNEVEN, STRAGGLER, SLOW, *_ = design.CONDITIONS


def test_no_simulation_is_missing():
    assert time_runs.missing_simulations(SIMULATED) == []


@pytest.mark.parametrize("task", design.TASKS)
def test_every_method_reaches_full_accuracy_and_the_control_is_far_from_it(task):
    for name in design.METHODS:
        for condition in design.conditions_of(name):
            short = design.rungs_short(SIMULATED, design.chosen(SIMULATED, task, name, condition).seeds())
            assert short > 20 if name == design.ALONE else short <= 0, (name, condition)


@pytest.mark.parametrize(("method", "condition"), [("4-bit mean", EVEN), ("gossip", UNEVEN), ("AD-PSGD", STRAGGLER)])
def test_recommend_assumes_the_steps_that_the_study_has_found(method, condition):
    study = read(STUDIES)

    def relative_steps(task):
        return study.scheduled(task, method, condition).steps / study.scheduled(task, "DDP", condition).steps

    # An asynchronous schedule is a time, in which the straggler takes fewer steps.
    _, slow_rank = design.PACING[condition.hosts]
    taken = (design.HOSTS - 1 + 1 / slow_rank) / design.HOSTS
    assumed = ASYNCHRONOUS_STEPS if method == design.ASYNCHRONOUS else 1
    assert assumed == pytest.approx(taken * max(map(relative_steps, design.TASKS)), abs=0.01)


def plant(study, run, exchange=0.01, metric=None):
    """Add a run whose steps take so many seconds beyond their computation. Its start takes 5 s and 7 MB."""
    seconds = [5 + computation(run, steps) + steps * exchange for steps in run.schedules]
    megabytes = [7 + steps * 0.5 for steps in run.schedules]
    metric = metric or (0.9 if run.task == "speech" else 2.0)
    study.measured.add(run.command, {"seconds": seconds, "megabytes": megabytes, "metric": metric})


@pytest.fixture
def study(tmp_path):
    return Study(SIMULATED, Results("time_to_accuracy/measured", tmp_path))


@pytest.mark.parametrize("name", [DDP_FP16, design.DILOCO_INT4])
def test_a_short_timing_projects_to_a_complete_run_although_step_lengths_are_random(study, name):
    run = study.scheduled("speech", name, STRAGGLER)
    plant(study, Timing(**vars(run)))
    assert study.megabytes(run) == pytest.approx(7 + 0.5 * run.steps)
    plant(study, run)
    assert study.projected(run).mean == pytest.approx(study.complete(run).mean, rel=1e-3)


def test_ddp_competes_with_its_fastest_number_of_buckets(study):
    run = study.scheduled("speech", DDP_FP16, EVEN)
    for buckets, exchange in {2: 0.2, 4: 0.1, 8: 0.15}.items():
        plant(study, replace(Timing(**vars(run)), spec=f"ddp:fp16=true,buckets={buckets}"), exchange)
    assert study.tuned_buckets(run).spec == "ddp:fp16=true,buckets=4"


def test_a_rival_is_left_out_only_if_it_cannot_win():
    study = read(STUDIES)
    times = study.rival_times("text", SLOW)
    skipped = [time for time in times.values() if time.source is Source.LIMIT]
    best = min(times.values(), key=lambda time: time.mean)
    assert skipped and best.source is not Source.LIMIT
    assert all(time == physical_limit(time.run) for time in skipped)
    assert all(time.mean >= 1.1 * best.mean for time in skipped)


@pytest.mark.exhaustive
def test_our_method_and_the_fastest_rival_get_every_seed(study):
    while run := next(study.remaining(), None):
        plant(study, run, 0.01 if run.name == DDP_FP16 else 1.0)
    assert {study.times("speech", UNEVEN)[name].source for name in HEADLINE} == {Source.COMPLETE}
    times = study.times("text", UNEVEN)
    assert [name for name in RIVALS if times[name].source is Source.COMPLETE] == [DDP_FP16]
    assert len(times[design.GOSSIP].seconds) == len(times[DDP_FP16].seconds) == len(design.SEEDS)
    parser = make_parser("bench")
    for command in study.measured.rows:
        arguments = shlex.split(command)
        parser.parse_args(arguments[arguments.index("bench") :])


@pytest.mark.parametrize(("shortfall", "grows"), [(0.002, True), (-0.001, False)])
def test_our_schedule_grows_if_the_measured_seeds_miss_the_target(study, shortfall, grows):
    first = study.scheduled("speech", design.GOSSIP, UNEVEN)
    for run, target in zip(first.seeds(), design.targets(SIMULATED, "speech"), strict=True):
        plant(study, run, metric=target - shortfall)
    assert (study.scheduled("speech", design.GOSSIP, UNEVEN).steps > first.steps) == grows


@pytest.mark.parametrize("task", design.TASKS)
def test_diloco_in_4_bits_has_a_learning_rate_with_worse_ones_on_both_sides(task):
    for run in design.tuned_settings(SIMULATED, task, design.DILOCO_INT4):
        scores = [design.score_of(SIMULATED, [replace(run, level=run.level + change)]) for change in (-1, 0, 1)]
        assert scores[1] == max(scores)


@pytest.mark.parametrize("period", [2, 8, 64])
def test_a_timing_covers_whole_periods(period):
    timing = Timing("text", "local SGD", f"local_sgd:period={period}", 0)
    for condition in design.CONDITIONS:
        first, last = replace(timing, condition=condition).schedules
        assert 0 < first < last and first % period == last % period == 0
