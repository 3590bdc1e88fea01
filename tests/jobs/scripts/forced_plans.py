"""Patches that choose which steps of gossip are late, for tests that are about something else."""

import sys

from hvd_gossip.algorithms.gossip import Delays

COUNT_STEP = Delays.count_step


def begin_early(patch=setattr):
    """Try late steps after the second one. The excess loss decides on the rest, as usual."""

    def count_step(delays, is_late):
        COUNT_STEP(delays, is_late)
        if delays.steps == 2:
            delays.pause = 0

    patch(Delays, "count_step", count_step)


def always_delay(patch=setattr):
    """Let all steps after the second one be late, whatever the excess loss, unless something irregular happens."""

    def count_step(delays, is_late):
        COUNT_STEP(delays, is_late)
        delays.max_run = sys.maxsize
        if delays.steps == 2:
            delays.pause = 0

    patch(Delays, "count_step", count_step)
    patch(Delays, "observe", lambda *_: None)
