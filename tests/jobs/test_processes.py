"""A rank is an ordinary Python process: it ends as one, also when it fails, and may have children."""

from __future__ import annotations

import json
import re

import pytest
from harness import SCRIPTS, finish, start


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("case", "status"),
    [
        ("abort dpsgd error overlap", 1),
        ("abort adpsgd error mpi4py", 1),
        ("abort dpsgd error all", 1),
        ("abort dpsgd error endless", 1),
        ("abort dpsgd thread", 1),
        ("abort dpsgd error slow", 1),
        ("continue dpsgd error overlap", 0),
        ("continue adpsgd error mpi4py", 0),
        ("continue dpsgd exit all", 3),
    ],
)
def test_all_ranks_run_handlers_and_finalizers_and_write_their_files(python, tmp_path, case, status):
    options = ("--with-ft", "ulfm") if "continue" in case else ()
    job = finish(start(2, *options, *python, SCRIPTS / "ends.py", tmp_path, *case.split()))
    assert job.status == status, job.text
    assert "all" in case or job.err.count("Traceback") == 1, job.text
    for rank in range(2):
        assert (tmp_path / f"log{rank}").read_text() == "written"
        assert (tmp_path / f"handler{rank}").exists()
        # Python drops no objects while a thread goes on.
        assert (tmp_path / f"finalizer{rank}").exists() or "endless" in case


@pytest.mark.sampled(4, shift=1)
@pytest.mark.parametrize(("n", "starter"), [(2, "package"), (2, "mpi4py"), (2, "nobody"), (0, "package")])
def test_children_of_a_rank_are_no_ranks_whoever_starts_mpi(run, python, tmp_path, n, starter):
    job = run(n, SCRIPTS / "children.py", tmp_path, starter, *python).check()
    assert job.err.count("Traceback") == job.err.count("RuntimeError: A child process") == 1, job.err


@pytest.mark.sampled(3, shift=1)
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_workers_know_their_rank_and_outlive_a_request_to_stop(run, method):
    job = run(2, SCRIPTS / "loader_workers.py", method).check()
    assert job.out == "all read\n"
    assert "Traceback" not in job.err, job.err


def test_the_children_of_a_program_that_a_rank_starts_are_independent(run):
    job = run(2, SCRIPTS / "launches_a_program.py").check()
    assert sorted(re.findall(r"size (\d)", job.out)) == ["1", "2", "2"], job.text


def test_a_folder_for_temporary_files_that_takes_none_is_passed_over(run):
    program = "import os, hvd_gossip.torch as hvd; hvd.init(); print(os.environ['TMPDIR'])"
    assert run(0, "-c", program, TMPDIR="/proc").check().out == "/proc\n"


def test_a_device_mesh_opens_no_connection_to_every_rank(run):
    (first, _), *others = json.loads(run(6, SCRIPTS / "counts_sockets.py").check().out)
    # One connection to the store on rank 0, and a listening socket for each of three groups.
    assert others == [[4, 2.0]] * 5
    assert first <= 4 + 1 + 6
