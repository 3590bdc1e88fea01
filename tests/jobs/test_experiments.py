"""The studies of non-IID data at a small size: they run, plot, and show the effect that they are about."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from harness import LIMIT, ROOT

pytestmark = pytest.mark.exhaustive


def experiment(name: str, *options: str) -> list[list[str]]:
    """Return the columns of each line that an experiment prints below its heading."""
    command = [sys.executable, ROOT / "mpi_scripts/studies/non_iid" / f"{name}.py", *options]
    job = subprocess.run(command, capture_output=True, text=True, timeout=3 * LIMIT, check=False)
    assert job.returncode == 0, job.stderr
    return [re.split(r"\s{2,}", line.strip()) for line in job.stdout.splitlines()[2:]]


def test_momentum_multiplies_the_bias_of_dpsgd_alone(tmp_path: Path) -> None:
    lines = experiment("momentum_bias", "--steps", "1500", "--plot", str(tmp_path / "bias.png"))
    solved = {(method, float(momentum)): float(value) for method, momentum, value, *_ in lines}
    assert all(abs(float(line[2]) - float(line[3])) < 1e-4 for line in lines)
    assert solved["dpsgd", 0.95] > 3 * solved["dpsgd", 0.0]
    assert solved["decentlam", 0.95] == solved["decentlam", 0.0] == solved["dpsgd", 0.0]
    assert (tmp_path / "bias.png").stat().st_size > 1000


def test_a_random_ring_needs_fewer_steps_than_a_fixed_one(tmp_path: Path) -> None:
    lines = experiment("random_ring", "--n", "16", "--max_steps", "800", "--plot", str(tmp_path / "ring.png"))
    steps = {graph: float(text.removeprefix("> ").split()[0]) for graph, text in lines}
    assert steps["complete"] <= steps["random_ring"] < steps["ring"]
    assert (tmp_path / "ring.png").stat().st_size > 1000


def test_methods_for_skewed_data_are_ahead_of_dpsgd(tmp_path: Path) -> None:
    options = ["--steps", "60", "--concentrations", "0.1", "--plot", str(tmp_path / "skew.png")]
    lines = experiment("skewed_data", *options)
    losses = {line[1]: float(line[-3].split()[0]) for line in lines}
    assert losses["allreduce"] < losses["d2"] < losses["dpsgd"]
    assert losses["quasi_global, 0.9"] < losses["dpsgd, momentum 0.9"]
    assert (tmp_path / "skew.png").stat().st_size > 1000
