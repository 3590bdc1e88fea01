"""Ranks continue the runs and the states of scripts that earlier releases have stored."""

import contextlib
import io
import json
import logging
import sys
import zlib

import pytest
import torch
import torch.distributed as dist
from stored_runs import RELEASED, check_resumed, copy_of, expectations, options_of, records_of

from hvd_gossip.cli.main import main
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport.default_group import start_default_group
from hvd_gossip.tasks.python_topics import read_topics

pytestmark = [pytest.mark.usefixtures("process_group"), pytest.mark.filterwarnings("default::UserWarning")]
on_two = pytest.mark.ranks(2, reason="two ranks have stored it")
on_four = pytest.mark.ranks(4, reason="four ranks have stored it")
needs_the_stored_text = pytest.mark.skipif(
    zlib.crc32("".join(read_topics("characters")).encode()) != 3328411364,
    reason="the run was trained on the help topics of Python 3.11.7, and this Python has other ones",
)


@pytest.fixture(autouse=True)
def _short_packed_buckets():
    """Keep the buckets that users have, with which these states were stored."""


def output_of(function):
    """Call a function on all ranks, and return what rank 0 has printed."""
    with contextlib.redirect_stdout(io.StringIO()) as out:
        function()
    return world.current().bcast(out.getvalue())


@pytest.fixture
def resume(here, folder, monkeypatch):
    """A function that resumes a copy of a stored run by its command, and returns the run's folder and the output."""

    def call(release, name):
        copy = here.bcast(copy_of(release, folder) if here.rank == 0 else None)
        monkeypatch.chdir(copy)
        return copy / name, output_of(lambda: main(["train", *options_of(release, name)]))

    return call


@pytest.fixture
def run_script(here, monkeypatch):
    """A function that runs a stored script, and returns what it prints and what it has printed in its release."""

    def call(release, name="script"):
        path = RELEASED / f"stored_{release}/{name}.py"
        monkeypatch.setattr(sys, "argv", [str(path), str(path.with_suffix(""))])
        # This is the changelog's upgrade step.
        source = path.read_text().replace("adaptive_groups", "gossip").replace("bits=auto,", "")
        out = output_of(lambda: exec(compile(source, path, "exec"), {"__name__": "__main__"}))
        return json.loads(out), expectations(release)[name]

    return call


def exhaustive(release, *names):
    return [pytest.param(release, name, marks=pytest.mark.exhaustive) for name in names]


@on_two
@pytest.mark.parametrize(
    ("release", "name"),
    [
        ("0c97a42", "dpsgd"),
        *exhaustive("502d5da", "dpsgd", "gradient_tracking"),
        pytest.param("d3c5e6e", "characters", marks=needs_the_stored_text),
        ("d3c5e6e", "diloco"),
    ],
)
def test_a_stored_run_ends_as_in_its_release(resume, release, name):
    assert "gain" not in check_resumed(release, *resume(release, name))


@on_four
@pytest.mark.parametrize(
    ("release", "name"),
    [
        # Without --exhaustive, each release is represented by a different kind of run, here or among the jobs.
        ("2d6ca6c", "default"),
        ("095e0aa", "adamw_delayed"),
        ("9260c89", "int4"),
        ("675540c", "augmented"),
        ("6e1bc32", "stale"),
        ("a1960bc", "corrected"),
        ("c45bc30", "ada_adamw"),
        ("d614eed", "clipped"),
        *exhaustive("2d6ca6c", "adamw_delayed"),
        *exhaustive("095e0aa", "default"),
        *exhaustive("9260c89", "default", "adamw_delayed"),
        *exhaustive("675540c", "default", "adamw_delayed", "int4"),
        *exhaustive("6e1bc32", "scaled_ada", "default", "adamw_delayed"),
        *exhaustive("a1960bc", "default", "fresh"),
        *exhaustive("5ac94a4", "clipped", "ada_adamw", "adamw_delayed"),
        *exhaustive("c45bc30", "clipped", "adamw_delayed", "skewed", "own_recipe"),
        *exhaustive("d614eed", "ada_adamw", "skewed", "own_recipe"),
        *(
            case
            for release in ("5ac94a4", "c45bc30", "d614eed")
            for case in exhaustive(release, "default", "scaled_ada", "mean", "fresh", "corrected")
        ),
    ],
)
def test_a_stored_run_goes_on_in_the_middle_of_its_epoch(resume, release, name):
    run, out = resume(release, name)
    assert "epochs are already done, and" in out
    check_resumed(release, run, out)


@on_four
@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", ["clipped", "scaled_ada", "ada_adamw", "adamw_delayed"])
def test_a_stored_run_of_a_corrected_method_keeps_its_options_and_learns(resume, name):
    """Clipping and Adam now take allreduce's step sizes, so the steps after the checkpoint may differ."""
    original = RELEASED / "stored_a1960bc" / name
    run, out = resume("a1960bc", name)
    assert "2 of 6 epochs are already done, and" in out
    assert (run / "config.yaml").read_text() == (original / "config.yaml").read_text()
    stored = records_of(original)
    resumed = records_of(run)
    assert resumed[:2] == stored
    assert resumed[2]["train_loss"] < stored[-1]["train_loss"]
    then = expectations("a1960bc")["runs"][name]["resumed_last_record"]
    for entry in ("epoch", "step", "lr"):
        assert resumed[-1][entry] == pytest.approx(then[entry]), entry
    assert resumed[-1]["loss"] < 1.05 * then["loss"]


@pytest.mark.parametrize(
    ("release", "name", "tolerance"),
    [
        *(pytest.param(f"gossip_{number}", "script", 2e-6, marks=on_two) for number in (1, 2)),
        *(
            pytest.param(*case, marks=on_four)
            for case in [
                # The 4-bit mean of this release had no error bound, so only the first loss is the same.
                ("9260c89", "script", 0.01),
                ("675540c", "script", 1e-4),
                ("a1960bc", "script", 1e-4),
                ("5ac94a4", "script", 2e-6),
                # With the momentum correction, which a new optimizer on a ring gets, it would differ by more.
                ("5ac94a4", "ring", 2e-6),
                *((release, name, 2e-6) for release in ("c45bc30", "d614eed") for name in ("script", "late", "ring")),
            ]
        ),
    ],
)
def test_a_script_continues_its_states(run_script, release, name, tolerance):
    for found, then in zip(*run_script(release, name), strict=True):
        if release == "9260c89":
            assert found["losses"][0] == pytest.approx(then["losses"][0], abs=1e-6)
        assert found["losses"] == pytest.approx(then["losses"], abs=tolerance)
        assert found["parameters"] == pytest.approx(then["parameters"], abs=tolerance)


@on_four
def test_a_script_continues_its_stored_4_bit_means_exactly(run_script):
    found, expected = run_script("int4")
    assert found == expected


turns_aside = pytest.mark.xfail(strict=True, reason="the states load, but the next steps have a cosine of only 0.51")


@on_four
@pytest.mark.parametrize(
    ("release", "name"),
    [
        *((release, "few_bits") for release in ("5ac94a4", "a1960bc", "675540c", "095e0aa")),
        pytest.param("9260c89", "few_bits", marks=turns_aside),
        *((release, "script") for release in ("2d6ca6c", "095e0aa", "ac6d12b", "1c7ae52", "few_bits", "few_bits_3")),
    ],
)
def test_a_script_continues_from_the_mean_of_its_replicas_of_adaptive_groups(run_script, release, name):
    found, expected = run_script(release, name)
    assert [rank["losses"][0] for rank in found] == pytest.approx([rank["losses"][0] for rank in expected], abs=1e-6)
    assert all(rank["parameters"] == found[0]["parameters"] for rank in found)
    # The three steps have about the length and the direction that they had in that release.
    replicas = [torch.load(RELEASED / f"stored_{release}/{name}/model_{rank}.pt").values() for rank in range(4)]
    start = torch.stack([torch.cat([tensor.flatten() for tensor in replica]) for replica in replicas]).mean(0)
    then = torch.tensor([rank["parameters"] for rank in expected]).mean(0)
    moved = torch.tensor(found[0]["parameters"]) - start
    assert torch.cosine_similarity(moved, then - start, dim=0) > 0.7
    assert 0.5 < moved.norm() / (then - start).norm() < 2


@on_four
@pytest.mark.parametrize(
    ("release", "tolerance"),
    # The first two continue from the mean of their replicas of adaptive_groups.
    [("2d6ca6c", 0.05), ("095e0aa", 0.05), ("9260c89", 0.01), ("675540c", 1e-4)],
)
def test_a_sharded_script_continues_its_states(run_script, release, tolerance):
    for found, then in zip(*run_script(release, "sharded"), strict=True):
        assert found[0] == pytest.approx(then[0], abs=1e-6)
        assert found == pytest.approx(then, abs=tolerance)


@on_two
@pytest.mark.parametrize(
    ("release", "tolerance"),
    [("9260c89", 0.002), ("675540c", 1e-4), ("a1960bc", 1e-4), ("5ac94a4", 1e-4), ("c45bc30", 1e-4)],
)
def test_the_hook_continues_its_states(initialized, run_script, monkeypatch, caplog, release, tolerance):
    start_default_group(world.current(), "gloo")
    monkeypatch.setattr(dist, "init_process_group", lambda backend: None)
    with caplog.at_level(logging.INFO, "hvd_gossip"):
        found, expected = run_script(release, "hook")
    assert "learned anew" not in caplog.text
    assert found[0] == pytest.approx(expected[0], abs=1e-6)
    assert found == pytest.approx(expected, abs=tolerance)


@on_four
@pytest.mark.parametrize("release", ["675540c", "a1960bc", "5ac94a4", "c45bc30", "d614eed"])
def test_a_balanced_loader_continues_its_stored_epoch(run_script, release):
    found, expected = run_script(release, "loader")
    assert found == expected
