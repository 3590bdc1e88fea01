"""Jobs with Ada's graphs that lose a rank, or go on with another number of ranks."""

from __future__ import annotations

import shutil

import pytest
from harness import SMALL, finish, records, start

DOUBLING = ["--graph", "ada_feedback:target=1e-12", *SMALL]


def neighbors(run):
    return [record["neighbors_per_step"] for record in records(run)]


@pytest.mark.exhaustive
def test_ranks_continue_with_the_k_of_a_simulation(cli, train, tmp_path):
    cli(0, "simulate", "-n", 8, *DOUBLING, "--epochs", 2, "--run", tmp_path / "first").check()
    continued = ["--init_from", tmp_path / "first", "--keep_epochs", "true"]
    train(4, *DOUBLING, *continued, "--epochs", 3, "--run", tmp_path / "second").check()
    assert neighbors(tmp_path / "second") == [2, 4, 3]


@pytest.mark.exhaustive
def test_decisions_reach_the_ranks_that_survive(python, tmp_path):
    train = ["--with-ft", "ulfm", *python, shutil.which("hvd-gossip"), "train"]
    failure = ["--on_failure", "continue", "--failures", "4@1"]
    options = ["--epochs", 2, "--data.batch_size", 200, "--run", tmp_path / "run"]
    finish(start(5, *train, *DOUBLING, *failure, *options)).check()
    assert [failure["left"] for failure in records(tmp_path / "run")[0]["failures"]] == [4]
    assert neighbors(tmp_path / "run")[1] == 3
