"""The feedback loop of a distributed optimizer: its place within the optimizer's step, and its state on all ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from typing import Any

import torch

from hvd_gossip.algorithms.feedback.loop import Feedback, FeedbackState, initial_state
from hvd_gossip.algorithms.feedback.trained import Trained
from hvd_gossip.comm.runtime.collective_checks import digest
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.background_means import RankMeans
from hvd_gossip.comm.transport.headers import Guard, LateHeaders
from hvd_gossip.migrations.few_bits import has_delayed_squares
from hvd_gossip.migrations.states import upgrade_feedback
from hvd_gossip.torch.engine.base import Closure
from hvd_gossip.torch.engine.loaded_state import leader_of
from hvd_gossip.torch.engine.mixing.missing_gradients import MissingGradients
from hvd_gossip.utils.torch_internals import (
    has_step_hooks,
    register_first_post_hook,
)

__all__ = ["RankFeedback", "step_between"]


class RankFeedback(Feedback):
    """The loop of one rank.

    Ranks that disagreed on its state would wait for each other in different exchanges. So a loaded state takes effect
    in the next step, and only if all ranks have loaded one, or have not taken a step yet. They then continue with the
    most advanced of their states. A state that some ranks load alone in the middle of training is left unused.

    Args:
        world: the ranks, which create it together.
        guard: is given every call that needs other ranks.
        is_asynchronous: whether the ranks step at their own pace, and so have no state in common.
    """

    def __init__(self, world: World, guard: Guard, is_asynchronous: bool) -> None:
        self._world = world
        super().__init__(world.size, self._connect(guard), is_asynchronous)
        self._loaded: Mapping[str, Any] | None = None

    def _connect(self, guard: Guard) -> RankMeans:
        """Create the communicators, and ask for a meeting in the next step."""
        self._guard = guard
        self._headers = LateHeaders(self._world, guard)
        self._wants_meeting = True
        self._missing = MissingGradients(self._headers)
        return RankMeans(self._world, guard)

    def recover(self, guard: Guard) -> None:
        """Go on with the ranks that are left, which all call this."""
        self.resize(self._world.size, self._connect(guard))

    def agree(self) -> bool:
        """Before a step, let loaded states take effect if all ranks have one; return whether they do."""
        if self.measurements.is_asynchronous:
            return False
        is_unanimous = self._headers.is_unanimous(self._wants_meeting, self._checksum())
        if is_unanimous is None or (is_unanimous and not self._guard(self._meet)):
            # A rank has died, and those that are left meet once they take their steps together again.
            return False
        self._wants_meeting = False
        self._loaded = None
        return is_unanimous

    def _checksum(self) -> int:
        """Return a hash of what decides which messages this step sends; integers hash alike in all processes."""
        numbers = [self.state.step, self.state.due, len(self.measurements.pending), bool(self.second_moments.delayed)]
        return hash(tuple(numbers))

    def _meet(self) -> bool:
        state = self.state_dict()
        own = (state["loop"]["step"], digest(shared_part(state)), state["rank"] == self._world.rank)
        steps, digests, are_own = zip(*self._headers.ranks.allgather(own), strict=True)
        if len(set(digests)) > 1 or not all(are_own):
            # The sums that were under way need the part of each rank.
            common: dict[str, Any] = {**state, "pending": [], "squares": None}
            state = self._headers.ranks.bcast(common, root=leader_of(steps))
        super().load_state_dict(state)
        return True

    def state_dict(self) -> dict[str, Any]:
        if self._loaded is not None:
            return dict(self._loaded)
        state = super().state_dict()
        return {**state, "rank": self._world.rank}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken, or anew after an empty state; a rank may call it alone."""
        # The optimizer's counts of its steps have changed, even if this state is left unused.
        self._updates = {}
        state = {"rank": self._world.rank, **upgrade_feedback(state or initial_state(self.size))}
        if self.measurements.is_asynchronous:
            super().load_state_dict({**state, "partial": None})
        else:
            self._loaded = state
            self._wants_meeting = True

    def summary(self) -> dict[str, Any]:
        if self._loaded is None:
            return super().summary()
        # A run may resume after an epoch's last step, and record that epoch before the state has taken effect.
        loop = FeedbackState(**self._loaded["loop"])
        entries = loop.take_summary()
        self._loaded = {**self._loaded, "loop": asdict(loop)}
        return entries

    def _before_update(self, block: int, trained: Trained, skips: bool) -> None:
        if self.is_coupled:
            self._missing.fill(trained.parameters.tensors, skips)
        if self.shares_second_moments(trained.optimizer):
            self._share_second_moments([trained], skips)
        super()._before_update(block, trained, skips)

    def after_update(self, optimizer: torch.optim.Optimizer, block: int = 0) -> None:
        super().after_update(optimizer, block)
        self._missing.remove()

    def after_error(self) -> None:
        """Leave the optimizer usable after its step has raised an error."""
        self.second_moments.after_error()
        self.update_of(0).restore_options()
        self._release_tensors()
        self._missing.remove()


def step_between(
    optimizer: torch.optim.Optimizer,
    step: Callable[..., Any],
    closure: Closure | None,
    before: Callable[[], None],
    after: Callable[[], None],
) -> Any:
    """Return the result of an optimizer's own step, and call two functions just before and after its update.

    The closure and the user's step hooks may write to parameters, and that is no part of the update. So the update
    begins after the first evaluation of the closure or after the pre-hooks, and ends before the post-hooks.
    """
    stages = [after, before]

    def advance(remaining: int, *_: Any) -> None:
        while len(stages) > remaining:
            with torch.no_grad():
                stages.pop()()

    def evaluate() -> Any:
        assert closure is not None
        loss = closure()
        advance(1)
        return loss

    begin = partial(advance, 1) if closure is None else None
    with inner_hooks(optimizer, begin, partial(advance, 0)):
        result = step() if closure is None else step(evaluate)
    advance(0)
    return result


def shared_part(state: Mapping[str, Any]) -> list[Any]:
    """Return the entries of a saved state that later decisions depend on, and that all ranks therefore share."""
    loop = [state["loop"][name] for name in ("step", "due", "last_used")]
    pending = [measurement["step"] for measurement in state["pending"]]
    return [loop, pending, state["gains"], state["gain_cap"], state["clipping"], has_delayed_squares(state["squares"])]


@contextmanager
def inner_hooks(
    optimizer: torch.optim.Optimizer, begin: Callable[..., None] | None, end: Callable[..., None]
) -> Iterator[None]:
    """Call `begin` after the optimizer's pre-hooks, or at once if it has none, and `end` before its post-hooks."""
    handles = []
    has_pre_hooks, has_post_hooks = has_step_hooks(optimizer)
    if getattr(optimizer, "patched_step", None):
        # The script's code around the update counts as hooks.
        has_pre_hooks = has_post_hooks = True
    if begin and has_pre_hooks:
        handles.append(optimizer.register_step_pre_hook(begin))
    elif begin:
        begin()
    if has_post_hooks:
        handles.append(register_first_post_hook(optimizer, end))
    try:
        yield
    finally:
        for handle in handles:
            handle.remove()
