"""The state of a synchronous algorithm follows what the scripts of the ranks write into their parameters."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hvd_gossip.algorithms.base import Algorithm, State
from hvd_gossip.comm.runtime.world import Resources
from hvd_gossip.comm.transport.votes import Votes
from hvd_gossip.mixing.base import Buffers, Mixer, finish_later
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.writes import WriteDetector

__all__ = ["WriteFollower"]


class WriteFollower:
    """Looks for writes as long as an algorithm keeps parameters, and tells it of them.

    Args:
        algorithm: what is run.
        resources: of its optimizer.

    Attributes:
        detector: finds the writes of this rank.
        has_replaced: whether one has replaced parameters since the last vote.
        saved: what `state_dict` has returned, until `start` uses it.
    """

    def __init__(self, algorithm: Algorithm, resources: Resources) -> None:
        self._algorithm, self._resources = algorithm, resources
        self._votes: Votes | None = None
        self.reset()

    def reset(self) -> None:
        """Forget the parameters, along with the algorithm's state."""
        self.detector, self.has_replaced = WriteDetector(), False
        self._knows_result = False
        self.saved: Mapping[str, Any] | None = None

    def start(self, flat: FlatParameters, state: State) -> None:
        """Begin with a state that was made from the gathered parameters, or restored."""
        self.detector.slots = flat.slots_of(flat.parameters)
        if self.saved is None:
            self.after_step(flat.buffers, state)
            return
        self.detector.load_state_dict(self.saved, flat.buffers)
        flat.fill_gaps(self.detector.memory or flat.buffers)
        self.has_replaced |= self.saved["has_replaced"]
        if self.saved.get("is_of_mean"):
            self._follow_mean(flat.buffers, state)
        self.saved = None

    def _follow_mean(self, x: Buffers, state: State) -> None:
        """Let a saved state go on from the mean of all replicas, which was saved in place of its own replica."""
        if write := self.detector.find(x):
            # An average that is under way belongs to no replica in particular.
            if not self._algorithm.capabilities.averages_later:
                self._algorithm.follow(write._replace(replaces=False), state)
            self.detector.remember(x)

    def before_step(self, x: Buffers, state: State, mixer: Mixer) -> None:
        """Let the state follow what has been written into x."""
        if write := self.detector.find(x):
            finish_later(mixer)
            self._algorithm.follow(write, state)
            self.has_replaced |= write.replaces
            self.detector.remember(x)

    def keep_result(self, values: Buffers) -> Buffers:
        """Remember now what the step will leave in x, and return that copy."""
        self.detector.remember(values)
        self._knows_result = True
        return self.detector.memory

    def after_step(self, x: Buffers, state: State) -> None:
        """Remember x, if a write would concern the state."""
        self.detector.is_watching, self._knows_result = self._knows_result, False
        if not self.detector.is_watching and self._algorithm.keeps_parameters(state):
            self.detector.remember(x)

    def vote(self) -> bool:
        """Return whether all ranks have replaced parameters since the last call."""
        if self._votes is None:
            with self._resources.collect():
                self._votes = Votes(self._resources.world)
        has_replaced, self.has_replaced = self.has_replaced, False
        return self._votes.is_unanimous(has_replaced)

    def state_dict(self) -> Mapping[str, Any] | None:
        """Return what finds the same writes after a restart, or None where none were ever looked for."""
        return {**self.detector.state_dict(), "has_replaced": self.has_replaced} if self.detector.memory else self.saved
