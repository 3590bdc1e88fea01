"""Beside and in place of Horovod: orders of initialization, horovodrun, and a script changed in its import line."""

from __future__ import annotations

import importlib.util
import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from harness import ROOT, SCRIPTS

pytestmark = pytest.mark.skipif(importlib.util.find_spec("horovod") is None, reason="Horovod is not installed")

CASES = [
    ("mpi,horovod,ours", "horovod,ours", "horovod,ours"),
    ("mpi,horovod,ours", "ours,horovod", ""),
    ("horovod,ours", "ours,horovod", "ours,horovod"),
    ("horovod,ours", "horovod,ours", "horovod,ours"),
    ("horovod,ours", "horovod,ours", "ours,horovod"),
    ("ours,horovod", "horovod,ours", ""),
]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("case", CASES, ids="; ".join)
def test_any_order_of_starting_and_ending_works(run, case):
    job = run(2, SCRIPTS / "beside_horovod.py", *case).check()
    assert job.out.count("ranks agree") == 2


def train(run, n: int, checkpoint: Path, module: str = "horovod.torch", norm: str = "local", **options) -> dict:
    """Train for three epochs, of which two ranks take the last one after a restart; return what the script prints."""
    text = (SCRIPTS / "horovod_script.py").read_text()
    path = checkpoint.with_name("train.py")
    path.write_text(text.replace("import horovod.torch as hvd", f"import {module} as hvd"))
    for epochs in ("2", "3") if n == 2 else ("3",):
        job = run(n, path, str(checkpoint), epochs, json.dumps(options), norm).check()
        result = json.loads(next(line for line in job.out.splitlines() if line.startswith("{")))
    assert result.pop("from") == (2 if n == 2 else 0)
    return result


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("n", "loss_of_accuracy"), [(2, 0.02), (4, 0.1)])
def test_a_horovod_script_needs_only_another_import_line(run, tmp_path, n, loss_of_accuracy):
    """After so few steps, 42 on four ranks, replicas that gossip are still apart."""
    theirs = train(run, n, tmp_path / "theirs")
    centralized = train(run, n, tmp_path / "centralized", "hvd_gossip.torch", algorithm="allreduce")
    default = train(run, n, tmp_path / "default", "hvd_gossip.torch")
    gossip = train(run, n, tmp_path / "gossip", "hvd_gossip.torch", "synchronized", algorithm="gossip")
    # Sums of two numbers have one order, so not even rounding differs; larger sums have several.
    assert centralized == (theirs if n == 2 else pytest.approx(theirs, rel=1e-3))
    assert default == (theirs if n == 2 else pytest.approx(theirs, rel=1e-3))
    assert gossip["accuracy"] > theirs["accuracy"] - loss_of_accuracy
    assert gossip["checksum"] != theirs["checksum"]


@pytest.mark.parametrize(
    "launcher",
    [["horovodrun"], pytest.param(["bash", ROOT / "mpi_scripts" / "horovodrun.sh"], marks=pytest.mark.exhaustive)],
)
def test_horovodrun(launcher):
    done = subprocess.run(
        [*launcher, "-np", "2", sys.executable, SCRIPTS / "horovod_ranks.py"],
        capture_output=True, text=True, timeout=90, check=False, env=os.environ,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("sum 3") == 2


def test_orders_are_complete():
    """Both orders of initialization, with and without mpi4py imported first."""
    assert {(imports.startswith("mpi"), inits) for imports, inits, _ in CASES} == set(
        itertools.product((True, False), ("horovod,ours", "ours,horovod"))
    )
