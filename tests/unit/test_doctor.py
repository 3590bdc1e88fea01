"""The doctor: which MPI a text speaks of, and advice on made-up machines."""

from __future__ import annotations

import math
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from hvd_gossip.bench.links import link_options
from hvd_gossip.cli import doctor, mpirun
from hvd_gossip.comm.transport import horovod
from hvd_gossip.graphs.analysis.machine import Link, parse_links

OPEN_MPI = "Open MPI v5.0.11"
MPIRUN = "/opt/bin/mpirun (mpirun (Open MPI) 5.0.11)"


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (OPEN_MPI, "Open MPI"),
        (MPIRUN, "Open MPI"),
        ("mpirun (PRRTE) 3.0.9", "Open MPI"),
        ("/usr/lib64/openmpi/bin/mpirun (something)", "Open MPI"),
        ("MPICH Version:      5.0.2", "MPICH"),
        ("/usr/bin/mpirun (HYDRA build details)", "MPICH"),
        ("Intel(R) MPI Library for Linux* OS, Version 2021.13", "MPICH"),
        ("MPI VERSION    : CRAY MPICH version 8.1.29", "MPICH"),
        ("no mpirun on the PATH", None),
        ("", None),
        ("SunOS HPC", None),
    ],
)
def test_mpi_family(text: str, name: str | None) -> None:
    assert mpirun.mpi_family(text) == name


HYDRA = """HYDRA build details:
    Version:                                 5.0.2
    Release Date:                            Fri Jan 17 13:14:28 CST 2025
    CC:                              gcc
"""


@pytest.mark.parametrize(
    ("answer", "family", "version"),
    [
        (HYDRA, "MPICH", "5.0.2"),
        ("mpirun (Open MPI) 5.0.11\n\nReport bugs to https://www.open-mpi.org/community/help/\n", "Open MPI", "5.0.11"),
        ("mpirun (IBM Something) 10.3\n", None, "10.3"),
        ("", None, "no answer"),
    ],
)
def test_the_launcher_is_asked_what_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: str, family: str | None, version: str
) -> None:
    (tmp_path / "answer").write_text(answer)
    (tmp_path / "mpirun").write_text(f"#!/bin/sh\n[ $1 = --version ] && exec cat {tmp_path / 'answer'}\n")
    (tmp_path / "mpirun").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    # The name of the test's folder must not tell what the answer does not.
    assert mpirun.mpi_family(str(tmp_path)) is None
    launcher = mpirun.mpirun_version()
    assert launcher.startswith(str(tmp_path / "mpirun"))
    assert version in launcher
    assert mpirun.mpi_family(launcher) == family


def test_no_launcher_on_the_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert mpirun.mpirun_version() == "no mpirun on the PATH"


def test_versions_of_packages() -> None:
    import numpy

    assert doctor.package_version("numpy") == numpy.__version__
    assert doctor.package_version("no-such-package-anywhere") == "not installed"


FACTS = dict(  # noqa: C408
    library=OPEN_MPI,
    mpirun=MPIRUN,
    launching_mpi="Open MPI 5.0.11",
    size=2,
    launched=("OMPI_COMM_WORLD_SIZE", 2),
    split_problem=None,
    thread_level=3,
    horovod_problem=None,
    ranks=2,
    cores=4,
    gpus=2,
    has_gpu_driver=True,
    is_cuda_aware=True,
    rdma_devices=["mlx5_0"],
    is_fork_safe=True,
    variables={},
    open_files=1024,
    locked_memory=math.inf,
    shared_memory=(10**9, 10**9),
    in_container=False,
    mpi_problem=None,
    compiled_problem=None,
    is_fault_tolerant=False,
    transport="mpi",
    kernel_problems=(),
    horovod_has_nccl=True,
)
"""A made-up machine on which everything fits."""
ALONE = {"size": 1, "launching_mpi": None, "launched": None}
SPLIT = {"size": 1, "split_problem": "MPI sees only 1: use --mpi=pmix"}
NO_GPU = {"gpus": 0, "has_gpu_driver": False}
MPICH = {"launching_mpi": "MPICH", "library": "MPICH Version: 5.0.2"}


def advice(**changes: object) -> list[str]:
    """Return the advice for a machine with these differences."""
    return list(doctor.advice(SimpleNamespace(**FACTS | changes)))


@pytest.mark.parametrize(
    "changes",
    [
        {},
        ALONE,
        {"mpirun": "no mpirun on the PATH"},  # srun has started the ranks
        {"ranks": 8, "cores": 4, "gpus": 8, "shared_memory": (10**10, 10**10), "library": "MPICH Version: 5.0.2"},
        {"gpus": 0, "has_gpu_driver": False, "is_cuda_aware": False},
        {"rdma_devices": [], "locked_memory": 65536, "is_fork_safe": False, "variables": {"OMPI_MCA_btl": "self,tcp"}},
        {"rdma_devices": ["cxi0"], "is_fork_safe": False},
        {"variables": {"OMPI_MCA_btl": "^tcp", "UCX_TLS": "rc,sm"}},
        {"is_cuda_aware": False, "transport": "nccl"},
        {"is_fault_tolerant": True, "rdma_devices": []},
        {"open_files": math.inf},
        {"in_container": True},
        {**NO_GPU, "horovod_has_nccl": False},
        {"launched": ("SLURM_STEP_NUM_TASKS", 2), "variables": {"SLURM_PMIX_FENCE": "ring"}},
        {"launched": ("SLURM_STEP_NUM_TASKS", 2), "library": "MPICH Version: 5.0.2"},
    ],
)
def test_no_advice_where_everything_fits(changes: dict[str, object]) -> None:
    assert advice(**changes) == []


@pytest.mark.parametrize(
    ("changes", "cause", "cure"),
    [
        (
            {**ALONE, "mpirun": "/usr/bin/mpirun (MPICH 5.0.2)"},
            "mpirun comes from MPICH, but Python uses Open MPI",
            "Launch",
        ),
        (
            {**ALONE, "mpirun": "no mpirun on the PATH"},
            "No supported mpirun is on the PATH",
            "Source mpi_scripts/env.sh",
        ),
        (SPLIT, "MPI sees only 1", "--mpi=pmix"),
        ({"launched": ("SLURM_STEP_NUM_TASKS", 2)}, "segfault in MPI_Init", "SLURM_PMIX_FENCE=ring"),
        ({**SPLIT, **MPICH, "in_container": True}, "in this container (MPICH Version: 5.0.2) sees only 1", "image"),
        ({"thread_level": 2}, "MPI_THREAD_MULTIPLE is missing", "Use an MPI with thread support"),
        ({**NO_GPU, "horovod_problem": "Horovod is missing"}, "Horovod is missing", "--allreduce_backend mpi"),
        (
            {"transport": "mpi, staged in main memory, since nccl did not start; NCCL_DEBUG=WARN"},
            "GPU parameters are sent",
            "DEBUG",
        ),
        ({"is_fault_tolerant": True}, "disables UCX", "restart from checkpoints"),
        ({"cores": 1}, "2 ranks share 1 core.", "OMPI_MCA_mpi_yield_when_idle=1"),
        ({"gpus": 0}, "PyTorch sees none", "--nv"),
        ({"gpus": 1}, "2 ranks share 1 GPUs", "Start one rank per GPU"),
        (
            {"shared_memory": (64 * 10**6, 64 * 10**6)},
            "/dev/shm has 64.0 MB free, but 2 ranks need 408.9 MB",
            "--shm-size",
        ),
        ({"open_files": 64}, "limit on open files is only 64", "ulimit -n"),
        ({"locked_memory": 65536}, "locked memory, which is limited", "ulimit -l unlimited"),
        ({"is_fork_safe": False}, "data loaders that fork", "RDMAV_FORK_SAFE=1"),
        (
            {"variables": {"UCX_TLS": "tcp,sm"}},
            "UCX_TLS=tcp,sm lets MPI use TCP instead of the faster mlx5_0",
            "Unset it",
        ),
    ],
)
def test_each_problem_has_one_sentence_with_its_cure(changes: dict[str, object], cause: str, cure: str) -> None:
    (text,) = advice(**changes)
    assert cause in text and cure in text[text.index(cause) :]
    assert "\n" not in text and "None" not in text


@pytest.mark.parametrize(
    ("version", "enabled", "library", "aborts"),
    [
        ("MPI VERSION    : CRAY MPICH version 8.1.31.9", "1", "libmpi_gnu_123.so.12", True),
        ("MPI VERSION    : CRAY MPICH version 8.1.31.9", "1", "libmpi_gtl_hsa.so.0", False),
        ("MPI VERSION    : CRAY MPICH version 8.1.31.9", "0", "libmpi_gnu_123.so.12", False),
        ("MPICH Version: 5.0.2", "1", "libmpi.so.12", False),
    ],
)
def test_crays_mpi_is_not_started_where_it_would_abort(monkeypatch, version, enabled, library, aborts):
    loaded = [SimpleNamespace(path=f"/opt/cray/pe/lib64/{library}")]
    monkeypatch.setattr(psutil.Process, "memory_maps", lambda _: loaded)
    monkeypatch.setenv("MPICH_GPU_SUPPORT_ENABLED", enabled)
    assert ("GTL library is not linked" in (doctor.MPI.gpu_library_problem(version) or "")) == aborts


@pytest.mark.parametrize("problem", [None, "Horovod is missing"])
def test_on_gpus_the_baseline_is_not_sent_through_host_memory(problem):
    (text,) = advice(horovod_problem=problem, horovod_has_nccl=False)
    assert text.startswith(problem or "Horovod was built without NCCL")
    assert "HOROVOD_GPU_OPERATIONS=NCCL bash mpi_scripts/setup.sh" in text
    assert "--allreduce_backend mpi" not in text


def test_several_problems_have_a_sentence_each() -> None:
    assert len(advice(thread_level=1, gpus=1, open_files=64)) == 3


def test_the_report_ends_with_the_advice_or_says_that_there_is_none() -> None:
    facts = SimpleNamespace(**FACTS | ALONE)
    lines = doctor.report(facts).splitlines()
    assert lines[-1] == "no problem found"
    assert any(line.split()[:2] == ["MPI", "library"] and line.endswith(OPEN_MPI) for line in lines)
    assert any(line.split() == ["thread", "level", "MPI_THREAD_MULTIPLE"] for line in lines)
    ends = doctor.report(SimpleNamespace(**vars(facts) | {"thread_level": 0, "open_files": 64})).splitlines()[-2:]
    assert [line[:2] for line in ends] == ["! ", "! "]


@pytest.mark.parametrize(("is_built_with_mpi", "problem"), [(True, None), (False, "built without MPI")])
def test_horovod_with_gloo_only_is_noticed(
    monkeypatch: pytest.MonkeyPatch, is_built_with_mpi: bool, problem: str | None
) -> None:
    package = SimpleNamespace(torch=SimpleNamespace(mpi_built=lambda: is_built_with_mpi))
    monkeypatch.setitem(sys.modules, "horovod", package)
    monkeypatch.setitem(sys.modules, "horovod.torch", package.torch)
    monkeypatch.setattr(horovod, "installed", lambda: True)
    text = horovod.installation_problem()
    assert text is None if problem is None else problem in str(text)


@pytest.mark.parametrize("has_cuda", [True, False])
def test_horovod_for_cpus_is_noticed_on_gpus(monkeypatch: pytest.MonkeyPatch, has_cuda: bool) -> None:
    module = SimpleNamespace(mpi_built=lambda: True, cuda_built=lambda: has_cuda, rocm_built=lambda: False)
    monkeypatch.setitem(sys.modules, "horovod", SimpleNamespace(torch=module))
    monkeypatch.setitem(sys.modules, "horovod.torch", module)
    monkeypatch.setattr(horovod, "installed", lambda: True)
    assert horovod.installation_problem() is None
    assert ("does not accept GPU tensors" in str(horovod.installation_problem(on_gpu=True))) != has_cuda


def test_printed_links_are_options_of_recommend() -> None:
    links = {"intra_node": Link(0.0, 2.5e9, 3.21e-7), "inter_node": Link(2.5e-5, 1.19e8, 1e-6)}
    words = link_options(links).split()
    assert words[::2] == ["--link", "--link"]
    assert parse_links(words[1::2]) == links


def test_the_tested_version_of_pytorch_is_that_of_the_setup_script():
    root = Path(__file__).parents[2]
    for name in ("mpi_scripts/setup.sh", "docs/install.rst"):
        assert f"torch=={doctor.TESTED_TORCH}." in (root / name).read_text()
    assert doctor.describe_tested(f"{doctor.TESTED_TORCH}.1+cpu") == doctor.TESTED_TORCH
    assert "not 3.0.0; if anything fails" in doctor.describe_tested("3.0.0")
