"""Which MPI the `mpirun` on the PATH belongs to."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from functools import cache

__all__ = ["mpi_family", "mpirun_kind", "mpirun_version"]

MPI_FAMILIES = {
    "open mpi": "Open MPI",
    "openmpi": "Open MPI",
    "open-mpi": "Open MPI",
    "prrte": "Open MPI",
    "mpich": "MPICH",
    "hydra": "MPICH",
    "intel(r) mpi": "MPICH",
}
"""Parts of version texts, and the MPI whose launcher and library they belong to."""


def mpi_family(text: str) -> str | None:
    """Return the MPI that a version text belongs to, or None if it is unknown.

    Example:
        >>> mpi_family("HYDRA build details:")
        'MPICH'
    """
    return next((name for key, name in MPI_FAMILIES.items() if key in text.lower()), None)


def mpirun_kind(version: str) -> str | None:
    """Return whose options an `mpirun` takes: as `mpi_family`, but MPICH's derivatives have launchers of their own.

    Example:
        >>> mpirun_kind("/opt/cray/pals/1.8/bin/mpirun (mpiexec version 1.8.0)")
        'Cray PALS'
    """
    if "Intel(R) MPI" in version:
        return "Intel MPI"
    if re.search(r"\((mpiexec|mpirun) version \d", version):
        return "Cray PALS"
    return mpi_family(version)


def mpirun_version(environment: Mapping[str, str] = os.environ) -> str:
    """Return the path of the `mpirun` on the PATH, and the version that it prints."""
    path = shutil.which("mpirun", path=environment.get("PATH"))
    return version_of(path) if path else "no mpirun on the PATH"


@cache
def version_of(path: str) -> str:
    try:
        result = subprocess.run([path, "--version"], capture_output=True, text=True, timeout=30, check=False)
    except OSError, subprocess.TimeoutExpired:
        return f"{path} (no answer)"
    lines = [line.strip() for line in (result.stdout or result.stderr).splitlines() if line.strip()]
    # MPICH's launcher prints its version on a line of its own.
    version = next((" " + " ".join(line.split()) for line in lines if line.startswith("Version:")), "")
    return f"{path} ({lines[0] if lines else 'no answer'}{version})"
