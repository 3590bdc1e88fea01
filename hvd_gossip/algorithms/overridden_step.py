"""Support for subclasses of `AdaptiveGroups` that override `step`.

Up to release 0.2, that method was D-PSGD's update and blocking average, and the runner added the groups, the delays and
the momentum correction. An override therefore still replaces only those two operations.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.mixing.base import Average, Buffers, DelegatingMixer, IdentityMixer, Mixer, mix_early

__all__ = ["embed_step"]

Step = Callable[..., State]


class OuterMixer(DelegatingMixer):
    """The mixer of the outer step, which skips the blocking average after the override has done it."""

    has_averaged = False

    def mix(self, buffers: Buffers) -> None:
        if not self.has_averaged:
            super().mix(buffers)

    def start_early(self, averages: Sequence[Average]) -> None:
        """Pass the announcement of a delayed average on."""
        for average in averages:
            mix_early(self._mixer, average)


def embed_step(outer_step: Step, override: Step) -> Step:
    """Return a method that runs `outer_step`, with `override` in place of its update and its blocking average."""

    @functools.wraps(override)
    def step(algorithm: Algorithm, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        controller = local.feedback.controller if local.feedback else None
        if controller is None:
            return override(algorithm, x, local, mixer, state)
        outer_mixer = OuterMixer(mixer)

        def update() -> None:
            nonlocal state
            inner_mixer = mixer if controller.averages_now else IdentityMixer(mixer.size, mixer.traffic)
            # Without the feedback loop, `super().step` is D-PSGD's.
            state = override(algorithm, x, dataclasses.replace(local, feedback=None), inner_mixer, state)
            outer_mixer.has_averaged = True

        outer_step(algorithm, x, dataclasses.replace(local, update=update), outer_mixer, state)
        return state

    return step
