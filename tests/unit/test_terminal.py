"""A pseudo-terminal counts only where a person is behind it."""

import os
import pty
import subprocess
import sys

import pytest

from hvd_gossip.utils import terminal

ASKS = [
    sys.executable,
    "-c",
    f"import runpy, sys; sys.exit(10 + runpy.run_path({terminal.__file__!r})['is_terminal']())",
]
LAUNCHER = [sys.executable, "-c", "import os, subprocess as s, sys; exit(s.call(sys.argv[1:], stdout=os.openpty()[1]))"]
"""Gives its program a pseudo-terminal, as Open MPI does."""
CONTAINER = ["sh", "-c", '"$@"; exit $?', "sh"]
"""Stays between the launcher and its program, as Apptainer does."""


@pytest.mark.parametrize("before", [[], LAUNCHER, LAUNCHER + CONTAINER], ids=["alone", "launched", "contained"])
def test_the_output_of_the_outermost_command_decides(tmp_path, before):
    with (tmp_path / "log").open("w") as log:
        assert subprocess.call([*before, *ASKS], stdout=log) == 10
    person, screen = pty.openpty()
    status = subprocess.call(["setsid", "--ctty", "--wait", *before, *ASKS], stdin=screen, stdout=screen)
    os.close(person)
    os.close(screen)
    assert status == 11
