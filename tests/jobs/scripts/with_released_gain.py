"""Runs a script with the gain and the floors of release 0.4, so that only rounding differs from that release."""

import runpy
import sys

from hvd_gossip.algorithms.feedback import gain, second_moments


class Floors(second_moments.Floors):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.limit /= self._bias
        self._bias = 1


gain.POWER_WITH_FLOORS = 1
second_moments.Floors = Floors
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
