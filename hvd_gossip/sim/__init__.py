"""The simulator: many replicas in one process, without MPI, by the same algorithms on stacked parameters."""

from hvd_gossip.sim.event_simulator import EventSimulator
from hvd_gossip.sim.optimizers import ELEMENTWISE
from hvd_gossip.sim.probing import probe
from hvd_gossip.sim.simulator import Simulator
from hvd_gossip.sim.stack import Stack
from hvd_gossip.utils import inherited_garbage

__all__ = ["ELEMENTWISE", "EventSimulator", "Simulator", "Stack", "probe"]

inherited_garbage.freeze_in_children()
