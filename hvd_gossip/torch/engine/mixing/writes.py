"""A script may write to the parameters between two steps. These classes repeat such writes in all other copies.

Copies exist in the state of some algorithms, and in averages that run while the script uses the parameters.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from hvd_gossip.algorithms.base import Algorithm, State
from hvd_gossip.comm.mixers.streaming import PartialAverage
from hvd_gossip.comm.runtime.world import Resources
from hvd_gossip.comm.transport.headers import LateHeaders
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.layout import Slot
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.writes import Write, WriteDetector

__all__ = ["StateWrites", "WatchedPartialAverage"]


class StateWrites:
    """Finds the writes that concern the state of an algorithm.

    Args:
        resources: those of the optimizer.

    Attributes:
        has_replaced: whether a write has replaced parameters since the last call of `is_replaced_everywhere`.
        loaded: what `state_dict` has returned, from loading until `begin` uses it.
    """

    def __init__(self, resources: Resources) -> None:
        self._resources = resources
        self._headers: LateHeaders | None = None
        self.reset()

    def reset(self) -> None:
        """Forget the parameters, along with the algorithm's state."""
        self._detector = WriteDetector()
        self._knows_result = False
        self.has_replaced = False
        self.loaded: Mapping[str, Any] | None = None

    def begin(self, algorithm: Algorithm, flat: FlatParameters, state: State) -> None:
        """Begin with a state that has just been created from the gathered parameters, or restored."""
        x = flat.buffers
        detector = self._detector
        detector.slots = flat.layout.slots
        if self.loaded is None:
            if algorithm.keeps_parameters(state):
                detector.remember(x)
            return
        detector.load_state_dict(self.loaded, x)
        flat.fill_gaps(detector.memory or x)
        self.has_replaced |= self.loaded["has_replaced"]
        # The mean of all replicas may have been saved in place of the replica that this state belongs to.
        is_of_mean = self.loaded.get("is_of_mean")
        if is_of_mean and algorithm.delays_average:
            # The pending average is that same mean, and must not undo what the script has written since loading it.
            detector.declare(detector.slots)
        elif is_of_mean and (write := detector.find(x)):
            # A late average belongs to no replica in particular.
            if not algorithm.capabilities.averages_later:
                algorithm.follow(write._replace(replaces=False), state)
            detector.remember(x)
        self.loaded = None

    def declare(self, slots: Sequence[Slot]) -> None:
        """Let these parameters count as replaced, whatever their values."""
        self._detector.declare(slots)

    def find(self, x: Buffers) -> Write | None:
        """Return what the script has written into x since the last step."""
        return self._detector.find(x)

    def follow(self, algorithm: Algorithm, write: Write, state: State) -> None:
        """Let the state follow a write."""
        algorithm.follow(write, state)
        self.has_replaced |= write.replaces
        self._detector.remember(write.after)

    def keep_result(self, values: Buffers) -> Buffers:
        """Remember now what the step will leave in x, and return that copy."""
        self._detector.remember(values)
        self._knows_result = True
        return self._detector.memory

    def end_step(self, algorithm: Algorithm, x: Buffers, state: State) -> None:
        """Remember x, if a write would concern the state."""
        self._detector.is_watching = self._knows_result
        self._knows_result = False
        if not self._detector.is_watching and algorithm.keeps_parameters(state):
            self._detector.remember(x)

    def is_replaced_everywhere(self) -> bool:
        """Return whether all ranks have replaced parameters since the last call. All ranks call this together."""
        if self._headers is None:
            with self._resources.collect():
                self._headers = LateHeaders(self._resources.world)
        has_replaced = self.has_replaced
        self.has_replaced = False
        return bool(self._headers.is_unanimous(has_replaced))

    def disconnect(self) -> None:
        """Drop the communicator of `is_replaced_everywhere`, because a rank has died."""
        self._headers = None

    def state_dict(self) -> Mapping[str, Any] | None:
        """Return what is needed to find the same writes after a restart, or None if none were ever looked for."""
        if not self._detector.memory:
            return self.loaded
        return {**self._detector.state_dict(), "has_replaced": self.has_replaced}


class WatchedPartialAverage:
    """An average of `fit_to_link`, which runs for several steps and must not undo the writes between them.

    Args:
        work: the running average.
    """

    def __init__(self, work: PartialAverage) -> None:
        self.work = work
        self._detector = WriteDetector()
        self._detector.watch(work.source)

    def begin_step(self) -> None:
        """Let the average follow the writes since the last step."""
        if write := self._detector.find(self.work.read()):
            self.work.follow(write)
        # The local update that follows is not a write.
        self._detector.is_watching = False

    def end_step(self, traffic: Traffic) -> None:
        """Remember the values that are being averaged, as the step has left them."""
        if not self._detector.is_watching:
            with traffic.timed():
                self._detector.remember(self.work.read())
