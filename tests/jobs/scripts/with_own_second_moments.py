"""Run the script that the first argument names without shared second moments, as release 0.2 did."""

import runpy
import sys

from hvd_gossip.algorithms.feedback.loop import Feedback

Feedback.shares_second_moments = lambda self, optimizer: False
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
