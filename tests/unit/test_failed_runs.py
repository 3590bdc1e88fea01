"""A run that has failed appears in the report with its reason, until it is tried again."""

import pytest
from run_folders import write_experiment, write_run

from hvd_gossip.dbench import failures
from hvd_gossip.dbench.report import final_scores, groups, page

COMMAND = "$ hvd-gossip simulate -n 4 --run runs/x --progress none\n"
TRACEBACK = (
    'Traceback (most recent call last):\n  File "m.py", line 7\n    raise TypeError("my bug")\nTypeError: my bug\n'
)
DASHES = "-" * 70 + "\n"


@pytest.fixture
def folder(tmp_path):
    return write_experiment(tmp_path / "runs", implementations={"ring": {}, "mine": {"label": "Mine <b>"}})


def fail(run, output=TRACEBACK, status=1):
    with failures.log_of(run).open("a") as file:
        file.write(COMMAND + output)
    failures.record(run, status)


@pytest.mark.parametrize(
    ("output", "status", "reason"),
    [
        (TRACEBACK + DASHES + "MPI_ABORT was invoked\n" + DASHES, 1, "TypeError: my bug"),
        ("hvd-gossip: error: the state is on self.\n", 2, "the state is on self."),
        ("epoch 1", -9, "ended by signal 9 (Killed)"),
        (DASHES + "not enough slots\n" + DASHES, 1, "exit status 1 after: not enough slots"),
        ("", 127, "exit status 127"),
    ],
)
def test_the_reason_is_that_of_the_last_attempt(folder, output, status, reason):
    fail(folder / "mine-n4-s1", "KeyError: 'earlier'\n")
    fail(folder / "mine-n4-s1", output, status)
    assert failures.find([folder]) == [("Mine <b>", 4, folder / "mine-n4-s1", reason)]


@pytest.mark.parametrize("n", [4, 8])
def test_an_implementation_without_results_has_a_row_and_one_warning(folder, n):
    for seed in (1, 2):
        write_run(folder / f"ring-n4-s{seed}", seed=seed)
        run = write_run(folder / f"mine-n{n}-s1-lr0.{seed}-tuning", (), epochs=2)
        fail(run)
    data = groups.load([folder])
    assert [(row["implementation"], row["verdict"]) for row in final_scores.table(data)][1:] == [("Mine <b>", "failed")]
    (warning,) = data.missing
    assert warning.startswith("Mine <b> failed in 2 runs") and warning.endswith("TypeError: my bug")
    assert f"Mine &lt;b&gt; with {n} replicas failed: TypeError: my bug" in page.render(data, [], {})


def test_a_run_that_failed_after_an_epoch_is_not_just_unfinished(folder):
    fail(write_run(folder / "mine-n4-s1", seed=1, epochs=5))
    assert [row["verdict"] for row in final_scores.table(groups.load([folder]))] == ["failed"]


def test_the_reason_is_given_if_no_run_has_a_result(folder):
    fail(folder / "mine-n4-s1")
    with pytest.raises(ValueError, match=r"no run can be read: Mine <b> failed in 1 run .*: TypeError: my bug$"):
        groups.load([folder])


def test_a_run_that_is_restarted_or_finished_by_hand_has_not_failed(folder):
    fail(write_run(folder / "ring-n4-s1", seed=1))
    fail(folder / "mine-n4-s1")
    with failures.log_of(folder / "mine-n4-s1").open("a") as file:
        file.write(COMMAND)
    assert groups.load([folder]).failures == []
