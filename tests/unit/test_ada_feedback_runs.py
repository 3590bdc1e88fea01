"""Runs of `ada_feedback` keep their number of neighbors when they go on in another folder, or with fewer replicas."""

from __future__ import annotations

import pytest

from hvd_gossip.cli.main import main
from hvd_gossip.graphs import ada_feedback
from hvd_gossip.graphs.resized import resized
from hvd_gossip.train.records import log

DOUBLING = "ada_feedback:target=1e-12"


def simulate(run, n, epochs, options="", graph=DOUBLING):
    # Only graphs and rates matter here, and the evaluation of each replica would take most of the time.
    task = "--task digits --model mlp --evaluate averaged"
    main(f"simulate -n {n} {task} --graph {graph} --epochs {epochs} --run {run} {options}".split())
    return log.read(run / "metrics.jsonl")


def neighbors(records):
    return [record["neighbors_per_step"] for record in records]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("n", "graph", "expected"),
    [(16, DOUBLING, [8, 15]), (24, DOUBLING, [8, 16]), (6, DOUBLING, [5, 5]), (16, f"{DOUBLING},k_max=6", [6, 6])],
)
def test_keep_epochs_keeps_k_within_the_new_bounds(tmp_path, n, graph, expected):
    simulate(tmp_path / "first", 16, 2)
    options = f"--init_from {tmp_path / 'first'} --keep_epochs true"
    options += " --lr.base 0.01 --lr.scaling neighbors --lr.decay none --lr.warmup_epochs 0"
    records = simulate(tmp_path / "second", n, 4, options, graph)
    assert neighbors(records) == [2, 4, *expected]
    assert [record["lr"] for record in records[2:]] == pytest.approx([0.01 * (k + 1) for k in expected])


@pytest.mark.exhaustive
def test_k_starts_anew_without_keep_epochs_and_after_another_graph(tmp_path):
    simulate(tmp_path / "first", 16, 2)
    assert neighbors(simulate(tmp_path / "second", 16, 1, f"--init_from {tmp_path / 'first'}")) == [2]
    simulate(tmp_path / "ring", 16, 1, graph="ring")
    records = simulate(tmp_path / "third", 16, 3, f"--init_from {tmp_path / 'ring'} --keep_epochs true")
    assert neighbors(records) == [2, 2, 4]


def test_decisions_reach_the_replicas_that_survive(tmp_path):
    records = simulate(tmp_path, 12, 4, "--failures 3@1 --data.batch_size 48")
    assert neighbors(records)[1:] == [4, 8, 10]


@pytest.mark.exhaustive
def test_replicas_are_replaced_in_a_run_that_began_with_another_k(tmp_path):
    simulate(tmp_path / "first", 36, 1)
    options = f"--init_from {tmp_path / 'first'} --keep_epochs true --on_failure replace --failures 3@10"
    records = simulate(tmp_path / "second", 12, 4, f"{options} --data.batch_size 16")
    assert [failure["ranks"] for failure in records[1]["failures"]] == [[3]]
    assert neighbors(records)[2:] == [11, 11]


def test_a_resized_schedule_follows_a_loaded_state():
    saved = ada_feedback(12, target=1.0)
    saved.decide(1, 9.0)
    schedule = ada_feedback(12, target=1.0)
    smaller = resized(schedule, range(9))
    schedule.load_state_dict(saved.state_dict())
    assert (smaller(0, 1).n, smaller(0, 1).degree) == (9, 4)
