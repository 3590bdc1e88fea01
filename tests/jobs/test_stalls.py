"""Ranks that would wait for each other, or for a rank that has ended, without end: the job ends and says why."""

from __future__ import annotations

import re

import pytest
from harness import SCRIPTS

WHERE = {
    "allreduce": "to begin allreduce (Average) of float32 of shape (3,), name 'loss'",
    "async": "to begin allreduce (Average) of float32 of shape (3,)",
    "neighbors": "to begin neighbor_allreduce of",
    "pair": "in pair_gossip",
    "distance": "to begin hvd.consensus_distance of a model",
    "step": "in round 3 of graph 'ring' (optimizer.step)",
    "overlap": "in round 3 of graph 'ring' (optimizer.step)",
    "gloo": "in round 3 of graph 'ring' (optimizer.step)",
    "average": "to begin optimizer.step, an average of",
    "join": "to join",
    "barrier": "in torch.distributed.barrier",
}


@pytest.mark.sampled(6, shift=1)
@pytest.mark.parametrize(
    ("n", "operation", "rank", "ending"),
    [
        (2, "allreduce", 1, "exit"),
        (2, "step", 0, "exit"),
        (2, "overlap", 1, "exit"),
        (2, "gloo", 1, "exit"),
        (2, "join", 1, "exit"),
        (2, "distance", 0, "shutdown"),
        (4, "async", 3, "shutdown"),
        (4, "average", 3, "exit"),
        (4, "pair", 2, "exit"),
        (4, "neighbors", 1, "exit"),
        (4, "step", 0, "shutdown"),
    ],
)
def test_a_rank_that_ends_while_others_need_it_ends_the_job(run, n, operation, rank, ending):
    job = run(n, SCRIPTS / "misses_an_operation.py", ending, rank, operation)
    assert job.status != 0
    lines = [line for line in job.err.splitlines() if "has exited, but" in line]
    assert len(lines) == 1, job.err
    assert lines[0].startswith(f"Rank {rank} has exited, but rank ")
    assert f"is waiting for rank {rank} {WHERE[operation]}" in lines[0]
    assert "hvd.join()" in lines[0]
    assert "Traceback" not in job.err


def test_a_rank_that_ends_without_joining_ends_a_job_without_threads(run):
    job = run(2, SCRIPTS / "misses_an_operation.py", "exit", 1, "join", MPI4PY_RC_THREAD_LEVEL="funneled")
    assert job.status != 0
    assert "Rank 1 has exited, but rank 0 is waiting for rank 1 to join" in job.err


@pytest.mark.sampled(7, shift=3)
@pytest.mark.parametrize(
    ("n", "pair"),
    [
        (2, ("barrier", "step")),
        (2, ("step", "neighbors")),
        (2, ("average", "allreduce")),
        (4, ("broadcast", "step")),
        (4, ("neighbors", "distance")),
        (4, ("distance", "pair")),
        (2, ("allreduce", "distance")),
    ],
)
def test_ranks_in_different_operations_end_the_job(run, n, pair):
    job = run(n, SCRIPTS / "misses_an_operation.py", "differ", 0, *pair)
    assert job.status != 0
    lines = [line for line in job.err.splitlines() if "Deadlock between different operations" in line]
    assert len(lines) == 1, job.err
    first, second = (WHERE.get(name, "to begin broadcast").partition(" 'ring'")[0] for name in pair)
    first, second = (text.replace("round 3", "round 2") for text in (first, second))
    # Of four ranks any that has called the second operation may be named.
    pattern = (
        rf"rank 0 is waiting for rank (\d) {re.escape(first)}.*, "
        rf"and rank \1 is waiting for rank 0 {re.escape(second)}.*; the job"
    )
    assert re.search(pattern, lines[0]), lines[0]
    assert "still call optimizer.step()" in lines[0]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("call", ["functional", "work"])
def test_a_rank_that_has_skipped_a_step_and_waits_for_a_result_ends_the_job(run, call):
    job = run(2, SCRIPTS / "skips_a_step.py", call)
    assert job.status != 0
    assert job.err.count("rank 0 is waiting for rank 1 in torch.distributed.all_reduce, and rank 1") == 1, job.err
    assert "still call optimizer.step()" in job.err


@pytest.mark.sampled(2)
@pytest.mark.parametrize("step", [0, 2])
def test_the_report_names_clipping_that_one_rank_does_alone(run, step):
    job = run(2, SCRIPTS / "clips_alone.py", step)
    assert job.status != 0
    (line,) = [line for line in job.err.splitlines() if "Deadlock" in line]
    assert re.search(r"clip_grad_norm_ .* on some ranks only, call optimizer\.synchronize", line)
    assert "optimizer.step" not in line


def complaints(job):
    """Return what a successful job has printed to stderr, apart from the names of its methods."""
    return [line for line in job.check().err.splitlines() if not line.startswith("hvd_gossip: algorithm ")]


def test_an_old_wait_in_a_freed_optimizer_is_no_deadlock(run):
    assert complaints(run(2, SCRIPTS / "late_with_two_optimizers.py")) == []


def test_ranks_may_be_slow_while_collectives_are_unfinished(run):
    assert complaints(run(3, SCRIPTS / "slow_beside_collectives.py")) == []


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize("n", [2, 4])
def test_ranks_that_come_late_or_end_early_are_no_failure(run, n):
    """They compute for longer than others wait before they are inspected, and join, end and stop at different times."""
    assert complaints(run(n, SCRIPTS / "late_ranks.py")) == []


@pytest.mark.sampled(2)
@pytest.mark.parametrize("first", ["all", "some"])
def test_some_ranks_and_all_ranks_take_turns(run, first):
    assert complaints(run(4, SCRIPTS / "takes_turns.py", first)) == []


def test_a_global_average_of_a_step_is_not_taken_for_another_operation(run):
    job = run(2, SCRIPTS / "averages_early.py")
    assert job.status != 0
    assert re.search("different operations: rank 0 .*hvd.averaged.*rank 1 .*optimizer.step", job.err)


def test_a_deadlock_after_uneven_passes_names_their_counts_and_the_cure(run):
    job = run(2, SCRIPTS / "clips_after_uneven_passes.py")
    assert job.status != 0
    assert "Rank 1 clipped after 3 of 4 backward passes" in job.err
    assert "call optimizer.synchronize() on every rank first" in job.err


@pytest.mark.sampled(4, shift=1)
@pytest.mark.parametrize("thread", ["main", "autograd"])
@pytest.mark.parametrize(("then", "report"), [("barrier", "Deadlock"), ("end", "Rank 1 has exited")])
def test_a_backward_pass_on_one_rank_ends_in_a_report_that_names_no_sync(run, then, report, thread):
    job = run(2, SCRIPTS / "passes_alone.py", then, thread)
    assert job.status != 0
    assert report in job.err
    assert "with optimizer.no_sync():" in job.err
