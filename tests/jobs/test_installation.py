"""What pip installs, and what the commands do where MPI, Horovod or the compiled parts are missing or do not load."""

from __future__ import annotations

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from platform import machine

import pytest
from harness import ROOT, SMALL

from hvd_gossip.dbench import papers
from hvd_gossip.utils.version import COMMIT_FILE, RELEASE

TRAIN = (sys.executable, "-m", "hvd_gossip", "train", *SMALL, "--epochs", "1")
DOCTOR = (sys.executable, "-m", "hvd_gossip", "doctor")
BUILT = shutil.ignore_patterns(".*", "*.so", "__pycache__", "*.egg-info", "*.sif", "build", "dist", "runs")
pytestmark = pytest.mark.timeout(300)


def call(folder: Path, *words: object, **settings: str) -> subprocess.CompletedProcess[str]:
    """Run a command in a new process, which imports what lies in the folder before what is installed."""
    environment = {**os.environ, "PYTHONPATH": str(folder), **settings}
    return subprocess.run(list(map(str, words)), cwd=folder, env=environment, capture_output=True, text=True)


def build(kind: str, folder: Path) -> Path:
    """Build an sdist or a wheel, and return the folder into which it is unpacked."""
    done = call(folder, sys.executable, "-c", f"from setuptools import build_meta; build_meta.build_{kind}('dist')")
    assert done.returncode == 0, done.stderr
    (archive,) = (folder / "dist").iterdir()
    shutil.unpack_archive(archive, folder / kind, "zip" if kind == "wheel" else "gztar")
    return folder / kind


@pytest.mark.exhaustive
def test_the_sdist_has_what_the_readme_names_and_its_wheel_knows_its_version(tmp_path):
    shutil.copytree(ROOT, tmp_path / "copy", ignore=BUILT)
    (tmp_path / "copy" / COMMIT_FILE).write_text("1798137000:502d5da\n")
    (sources,) = build("sdist", tmp_path / "copy").iterdir()
    named = re.findall(r"\b(?:mpi_scripts|docs|containers)/[\w/.]*\w", (ROOT / "README.rst").read_text())
    needed = [*named, "mpi_scripts/horovod-toolchain.cmake", "tests/jobs/conftest.py"]
    assert [name for name in needed if not (sources / name).exists()] == []
    installed = build("wheel", sources)
    script = call(installed, sys.executable, "-m", "hvd_gossip", "job", "pbs").stdout
    assert "start_ranks() {" in script
    assert "start_ranks() {" in (sources / "mpi_scripts/launchers/common.sh").read_text()
    assert papers.FILES
    for paper in papers.FILES.values():
        assert (installed / "hvd_gossip/dbench/papers" / paper.name).read_text() == paper.read_text()
    (package,) = importlib.metadata.distributions(path=[str(installed)])
    assert package.version == f"{RELEASE}.post20261224183000+g502d5da"
    assert package.version in call(installed, sys.executable, "-m", "hvd_gossip", "--version").stdout
    assert {"matplotlib", "scikit-learn"} <= {text.split(">")[0] for text in package.requires if "extra" not in text}
    sources = [path for path in (ROOT / "hvd_gossip").rglob("*.c") if "avx" not in path.name or machine() == "x86_64"]
    assert len(list(installed.rglob("*.so"))) == len(sources)


@pytest.mark.exhaustive
def test_without_an_mpi_library_one_line_says_so_and_the_doctor_goes_on(tmp_path):
    (tmp_path / "mpi4py").mkdir()
    (tmp_path / "mpi4py/__init__.py").write_text("class rc: initialize, finalize = True, None")
    (tmp_path / "mpi4py/MPI.py").write_text("raise RuntimeError('cannot load MPI library\\nlibmpi.so: not found')")
    done = call(tmp_path, *TRAIN, OMPI_COMM_WORLD_SIZE="2", OMPI_COMM_WORLD_RANK="0")
    assert done.returncode == 2
    assert re.fullmatch(r"hvd-gossip: error: no MPI library can be loaded \(libmpi.so.*pip install.*\n", done.stderr)
    done = call(tmp_path, *DOCTOR)
    assert done.returncode == 0, done.stderr
    assert "averaging kernels" in done.stdout and "\n! no MPI library can be loaded" in done.stdout


def test_compiled_parts_that_do_not_load_are_replaced(tmp_path):
    shutil.copytree(ROOT / "hvd_gossip", tmp_path / "hvd_gossip", ignore=shutil.ignore_patterns("*.so"))
    for source in tmp_path.rglob("*.c"):
        source.with_name(f"_{source.stem}{EXTENSION_SUFFIXES[0]}").write_text("for another machine")
    done = call(tmp_path, "mpirun", "-n", 2, *TRAIN)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("compiled parts of hvd_gossip failed to load") == 1
    # These are ordinary processes, at whose end Triton must not list frozen objects.
    assert "leaked" not in done.stderr
    assert "\n! compiled parts of hvd_gossip failed to load" in call(tmp_path, *DOCTOR).stdout


def test_the_quick_start_goes_on_without_horovod(tmp_path):
    """Set-up and training are left out: the command only prints its arguments."""
    (tmp_path / "horovod").mkdir()
    (tmp_path / "horovod/__init__.py").write_text("raise OSError('undefined symbol')")
    for name in ("quickstart.sh", "try_horovod.py"):
        shutil.copy(ROOT / "mpi_scripts" / name, tmp_path)
    (tmp_path / "setup.sh").write_text('echo "setup [$*]"')
    (tmp_path / "env.sh").write_text("PATH=$PWD:$PATH\n")
    (tmp_path / "hvd-gossip").symlink_to(shutil.which("echo"))
    done = call(tmp_path, "bash", "quickstart.sh", HVD_GOSSIP_RANKS="2")
    assert done.returncode == 0, done.stderr
    assert "null byte" not in done.stderr
    assert "goes on with MPI's allreduce\nreason: Horovod cannot be imported (undefined symbol)" in done.stdout
    assert "--algorithm allreduce --allreduce_backend mpi" in done.stdout
    assert re.search(
        r"setup \[--horovod-later\].*== ada.*== random_ring.*setup \[\].*== allreduce", done.stdout, re.DOTALL
    )
