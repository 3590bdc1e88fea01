"""The feedback loop of a distributed optimizer: its place within the optimizer's step, and its state on all ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.feedback.controller import Controller
from hvd_gossip.algorithms.feedback.loop import Feedback
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.background_means import Guard, RankMeans
from hvd_gossip.comm.transport.votes import Votes
from hvd_gossip.graphs.families.group_cycle import GroupCycle

__all__ = ["RankFeedback"]

Closure = Callable[[], Any]


class RankFeedback(Feedback):
    """The loop of one rank.

    Ranks that disagreed on its state would wait for each other in different groups. So a loaded state takes effect
    in the next step, and only if all ranks have loaded one, or have not taken a step yet. They then continue with the
    most advanced of their states. A state that some ranks load alone in the middle of training is left unused.

    Args:
        world: the ranks, which create it together.
        guard: is given every call that needs other ranks.
        algorithm: what is run; the ranks of an asynchronous one have no state in common.
        controller: None to apply only the gain.
    """

    def __init__(self, world: World, guard: Guard, algorithm: Algorithm, controller: Controller | None) -> None:
        self._world = world
        super().__init__(world.size, self._connect(guard), algorithm, controller)
        self._loaded: Mapping[str, Any] | None = None

    def _connect(self, guard: Guard) -> RankMeans:
        """Create the communicators, and ask for a meeting in the next step."""
        self._guard = guard
        self._votes = Votes(self._world)
        self._wants_meeting = True
        return RankMeans(self._world, guard)

    def recover(self, guard: Guard) -> None:
        """Go on with the ranks that are left, which all call this."""
        self.resize(self._world.size, self._connect(guard), GroupCycle(self._world.nodes()).sizes)

    def agree(self) -> bool:
        """Before a step, let loaded states take effect if all ranks have one; return whether they do."""
        if self.is_asynchronous:
            return False
        is_unanimous = self._guard(partial(self._votes.is_unanimous, self._wants_meeting))
        if is_unanimous is None or (is_unanimous and not self._guard(self._meet)):
            # A rank has died, and those that are left meet once they take their steps together again.
            return False
        self._wants_meeting = False
        self._loaded = None
        return bool(is_unanimous)

    def _meet(self) -> bool:
        state, ranks = self.state_dict(), self._world
        is_own = state["rank"] == ranks.rank
        position = (state["loop"]["step"], state["loop"]["due"], repr(state["controller"]), len(state["pending"]))
        found = self._votes.ranks.allgather((position, is_own))
        if any(entry != (position, True) for entry in found):
            steps = [position[0] for position, _ in found]
            # The sums that were under way need the part of each rank.
            state = self._votes.ranks.bcast({**state, "pending": []}, root=steps.index(max(steps)))
        super().load_state_dict(state)
        return True

    def state_dict(self) -> dict[str, Any]:
        if self._loaded is not None:
            return dict(self._loaded)
        return {**super().state_dict(), "rank": self._world.rank}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken, or anew after an empty state; a rank may call it alone."""
        state = {"rank": self._world.rank, **(state or self.initial_state())}
        if self.is_asynchronous:
            super().load_state_dict({**state, "partial": None})
        else:
            self._loaded = state
            self._wants_meeting = True

    def skip_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Take part in the measurement of a step in which this rank's gradients have overflowed."""
        self.before_update(optimizer, skips=True)
        self.after_update(optimizer)

    def update(self, optimizer: torch.optim.Optimizer, step: Callable[..., Any], closure: Closure | None) -> Any:
        """Return the result of the optimizer's own step, which is measured and scaled.

        The closure and the user's step hooks may write to parameters, and that is no part of the update. So the update
        begins after the first evaluation of the closure or after the pre-hooks, and ends before the post-hooks.
        """
        stages = [self.after_update, self.before_update]

        def advance(remaining: int, *_: Any) -> None:
            with torch.no_grad():
                while len(stages) > remaining:
                    stages.pop()(optimizer)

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


@contextmanager
def inner_hooks(
    optimizer: torch.optim.Optimizer, begin: Callable[..., None] | None, end: Callable[..., None]
) -> Iterator[None]:
    """Call `begin` after the optimizer's pre-hooks, or at once if it has none, and `end` before its post-hooks."""
    handles = []
    if begin and optimizer._optimizer_step_pre_hooks:
        handles.append(optimizer.register_step_pre_hook(begin))
    elif begin:
        begin()
    if optimizer._optimizer_step_post_hooks:
        handles.append(optimizer.register_step_post_hook(end))
        # PyTorch has no argument that puts a step hook first.
        optimizer._optimizer_step_post_hooks.move_to_end(handles[-1].id, last=False)
    try:
        yield
    finally:
        for handle in handles:
            handle.remove()
