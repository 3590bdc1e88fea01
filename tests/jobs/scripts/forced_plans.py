"""Patches that hold gossip's controller in one mode, for tests that are about something else."""

from hvd_gossip.algorithms.feedback.controller import Controller
from hvd_gossip.algorithms.feedback.delays import UNLIMITED_RUN, Delays


def always_delay(patch=setattr):
    """Delay every average but the first where that is allowed, whatever the excess loss."""
    count_average = Delays.count_average

    def count_and_delay(delays):
        count_average(delays)
        delays.max_run = UNLIMITED_RUN * delays.is_allowed

    patch(Delays, "count_average", count_and_delay)
    patch(Delays, "switch", lambda *_: False)


def never_delay(patch=setattr):
    """Let all averages of the parameters block."""
    patch(Delays, "switch", lambda *_: False)


def stay_on_rung(rung, patch=setattr):
    """Keep the group size or the bits of one rung."""
    patch(Controller, "rung", rung)
