"""Run checks that go wrong in each way, as gpu_check_ranks.py runs the real ones."""

import argparse
import os
import signal
import sys
import threading
from pathlib import Path

parser = argparse.ArgumentParser()
parser.add_argument("benchmarks")
parser.add_argument("checks", nargs="+")
parser.add_argument("--first", type=int)
parser.add_argument("--seconds", type=float)
options = parser.parse_args()
sys.path.insert(0, options.benchmarks)

from gpu_checks.ranks import Verdict, run_checks  # noqa: E402


def passes(setup):
    yield Verdict("claim", True, "seen")


def raises(setup):
    yield from passes(setup)
    setup.world.barrier()
    if setup.world.rank == 1:
        raise RuntimeError("no luck")
    yield from passes(setup)


def crashes(setup):
    if setup.world.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    yield from passes(setup)


def hangs(setup):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if setup.world.rank == 1:
        threading.Event().wait()
    yield from passes(setup)


def differs(setup):
    yield Verdict("claim", setup.world.rank == 0, "seen")


def known(setup):
    yield Verdict("claim", False, "seen", known_fault="it is not done")


def mended(setup):
    yield Verdict("claim", True, "seen", known_fault="it is not done")


run_checks({name: globals()[name] for name in options.checks[options.first :]}, Path.cwd(), options.seconds)
