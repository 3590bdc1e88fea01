"""The contract of a training algorithm.

An algorithm is written once, against `Mixer` and plain tensor arithmetic: the same lines run over MPI, where buffers
hold one replica as [d], and in a simulator, where they hold all replicas stacked as [n, d].
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from hvd_gossip.algorithms.optimizer_state import StateTensors
from hvd_gossip.algorithms.requirements import Capabilities, Pairing, Requirements, check_schedule
from hvd_gossip.graphs import Schedule
from hvd_gossip.mixing.base import Average, Buffers, Mixer, assign, copies
from hvd_gossip.mixing.writes import Write

__all__ = ["Algorithm", "LearningRates", "LocalOptimizer", "State", "assign", "copies"]

State = Any
"""What an algorithm remembers between steps: a named tuple of lists of tensors, numbers and such tuples, or None."""
LearningRates = Sequence[float | Tensor]
"""The learning rate of each buffer: a number, or a vector [d] where parameters of a buffer have different ones."""


@dataclass(frozen=True)
class LocalOptimizer:
    """The optimizer of a replica, as an algorithm sees it in one step.

    Attributes:
        update: apply the optimizer's own step, `x <- x + u(x, g)`; an algorithm calls it once.
        step_index: steps taken before this one, the same on all replicas.
        learning_rates: return the optimizer's learning rates.
        state_tensors: return the optimizer's state; tensors changed in place change the optimizer.
        is_replaced: return whether the scripts of all replicas have replaced parameters since the last call; all
            replicas call it in the same steps. For methods that keep parameters, and can only start anew together.
        keep_result: return a copy of the values that the step will leave in x. It also serves to find writes.
    """

    update: Callable[[], None]
    step_index: int = 0
    learning_rates: Callable[[], LearningRates] = lambda: ()
    state_tensors: Callable[[], StateTensors] = StateTensors
    is_replaced: Callable[[], bool] = lambda: False
    keep_result: Callable[[Buffers], Buffers] = copies


class Algorithm(ABC):
    """One step of training, seen from the parameters x, the gradient g and the local optimizer's update.

    A step has two halves, so that a user can clip or unscale gradients between them: `transform_gradient` may replace g
    by what the optimizer shall see, and `step` calls `local.update` once and mixes. With one replica neither half is
    called: its step is the plain optimizer's.

    Attributes:
        name: the algorithm's name in messages and in `ALGORITHMS`.
        centralized: needs the exact mean over all replicas as its mixer, not a graph.
        asynchronous: needs an `AsynchronousMixer`, and replicas that take steps at their own pace.
        has_global_momentum: of such a method, whether momenta decay by the mean steps of all replicas.
        requirements: what W has to be.
        capabilities: what the method can be combined with.
        uses_gain: whether the updates of optimizers such as Adam are scaled to the length that allreduce would give.
            None leaves them unscaled as False does, but with a warning.
        built_from: the spec string that the algorithm was built from, or None.
    """

    name: str = "custom"
    centralized: ClassVar[bool] = False
    asynchronous: ClassVar[bool] = False
    has_global_momentum: bool = False
    requirements: Requirements = Requirements()
    capabilities: Capabilities = Capabilities()
    uses_gain: bool | None = None
    built_from: str | None = None

    def prepare(self, schedule: Schedule) -> Schedule:
        """Return the schedule to mix with when the user asks for this one.

        Raises:
            ValueError: its matrices are not what the method needs.
        """
        check_schedule(self.name, self.requirements, schedule)
        return schedule

    def pairing(self, schedule: Schedule) -> Pairing:
        """Return how replicas average in pairs on these graphs, if the method is asynchronous."""
        return Pairing()

    def round_of(self, step_index: int) -> int:
        """Return the round of the schedule that a step belongs to: how many steps before it have mixed."""
        return step_index

    def averaged_steps(self, step_count: int, state: State) -> int:
        """Return how many of the steps so far an average has followed; frozen parameters wait for that average."""
        return step_count

    def init(self, x: Buffers) -> State:
        """Return the state before the first step."""
        return None

    def first_averages(self, x: Buffers, state: State) -> Sequence[Average]:
        """Return the averages of a step that need no gradient, in their order, for `overlaps_backward`.

        Args:
            x: the parameters, or with `mixes_copy` that copy.
            state: as the step will get it.
        """
        return [Average(x)]

    def keeps_parameters(self, state: State) -> bool:
        """Return whether the state holds versions of x, so that what a script writes into x has to be looked for."""
        return False

    def follow(self, write: Write, state: State) -> None:  # noqa: B027
        """Let the state follow, in place, what the script of this replica has written into x since the last step."""

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        """Replace g in place by the direction that the local optimizer shall use; return the new state."""
        return state

    @abstractmethod
    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        """Move x in place; return the new state."""
