"""Job scripts that need no checkout, and the packages of the container."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from hvd_gossip.cli.job_script import SCHEDULERS, TEMPLATES, job_script

ROOT = Path(__file__).parents[2]
WORDS = ["python", "my script.py", "$(touch executed)", "it's", "two\nprogram=lines", r"\1", ""]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run a script in an empty folder, and return the words of its launcher, the PATH and PALS_TRANSFER."""
    programs = tmp_path / "my env" / "bin"
    programs.mkdir(parents=True)
    monkeypatch.setattr(sys, "argv", [str(programs / "hvd-gossip")])
    for name in ("srun", "mpirun", "jsrun", "flux"):
        (tmp_path / name).write_text('#!/bin/sh\nprintf "%s\\0" "$@" "$PATH" "$PALS_TRANSFER" >words\n')
        (tmp_path / name).chmod(0o755)
    (tmp_path / "nodes").write_text("node1\n")
    environment = {"PATH": f"{tmp_path}:{os.defpath}", "PBS_NODEFILE": str(tmp_path / "nodes")}

    def call(text, *arguments):
        (tmp_path / "job.sh").write_text(text)
        subprocess.run(["bash", "job.sh", *arguments], env=environment, cwd=tmp_path, check=True)
        return (tmp_path / "words").read_text().split("\0")[:-1]

    return call


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_a_script_starts_its_program_from_this_installation(run, tmp_path, scheduler):
    *words, path, transfer = run(job_script(scheduler, WORDS))
    assert words[-len(WORDS) :] == WORDS
    assert path.startswith(f"{tmp_path}/my env/bin:")
    assert transfer == "false"


def test_arguments_replace_the_program(run):
    text = job_script("slurm_srun", ["train", "--epochs", "3"])
    assert run(text)[2:-2] == ["hvd-gossip", "train", "--epochs", "3"]
    assert run(text, "hostname")[2:-2] == ["hostname"]


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_a_script_from_a_container_uses_its_image(run, tmp_path, monkeypatch, scheduler):
    for name in ("APPTAINER_CONTAINER", "SINGULARITY_CONTAINER"):
        monkeypatch.setenv(name, "/lab/our image.sif")
    *words, path, _ = run(job_script(scheduler, ["true"]))
    assert words[-5:] == ["apptainer", "exec", "--nv", "/lab/our image.sif", "true"]
    assert "my env" not in path


def test_a_missing_installation_is_named(run, tmp_path, capfd):
    (tmp_path / "my env" / "bin").rmdir()
    with pytest.raises(subprocess.CalledProcessError, match="status 2"):
        run(job_script("slurm_srun"))
    assert f"hvd_gossip is not installed in '{tmp_path}/my env/bin'" in capfd.readouterr().err


def test_the_launchers_of_the_checkout_are_the_templates():
    assert {path.stem for path in TEMPLATES.iterdir()} == {*SCHEDULERS, "common"}
    for path in TEMPLATES.iterdir():
        assert (ROOT / "mpi_scripts/launchers" / path.name).read_text() == path.read_text()
