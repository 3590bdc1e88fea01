"""Runs a command whose benchmarks read a clock that only sleep advances, so that their times are exact."""

import sys
from types import SimpleNamespace

from hvd_gossip.bench import pacing, race
from hvd_gossip.cli.main import main

sleeps = []
pacing.time = race.time = SimpleNamespace(sleep=sleeps.append, perf_counter=lambda: sum(sleeps), thread_time=float)
main(sys.argv[1:])
