"""Job scripts that stand alone, written from the templates in `job_scripts`.

The files in `mpi_scripts/launchers` are links to these templates, which run in a checkout as they are.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from hvd_gossip.cli.launch import program_words

__all__ = ["SCHEDULERS", "job_script"]

TEMPLATES = Path(__file__).with_name("job_scripts")
SCHEDULERS = ("slurm_srun", "slurm_mpirun", "pbs", "lsf_jsrun", "flux", "mpirun")


def job_script(scheduler: str, program: Sequence[str] = ()) -> str:
    """Return a job script that uses this installation, or the Apptainer image in which this process runs.

    Args:
        scheduler: One of `SCHEDULERS`.
        program: What the job runs if it gets no arguments, as for `launch`. Default: that of the template.
    """
    replacements = {
        "checkout=": f"programs={shlex.quote(str(programs_folder()))}\n",
        "# shellcheck source=": "",
        '. "$checkout/': f"\n{(TEMPLATES / 'common.sh').read_text()}\n",
    }
    if image := os.environ.get("SINGULARITY_CONTAINER"):
        # Apptainer sets both variables.
        tool = "apptainer" if "APPTAINER_CONTAINER" in os.environ else "singularity"
        replacements["checkout="] = "programs=\n"
        replacements["container="] = f"container=({tool} exec --nv {shlex.quote(image)})\n"
    if program:
        replacements["program="] = f"program=({shlex.join(program_words(program))})\n"
    lines = (TEMPLATES / f"{scheduler}.sh").read_text().splitlines(keepends=True)
    return "".join(next((new for start, new in replacements.items() if line.startswith(start)), line) for line in lines)


def programs_folder() -> Path:
    """Return the folder with `hvd-gossip`, which after `pip install --user` is not that of Python."""
    command = Path(sys.argv[0])
    return (command if command.name == "hvd-gossip" else Path(sys.executable)).absolute().parent
