"""Ranks are killed, and the others train on."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable
from functools import partial

import pytest
from extending import METHODS
from harness import SCRIPTS, SMALL, Job, finish, newest_checkpoint, ranks_of, records, start

from hvd_gossip.cli.launch import KEEP_REPLACEMENTS
from hvd_gossip.utils.compiled import load_library

MPIRUN = ("mpirun", "--with-ft", "ulfm", *KEEP_REPLACEMENTS, "-n", "4")


@pytest.fixture
def survive(python: tuple[str, ...]) -> Callable[..., Job]:
    """Run a script on four ranks that do not need each other."""
    return lambda *arguments, **environment: finish(start(0, *MPIRUN, *python, *arguments, **environment))


@pytest.mark.sampled(6, shift=3)
@pytest.mark.parametrize(
    ("algorithm", "graph", "group_size", "shared"),
    [
        ("allreduce", "ring", "0", "1"),
        ("gradient_tracking", "ring", "0", "1"),
        ("gradient_tracking", "exponential", "0", "0"),
        ("gradient_tracking", "ring", "2", "1"),
        ("exact_diffusion", "ring", "0", "1"),
        ("push_diging", "exponential", "0", "1"),
    ],
)
def test_survivors_reach_the_minimum_of_their_own_functions(survive, algorithm, graph, group_size, shared):
    """Rank i minimizes |x - i|²/2. These methods reach the exact mean only if their sums hold among those left."""
    job = survive(SCRIPTS / "dies_twice.py", algorithm, graph, group_size, HVD_GOSSIP_SHARED_MEMORY=shared).check()
    check_values(job, 1e-4)
    assert "rank 2 died; training continues with world size 3" in job.err
    assert "rank 0 died; training continues with world size 2" in job.err


GATHERING = """
from hvd_gossip.algorithms import ALGORITHMS, Algorithm

class Gathering(Algorithm):
    def step(self, x, local, mixer, state):
        local.update()
        for own, theirs in zip(x, mixer.neighbor_allgather(x)):
            own += (mixer.neighbor_weights() * (theirs - own)).sum(dim=0)

ALGORITHMS["gathering"] = Gathering
"""


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["relay_sgd", "gathering"])
def test_survivors_go_on_with_single_messages(survive, tmp_path, algorithm):
    (extension := tmp_path / "own.py").write_text((METHODS / "relay_sgd.py").read_text() + GATHERING)
    job = survive(SCRIPTS / "dies_twice.py", algorithm, "binary_tree", "0", EXTENSION=str(extension)).check()
    check_values(job, 1e-4)


@pytest.mark.sampled(5, shift=4)
@pytest.mark.parametrize(
    ("graph", "group_size", "shared"),
    [("ring", "0", "1"), ("random_ring", "0", "0"), ("ring", "2", "1"), ("ring", "2", "0"), ("ring", "4", "1")],
)
def test_survivors_without_a_common_clock_go_on_averaging(survive, graph, group_size, shared):
    """A rank that averaged with nobody would end 1 away. That others are dead is noted at the next common operation.

    Of the groups, one first loses its first rank and the other one later, and then all ranks are learners of their own.
    """
    job = survive(
        SCRIPTS / "dies_twice.py", "adpsgd:staleness=5", graph, group_size, HVD_GOSSIP_SHARED_MEMORY=shared
    ).check()
    check_values(job, 0.8)
    assert "ranks 0, 2 died; training continues with world size 2" in job.err


def test_ranks_that_have_joined_take_the_steps_of_the_others(survive):
    """In the last case, rank 0 dies after it has joined, and then rank 3, which alone still has data."""
    cases = [{}, {"algorithm": "gossip"}, {"algorithm": "allreduce", "allreduce_backend": "mpi"}]
    cases.append({"graph": "ring", "overlap": True})
    job = survive(SCRIPTS / "uneven_survivors.py", json.dumps(cases), "[[0, 5], [3, 13]]").check()
    results = [json.loads(line) for line in job.out.splitlines() if line.startswith("{")]
    for case in (0, 1, 2):
        ranks = [result for result in results if result["case"] == case]
        assert [(rank["steps"], rank["last"][0], rank["last"][2]) for rank in ranks] == [(15 + 3 + 15, 3, 0)] * 4
        assert next(rank["active"] for rank in ranks if rank["rank"] == 3) == [4, 3, 2, 1, 4, 4]
    first, second = (result for result in results if result["case"] == 3)
    assert first["steps"] == second["steps"] >= 11 + 3 + 11
    assert "Traceback" not in job.err


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("dead", "step", "batches"), [(3, 4, 5), (0, 11, 6)])
def test_survivors_with_uneven_shards_agree_on_the_epoch(survive, dead, step, batches):
    """The rank with the most data dies while others are an epoch ahead, or the one with the least after joining."""
    job = survive(SCRIPTS / "uneven_epochs.py", str(dead), str(step)).check()
    epochs = [json.loads(line) for line in job.out.splitlines() if line.startswith("[")]
    assert [len(own) for own in epochs] == [3 * batches] * 3
    # Ranks may take the steps around the death alone.
    assert [own[step + 3 :] for own in epochs] == [[t // batches for t in range(step + 3, 3 * batches)]] * 3
    assert "Traceback" not in job.err


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize("options", [{}, {"compression": "int4"}], ids=str)
def test_survivors_of_the_default_are_equal_after_deaths_of_ranks_with_and_without_data(survive, options):
    """Rank 0 dies after it has joined, and then rank 3, which alone still has data."""
    job = survive(SCRIPTS / "uneven_survivors.py", json.dumps([options]), "[[0, 5], [3, 13]]").check()
    first, second = (json.loads(line) for line in job.out.splitlines() if line.startswith("{"))
    assert first["steps"] == second["steps"] >= 11 + 3 + 11
    assert first["replica"] == second["replica"]
    assert "Traceback" not in job.err


DEATHS = SCRIPTS / "deaths.py"
STAGES = "notice,adopt,agree,build,shrink,bind,confirm,resume,rejoin"
PATHS = {
    "gossip": {"overlap": True},
    "delayed": {"overlap": True, "algorithm": "gossip:delay=true"},
    "delayed messages": {"overlap": True, "algorithm": "gossip:delay=true", "width": 10_000},
    "overlap": {"graph": "one_peer_exponential", "overlap": True},
    "slices": {"graph": "ring", "width": 150_000},
    "messages": {"graph": "one_peer_exponential", "overlap": True, "algorithm": "dpsgd:order=awc", "width": 10_000},
    "groups": {"graph": "ring", "group_size": 2},
    "allreduce": {"algorithm": "allreduce", "allreduce_backend": "mpi"},
    "d2": {"graph": "ring:weights=lazy", "algorithm": "d2"},
    "adpsgd": {"graph": "ring", "algorithm": "adpsgd:staleness=2"},
    "default": {"width": 10_000},
    "delay by one": {"algorithm": "delay_by_one"},
}
PATHS_IN_CI = ("slices", "default")


@pytest.mark.parametrize(
    "path", [path if path in PATHS_IN_CI else pytest.param(path, marks=pytest.mark.exhaustive) for path in PATHS]
)
def test_another_rank_dies_at_each_stage_of_a_recovery(python, path):
    """The last two ranks are left, and reach the mean of their numbers. Pairs build nothing anew."""
    stages, tolerance = ("notice,adopt,agree,confirm,shrink,resume", 0.45) if path == "adpsgd" else (STAGES, 1e-3)
    n = len(stages.split(",")) + 3
    command = ("--with-ft", "ulfm", *python, DEATHS, stages, json.dumps(PATHS[path]))
    job = finish(start(n, *command, HVD_GOSSIP_SHARED_MEMORY=str(int("messages" not in path)))).check()
    results = [json.loads(line) for line in job.out.splitlines() if line.startswith("[")]
    assert results == [pytest.approx([2, n - 1.5, n - 1.5], abs=tolerance)] * 2, job.text
    assert "Traceback" not in job.err


VOTES = "before the vote,before connecting,after the vote,while connecting"
STATISTICS = "before the statistics,before the meeting,during the statistics,during the meeting,after the statistics"
SHARED = "before posting,after the meeting,after reading"
PAIRS = "before the messages,before the graph,after the messages"
SQUARES = "before the packed average,before the scatter,before the packed sum,before the gather"
BACKGROUND = "before the background average,during the background average"
OVERLAP = {"overlap": True}
GOSSIP_PATHS = {
    "messages of squares": (SQUARES, {"width": 200}),
    "votes": (VOTES, {}),
    "statistics": (STATISTICS, {}),
    "messages of pairs": (PAIRS, {"width": 100_000}),
    "overlap in shared memory": (f"{SHARED},{BACKGROUND}", OVERLAP),
}
OTHER_GOSSIP_PATHS = {
    "shared memory": (SHARED, {}),
    "votes with overlap": (VOTES, OVERLAP),
    "statistics with overlap": (STATISTICS, OVERLAP),
}
"""The same points once more, with the other kind of average."""


@pytest.mark.sampled(8)
@pytest.mark.parametrize(
    "path", [*GOSSIP_PATHS, *(pytest.param(path, marks=pytest.mark.exhaustive) for path in OTHER_GOSSIP_PATHS)]
)
def test_survivors_of_a_death_at_each_point_on_a_graph_share_its_state(python, tmp_path, path):
    points, options = (GOSSIP_PATHS | OTHER_GOSSIP_PATHS)[path]
    command = ("--with-ft", "ulfm", *python, SCRIPTS / "gossip_deaths.py", tmp_path, points, json.dumps(options))
    n = len(points.split(",")) + 4
    job = finish(start(n, *command, HVD_GOSSIP_SHARED_MEMORY=str(int("messages" not in path)))).check()
    assert "Traceback" not in job.err
    deaths, states = zip(*(json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(n)), strict=True)
    assert list(deaths) == points.split(",") + [None] * 4
    for step in set().union(*states):
        assert len({own[step] for own in states if step in own}) == 1, step
    assert all(sum(step.endswith("of 4 ranks") for step in own) >= 10 for own in states[-4:])


@pytest.mark.sampled(2)
@pytest.mark.parametrize("overlap", ["overlap", "blocking"])
def test_survivors_of_a_death_in_each_phase_on_a_lattice_reach_their_own_mean(python, overlap):
    command = ("--with-ft", "ulfm", *python, SCRIPTS / "lattice_deaths.py", overlap)
    job = finish(start(7, *command, HVD_GOSSIP_SHARED_MEMORY="0")).check()
    assert "Traceback" not in job.err
    lines = [json.loads(line) for line in job.out.splitlines() if line.startswith(('"', "["))]
    assert lines == ["scatter", "start_halo", "gather", *[pytest.approx([4, 4.5, 4.5], abs=1e-4)] * 4]


@pytest.mark.sampled(4, shift=1)
@pytest.mark.parametrize("compression", ["auto", "int4"])
@pytest.mark.parametrize("algorithm", ["gossip:delay=true", "auto"])
def test_survivors_of_a_death_at_each_point_of_the_mean_are_equal(python, tmp_path, algorithm, compression):
    points = ["in the backward pass", "before the vote", "in the vote", "in the exchange", "after the exchange"]
    if algorithm != "auto":
        points = ["before the report", "before the late mean", "in the late mean", "before the update", "in the repair"]
    n = len(points) + 2
    command = (
        "--with-ft",
        "ulfm",
        *python,
        SCRIPTS / "mean_deaths.py",
        tmp_path,
        ",".join(points),
        compression,
        algorithm,
    )
    job = finish(start(n, *command)).check()
    assert "Traceback" not in job.err
    *dead, first, second = (json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(n))
    assert [rank["death"] for rank in dead] == points
    assert first == second
    assert (first["death"], first["size"], first["bits"]) == (None, 2, 4 if compression == "int4" else None)
    assert first["bias"] == pytest.approx(n - 1.5, abs=0.05)
    # Replicas that differ would be made equal again, with this warning.
    assert "drifted apart" not in job.err


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize(("on_failure", "overlap", "shared"), [("abort", ["overlap"], "1"), ("continue", [], "0")])
def test_ranks_that_disagree_about_a_round_get_an_error(survive, run, on_failure, overlap, shared):
    launch = survive if on_failure == "continue" else partial(run, 4)
    job = launch(SCRIPTS / "disagrees.py", on_failure, *overlap, HVD_GOSSIP_SHARED_MEMORY=shared)
    assert "RuntimeError: The ranks disagree about the round" in job.err
    assert job.status or on_failure == "continue"


def test_samples_are_dealt_after_recoveries_that_follow_each_other_at_once(python, tmp_path):
    """The first rank dies while the others write a checkpoint."""
    options = (
        "--on_failure",
        "continue",
        "--graph",
        "one_peer_exponential",
        "--overlap",
        "true",
        *SMALL,
        "--epochs",
        "2",
    )
    options += ("--checkpoint_every", "6", "--run", str(tmp_path / "run"))
    job = finish(start(0, *MPIRUN, *python, DEATHS, "resume", "train", *options)).check()
    assert "do not overlap" not in job.err
    first, second = records(tmp_path / "run")
    assert [failure["ranks"] for failure in first["failures"]] == [[0], [1]]
    assert len(second["accuracy_replicas"]) == 2


def test_an_operation_is_repeated_with_the_values_that_it_began_with(python):
    job = finish(start(0, *MPIRUN, *python, SCRIPTS / "repeats.py")).check()
    assert job.out.strip() == "[3, 2, 3]", job.text


def check_values(job: Job, tolerance: float) -> None:
    """Check that ranks 1 and 3 are left, have new numbers, and have come to the mean of their targets."""
    lines = sorted(line for line in job.out.splitlines() if line)
    assert [line.split()[:2] for line in lines] == [["1", "0"], ["3", "1"]]
    for line in lines:
        assert json.loads(line.split(maxsplit=2)[2]) == pytest.approx([2.0] * 3, abs=tolerance)


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("algorithm", "blocks"),
    [
        ("dpsgd", False),
        ("dpsgd:order=awc", False),
        ("local_sgd:period=2", True),
        ("push_sum:stale=true", True),
        ("delay_by_one", True),
    ],
)
def test_averages_behind_the_passes_of_a_model_go_on(survive, algorithm, blocks):
    """Two ranks with targets 1 and 3 are left."""
    job = survive(SCRIPTS / "dies_with_overlap.py", algorithm).check()
    outputs = [json.loads(line) for line in job.out.splitlines() if line]
    assert outputs == [pytest.approx([2.0] * 3, abs=0.01)] * 2
    assert ("do not overlap" in job.err) == blocks


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["dpsgd", "adpsgd"])
def test_a_rank_dies_while_the_optimizer_is_built(survive, algorithm):
    job = survive(SCRIPTS / "dies_early.py", algorithm).check()
    assert [line for line in job.out.splitlines() if line] == ["3 3"] * 3


def test_ranks_do_not_wait_forever_for_one_that_has_not_started_mpi(survive):
    """It dies before it imports anything."""
    job = survive(SCRIPTS / "dies_before_mpi.py", HVD_GOSSIP_START_SECONDS="5")
    assert job.status and "in start_with_all_ranks" in job.err


def test_a_rank_that_mpi_ends_counts_as_dead(survive):
    """Open MPI does this itself, now and then, when a message to a dead rank fails."""
    if load_library("hvd_gossip.comm.runtime._fatal_errors") is None:
        pytest.skip("the package was installed without a compiler")
    job = survive(SCRIPTS / "ended_by_mpi.py").check()
    assert job.out.split() == ["3"] * 3
    assert "rank 2 died; training continues with world size 3" in job.err


def test_an_operation_that_fails_by_a_death_in_another_way_is_repeated(survive):
    job = survive(SCRIPTS / "loses_sizes.py").check()
    assert [line for line in job.out.splitlines() if line] == ["[0, 1, 2]"] * 3


def test_an_error_on_one_rank_ends_that_rank_alone(survive):
    job = survive(SCRIPTS / "dies_twice.py", "gradient_tracking", "ring", "0", "raise")
    assert "Rank 2 of 4 failed; the other ranks continue." in job.err and "ArithmeticError: no more" in job.err
    assert "rank 0 died; training continues with world size 2" in job.err


def test_the_readiness_to_go_on_cannot_be_asked_for_later(survive):
    job = survive("-c", "import hvd_gossip.torch as hvd; hvd.init(); hvd.init(on_failure='continue')")
    assert job.status == 1, job.text
    assert "but hvd.init() has already been called without it. Pass it to the first call" in job.err
    # mpirun sometimes hangs if all ranks of a fault-tolerant job call MPI_Abort.
    assert "MPI_ABORT" not in job.err


@pytest.mark.sampled(3, shift=1)
@pytest.mark.parametrize(
    ("on_failure", "case", "status", "reason"),
    [
        ("abort", "error", 1, "Rank 1 of 4 failed; the job ends."),
        ("continue", "disk", 2, "hvd-gossip: error: the disk is full (on rank 1)"),
        ("continue", "stall", 1, "to begin barrier"),
        ("continue", "end", 1, "for the other ranks to reach the end of the program; the job ends."),
        ("abort", "end", 1, "for the other ranks to reach the end of the program; the job ends."),
    ],
)
def test_a_job_that_has_to_end_takes_a_hanging_rank_with_it(survive, on_failure, case, status, reason):
    """MPI_Abort would leave that rank running, and mpirun would wait for it."""
    job = survive(SCRIPTS / "ends_with_hanging_rank.py", case, "--on_failure", on_failure)
    assert job.status == status, job.text
    assert reason in job.err
    assert "MPI_ABORT" not in job.err


@pytest.mark.sampled(3)
@pytest.mark.parametrize("when", ["before a barrier", "at the end", "in a handler"])
def test_a_killed_rank_fails_a_job_that_cannot_continue_without_it(survive, when):
    """A fault-tolerant mpirun reports no error for such a rank."""
    job = survive(SCRIPTS / "dies_without_recovery.py", when)
    assert job.status == 1, job.text
    # Now and then Open MPI ends a second rank.
    assert re.search(r"The job ends because ranks have died: (\d, )?2", job.err), job.err
    assert "Exception ignored" not in job.err


def test_the_end_of_a_job_reaches_a_stopped_rank():
    """The ranks are ordinary processes, because those of the fork server do not receive SIGCONT."""
    program = """if True:
        import os, signal, time
        from hvd_gossip.comm.runtime import mpi as MPI
        pids = MPI.COMM_WORLD.allgather(os.getpid())
        if MPI.COMM_WORLD.Get_rank() == 0:
            os.kill(pids[1], signal.SIGSTOP)
            MPI.abort(7)
        time.sleep(1000)
    """
    job = finish(start(0, *MPIRUN, sys.executable, "-c", program))
    assert job.status == 7, job.text


def test_an_operation_of_the_user_on_all_ranks_names_those_that_have_died(survive):
    """All ranks that are left fail, which the exit status tells."""
    job = survive(SCRIPTS / "uses_comm_world.py")
    assert job.out.split() == ["3"] * 3
    assert job.status == 1
    assert job.err.count("MPI.COMM_WORLD still contains dead ranks: 2. ") == 3


@pytest.mark.exhaustive
def test_a_job_goes_on_without_the_rank_that_keeps_the_records(python, tmp_path):
    run = tmp_path / "run"
    options = ("--on_failure", "continue", "--graph", "ring", *SMALL, "--epochs", "6", "--data.batch_size", "4")
    process = start(0, *MPIRUN, *python, shutil.which("hvd-gossip"), "train", *options, "--run", run)
    while not (run / "metrics.jsonl").exists() or len(records(run)) < 2:
        assert process.poll() is None
        time.sleep(0.02)
    os.kill(ranks_of(process)[0], signal.SIGKILL)
    finish(process)
    lines = records(run)
    assert [line["epoch"] for line in lines] == [1, 2, 3, 4, 5, 6]
    assert [len(line["accuracy_replicas"]) for line in lines][0::5] == [4, 3]
    assert [failure["ranks"] for line in lines for failure in line.get("failures", [])] == [[0]]
    assert lines[-1]["accuracy"] > 0.9
    # The same command, started again after the fifth epoch, has four replicas once more.
    shutil.rmtree(newest_checkpoint(run))
    finish(start(0, *MPIRUN, *python, shutil.which("hvd-gossip"), "train", *options, "--run", run)).check()
    assert [len(line["accuracy_replicas"]) for line in records(run)][4:] == [3, 4]
    assert records(run)[:5] == lines[:5] and records(run)[-1]["accuracy"] > 0.9


@pytest.mark.sampled(2)
@pytest.mark.parametrize("groups", [[], ["--group_size", "2"]])
def test_ranks_without_a_common_clock_share_all_samples_also_without_the_rank_that_counts_them(
    python, tmp_path, groups
):
    options = ["--algorithm", "adpsgd", "--data.sharding", "dynamic", "--failures", "0@3,2@5", "--epochs", "5", *groups]
    train = [*MPIRUN, *python, shutil.which("hvd-gossip"), "train", "--on_failure", "continue", *options]
    finish(start(0, *train, "--run", tmp_path / "run", HVD_GOSSIP_SHARED_MEMORY="0")).check()
    lines = records(tmp_path / "run")
    assert sorted(rank for line in lines for failure in line.get("failures", []) for rank in failure["ranks"]) == [0, 2]
    steps = lines[-1]["asynchrony"]["steps"]
    assert len(steps) == 2 and sum(steps) == -(-1437 // 32)


@pytest.mark.sampled(9, shift=7)
@pytest.mark.parametrize(
    ("algorithm", "options", "replicas"),
    [
        ("dpsgd", "--on_failure continue", [4, 2]),
        ("dpsgd", "--on_failure continue --lr.on_failure rescale --data.on_failure drop", [4, 2]),
        ("auto", "--on_failure continue --optimizer.clip_norm 0.2", [4, 2]),
        ("exact_diffusion", "--on_failure continue", [4, 2]),
        ("d2", "--on_failure continue --lr.base 0.01", [4, 2]),
        ("allreduce", "--on_failure continue", [4, 2]),
        ("gradient_tracking", "--on_failure continue --group_size 2", [4, 2]),
        ("exact_diffusion", "--on_failure replace --epochs 3 --lr.base 0.005", [4, 2, 4]),
        ("allreduce", "--on_failure replace --epochs 3 --lr.base 0.005", [4, 2, 4]),
    ],
)
def test_ranks_and_simulated_replicas_go_on_alike(python, simulate, tmp_path, algorithm, options, replicas):
    """On a complete graph every rank notices a failure in the same step.

    With larger steps D² takes differences of rounding from 1e-7 to 1e-3 in two epochs, with failures and without.
    """
    options = ["--graph", "complete", "--algorithm", algorithm, *SMALL, "--epochs", "2", *options.split()]
    options += ["--allreduce_backend", "mpi", "--failures", "2@15,0@20", "--run"]
    finish(start(0, *MPIRUN, *python, shutil.which("hvd-gossip"), "train", *options, tmp_path / "ranks")).check()
    simulate("-n", "4", *options, tmp_path / "simulated").check()
    lines = records(tmp_path / "ranks")
    for line, simulated in zip(lines, records(tmp_path / "simulated"), strict=True):
        assert line["lr"] == simulated["lr"]
        assert line["train_loss_replicas"] == pytest.approx(simulated["train_loss_replicas"], abs=1e-4)
    assert [len(line["train_loss_replicas"]) for line in lines] == replicas
    replacements = [entry["ranks"] for line in lines for entry in line.get("replacements", [])]
    assert replacements == [[0, 2]] * (len(replicas) - 2)


@pytest.mark.exhaustive
def test_survivors_on_a_graph_go_on_sharing_adams_squares(python, tmp_path):
    options = ["--graph", "ring", *SMALL, "--epochs", "3", "--optimizer.name", "adamw", "--lr.base", "0.01"]
    options += ["--on_failure", "continue", "--failures", "2@15,0@20", "--run", tmp_path / "run"]
    finish(start(0, *MPIRUN, *python, shutil.which("hvd-gossip"), "train", *options)).check()
    lines = records(tmp_path / "run")
    assert [len(line["train_loss_replicas"]) for line in lines] == [4, 2, 2]
    assert lines[-1]["gain"] > 1
    assert lines[-1]["loss"] < lines[0]["loss"] / 2


def test_another_rank_takes_the_place_of_each_that_dies(python, tmp_path):
    """First the rank that keeps the records dies, and later the one that has taken its place."""
    run = tmp_path / "run"
    options = ("--on_failure", "replace", "--graph", "ring", *SMALL, "--epochs", "8", "--data.batch_size", "4")
    process = start(0, *MPIRUN, *python, shutil.which("hvd-gossip"), "train", *options, "--run", run)
    for epochs, rank in ((1, 0), (4, -1)):
        while not (run / "metrics.jsonl").exists() or len(records(run)) < epochs:
            assert process.poll() is None
            time.sleep(0.02)
        os.kill(ranks_of(process)[rank], signal.SIGKILL)
    job = finish(process).check()
    lines = records(run)
    assert [entry["ranks"] for line in lines for entry in line.get("replacements", [])] == [[0], [0]], job.err
    assert len(lines) == 8 and len(lines[-1]["accuracy_replicas"]) == 4 and lines[-1]["accuracy"] > 0.9


def test_a_launcher_that_ends_the_job_is_refused(train, tmp_path):
    job = train(2, "--on_failure", "continue", "--run", tmp_path / "run")
    assert job.status == 2
    assert "on_failure='continue' is not available: fault tolerance requires" in job.err


def test_the_limit_for_stalls_ends_ranks_inside_a_blocking_sum(python):
    job = finish(start(0, "mpirun", "--with-ft", "ulfm", "-n", "2", *python, SCRIPTS / "stuck_sum.py"))
    assert job.status == 1, job.text
    assert "in sum_values" in job.err


def test_the_whole_test_set_counts_if_a_rank_dies_in_the_evaluation(survive, tmp_path):
    """Another rank dies in a later step, after which the loss scales and so the replicas must still be equal."""
    options = ["--task", SCRIPTS / "dies_in_evaluation.py", "--algorithm=allreduce", "--allreduce_backend=mpi"]
    survive(
        "-m", "hvd_gossip", "train", *options, "--on_failure=continue", "--failures=3@15", "--run", tmp_path
    ).check()
    found = records(tmp_path)
    assert [(record["index"], record["consensus_distance"]) for record in found] == [(255.5, 0)] * 3
    assert [len(record["train_loss_replicas"]) for record in found] == [4, 2, 2]
    assert found[-1]["train_loss"] < found[0]["train_loss"] / 2
