"""The version of the package: the release number, followed by the time and the hash of the commit.

Tags and numbers of commits, from which setuptools-scm and its like count, are missing in shallow clones and archives;
the time of a commit is known in all of them. setup.py runs this file too, so it imports the standard library alone.
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from functools import cache
from pathlib import Path

__all__ = ["version"]

RELEASE = "0.10.0"
ROOT = Path(__file__).resolve().parents[2]
COMMIT_FILE = "hvd_gossip/utils/commit.txt"
"""Where `git archive`, setup.py and the containers write the commit of a copy that has no repository."""


def version() -> str:
    """Return the version of this code, such as 0.10.0.post20261228093000+g1a2b3c4; later commits sort higher."""
    match = re.fullmatch(r"(\d+):([0-9a-f]{7})[0-9a-f]*(\.dirty)?", commit())
    if match is None:
        return f"{RELEASE}.post0+unknown"
    seconds, name, dirty = match.groups("")
    return f"{RELEASE}.post{time.strftime('%Y%m%d%H%M%S', time.gmtime(int(seconds)))}+g{name}{dirty}"


@cache
def commit() -> str:
    """Return SECONDS:HASH of the commit, with ".dirty" if the package was changed since; other text if unknown."""
    # The package may also lie in the repository of another project.
    is_checkout = (ROOT / ".git").exists() and (ROOT / "mpi_scripts").exists()
    if is_checkout and (found := git("log", "-1", "--no-show-signature", "--format=%ct:%H")):
        return found + ".dirty" * bool(git("status", "--porcelain", "--untracked-files=no", "hvd_gossip"))
    path = ROOT / COMMIT_FILE
    return path.read_text().strip() if path.exists() else ""


def git(*arguments: str) -> str:
    """Return what git prints about the checkout; nothing if it is missing or fails."""
    # In a hook of another repository these name that one.
    others = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE")
    environment = {name: value for name, value in os.environ.items() if name not in others}
    command = ["git", "--no-optional-locks", *arguments]
    try:
        output = subprocess.check_output(command, cwd=ROOT, env=environment, stderr=subprocess.DEVNULL, timeout=30)
    # setup.py runs this file before pip has refused an old Python.
    except (OSError, subprocess.SubprocessError):  # fmt: skip
        return ""
    return os.fsdecode(output).strip()
