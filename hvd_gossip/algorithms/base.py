"""The contract of a training algorithm.

An algorithm is written once, against `Mixer` and plain tensor arithmetic: the same lines run over MPI, where buffers
hold one replica as [d], and in a simulator, where they hold all replicas stacked as [n, d].
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback.loop import Block, Feedback
from hvd_gossip.algorithms.momentum_correction import MomentumCorrection
from hvd_gossip.algorithms.optimizer_state import StateTensors
from hvd_gossip.algorithms.requirements import Capabilities, Pairing, Requirements, check_schedule
from hvd_gossip.algorithms.step_context import StepContext
from hvd_gossip.graphs import Schedule
from hvd_gossip.mixing.base import Average, Buffers, Mixer, assign, copies
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.mixing.products import vecdot
from hvd_gossip.mixing.writes import Write

__all__ = ["AfterAverage", "Algorithm", "LearningRates", "LocalOptimizer", "State", "Wrapper", "assign", "copies"]

State = Any
"""What an algorithm remembers between steps: a named tuple of lists of tensors, numbers and such tuples, or None."""
LearningRates = Sequence[float | Tensor]
"""The learning rate of each buffer: a number, or a vector [d] where parameters of a buffer have different ones."""
AfterAverage = Callable[[Collection[int] | None], None]
"""Called with the ids of the parameters whose average has arrived, or with None for all that are left."""


@dataclass(frozen=True)
class LocalOptimizer:
    """The optimizer of a replica, as an algorithm sees it during one step.

    Attributes:
        update: applies the optimizer's own step, `x <- x + u(x, g)`. An algorithm calls it once per step.
        step_index: the number of steps before this one, which is the same on all replicas.
        learning_rates: returns the learning rate of each buffer: a number, or a vector if its parameters differ in it.
        gradients: returns the gradients as buffers like x, which `update` may overwrite. This needs the capability
            `uses_gradient`, or a `transform_gradient`.
        state_tensors: returns the optimizer's state. Changing these tensors in place changes the optimizer.
        is_replaced: returns whether the scripts of all replicas have replaced parameters since the last call. All
            replicas must call it in the same steps. It is for algorithms that can only reset their state together.
        keep_result: returns a copy of the values that the step will leave in x. The copy is also used to detect writes.
        feedback: measures the replicas and applies the gain within `update`, or None if the algorithm needs neither.
        blocks: returns the PyTorch optimizers behind `update`, with this step's gradients and learning rates.
        when_averaged: calls a function once the parameters hold the result of the last `mix` or `mix_last`, before the
            optimizer or the script uses them.
        correction: feeds averages back into the momentum, or None unless the algorithm has `corrects_momentum`.
        period: the number of updates from one call of `step` to the next, which `periodic_gossip` raises.
        add_shards: sums a tensor in place over the ranks among which this replica is sharded.
        context: serves `replica_index`, `draw`, `unflatten` and `record`. Built-in algorithms get None.
    """

    update: Callable[[], None]
    step_index: int = 0
    learning_rates: Callable[[], LearningRates] = lambda: ()
    state_tensors: Callable[[], StateTensors] = StateTensors
    is_replaced: Callable[[], bool] = lambda: False
    keep_result: Callable[[Buffers], Buffers] = copies
    feedback: Feedback | None = None
    blocks: Callable[[], Iterable[Block]] = lambda: ()
    when_averaged: Callable[[AfterAverage], None] = lambda callback: callback(None)
    correction: MomentumCorrection | None = None
    period: int = 1
    gradients: Callable[[], Buffers] = tuple
    add_shards: Callable[[Tensor], None] = lambda values: None
    context: StepContext | None = None

    def dot(self, first: Buffers, second: Buffers) -> Tensor:
        """Return the dot product of each replica's vectors, over all buffers and shards.

        The last dimension is kept with a length of 1, so that the result can scale a buffer.

        Example:
            >>> import torch
            >>> x = [torch.tensor([[1.0, 2.0], [3.0, 4.0]]), torch.ones(2, 1)]
            >>> LocalOptimizer(print).dot(x, x).tolist()
            [[6.0], [26.0]]
        """
        products = []
        for a, b in zip(first, second, strict=True):
            dtype = accumulation_dtype(a.dtype)
            products.append(vecdot(a.to(dtype), b.to(dtype)).real.to(first[0].device))
        total = sum(products[1:], products[0]).unsqueeze(-1)
        self.add_shards(total)
        return total

    def norm(self, buffers: Buffers) -> Tensor:
        """Return the Euclidean norm of each replica's vector, in the shape of `dot`."""
        return self.dot(buffers, buffers).sqrt()

    @property
    def replica_index(self) -> Tensor:
        """The index of each replica, in the shape of `dot`. It stays the same when other replicas fail."""
        return self._context.replica_index()

    def draw(
        self,
        function: Callable[..., Tensor],
        *args: Any,
        shared: bool = False,
        device: torch.device | str | None = None,
        **kwargs: Any,
    ) -> Tensor:
        """Return `function(*args, generator=generator, **kwargs)` for each replica, as rows in the simulator.

        The numbers depend only on the seed, the step, the replica and the earlier draws of this call. So they are the
        same on ranks, in the simulator and after resuming, and on all shards of a replica. The seed is that of the
        run or of the `Simulator`. A script sets `optimizer.gossip.seed`, which counts as 0 by default.

        Args:
            function: a function such as `torch.randn` or `torch.randperm`.
            args: its arguments for a single replica.
            shared: whether to draw once, from a generator that all replicas share. The result has no rows then.
            device: where to draw. By default, numbers are drawn on the CPU and copied to the first buffer's device.
                Drawing on a GPU is faster, but gives other numbers.
            kwargs: further arguments of the function.
        """
        return self._context.draw(partial(function, *args, **kwargs), shared, device)

    def unflatten(self, buffers: Buffers) -> list[Tensor]:
        """Return views of buffers like x, one of shape `[…, *shape]` for each parameter, or for its local shard."""
        return self._context.unflatten(buffers)

    def record(self, name: str, value: Tensor | float) -> None:
        """Record a quantity. Its mean over an epoch's steps and scored replicas becomes the entry "method/<name>".

        Args:
            name: what records, TensorBoard and reports call the quantity.
            value: a number, or a tensor whose mean counts. In the simulator, give each replica a row.
        """
        self._context.record(name, value)

    @property
    def _context(self) -> StepContext:
        if self.context is None:
            raise ValueError("This LocalOptimizer knows no replicas. Use the one that `step` is given.")
        return self.context


class Algorithm(ABC):
    """The base class of training algorithms, which define one step in terms of parameters x and gradients g.

    `transform_gradient` may replace g by the direction that the optimizer should use. Then `step` calls `local.update`
    once, and averages. Both run inside `optimizer.step()`, after the script has clipped or unscaled the gradients. Only
    a centralized algorithm transforms its gradients earlier, if the script calls `optimizer.synchronize()`. With a
    single replica, neither method is called and the step is that of the plain optimizer.

    Attributes:
        name: the algorithm's name in messages and in `ALGORITHMS`.
        centralized: whether its mixer is the exact mean, with which it keeps all replicas equal. An algorithm whose
            replicas differ between global means declares `Capabilities(uses_graph=False)` instead.
        asynchronous: whether replicas step at their own pace, which requires an `AsynchronousMixer`.
        has_global_momentum: whether the momenta of an asynchronous algorithm decay with the steps of all replicas.
        requirements: what it requires of the mixing matrix W.
        capabilities: which options it supports.
        uses_gain: whether the updates of optimizers such as Adam are scaled to the length that allreduce would give.
            None leaves them unscaled like False, but gives a warning.
        unscored: the indices of replicas that may diverge, such as attackers. The commands leave them out of all
            scores, losses, distances, norms and quantities, and out of the averaged model.
        built_from: the spec string that the algorithm was built from, or None.
    """

    name: str = "custom"
    centralized: ClassVar[bool] = False
    asynchronous: ClassVar[bool] = False
    has_global_momentum: bool = False
    requirements: Requirements = Requirements()
    capabilities: Capabilities = Capabilities()
    uses_gain: bool | None = None
    unscored: Collection[int] = ()
    built_from: str | None = None

    # Each of these describes one or a few of the package's own algorithms, for which runners have special code.
    streams = False  # The exchanges are fitted to the links.
    mixes_copy = False  # The field `newest` of the state is averaged instead of x.
    averages_state = False  # The state of the local optimizers is averaged too.
    delays_average = False  # A step begins by applying the average that the previous step has started.
    corrects_momentum = False  # Averages are fed back into the momentum.
    averages_globally = False  # A graph is accepted, but never used.

    @property
    def needs_gradient(self) -> bool:
        """Whether the gradients have to be gathered into flat buffers."""
        return self.capabilities.uses_gradient or type(self).transform_gradient is not Algorithm.transform_gradient

    def prepare(self, schedule: Schedule) -> Schedule:
        """Return the schedule to average with, given the one that the user has chosen.

        Raises:
            ValueError: if its matrices do not meet the algorithm's requirements.
        """
        check_schedule(self.name, self.requirements, schedule)
        return schedule

    def pairing(self, schedule: Schedule) -> Pairing:
        """Return how replicas average in pairs on these graphs, if the method is asynchronous."""
        return Pairing()

    def round_of(self, step_index: int) -> int:
        """Return the round of the schedule for a step, which is the number of earlier steps that have averaged."""
        return step_index

    def averaged_steps(self, step_count: int, state: State) -> int:
        """Return the number of steps up to the last average. A frozen parameter stays in x until it is averaged."""
        return step_count

    def init(self, x: Buffers) -> State:
        """Return the state before the first step."""
        return None

    def first_averages(self, x: Buffers, state: State) -> Sequence[Average]:
        """Return the averages of a step that need no gradient, in their order, for `overlaps_backward`.

        Args:
            x: the parameters, or their copy with `mixes_copy`.
            state: the state that the step will receive.
        """
        return [Average(x)]

    def keeps_parameters(self, state: State) -> bool:
        """Return whether the state contains versions of x, so that writes to the parameters must be detected."""
        return False

    def follow(self, write: Write, state: State) -> None:  # noqa: B027
        """Update the state in place after the script has written to the parameters between two steps."""

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        """Replace g in place by the direction that the local optimizer should use, and return the new state."""
        return state

    @abstractmethod
    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        """Update x in place, and return the new state."""


class Wrapper(Algorithm):
    """An algorithm that has the requirements, the graphs and the state of the algorithm that it wraps."""

    def __init__(self, base: Algorithm) -> None:
        self.base = base
        self.requirements = base.requirements
        self.unscored = base.unscored
        self.mixes_copy = base.mixes_copy
        self.corrects_momentum = base.corrects_momentum
        self.averages_globally = base.averages_globally

    @property
    def needs_gradient(self) -> bool:
        transforms = type(self).transform_gradient is not Wrapper.transform_gradient
        return self.capabilities.uses_gradient or transforms or self.base.needs_gradient

    def prepare(self, schedule: Schedule) -> Schedule:
        return self.base.prepare(schedule)

    def round_of(self, step_index: int) -> int:
        return self.base.round_of(step_index)

    def init(self, x: Buffers) -> State:
        return self.base.init(x)

    def keeps_parameters(self, state: State) -> bool:
        return self.base.keeps_parameters(state)

    def follow(self, write: Write, state: State) -> None:
        self.base.follow(write, state)

    def transform_gradient(self, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        return self.base.transform_gradient(x, g, local, mixer, state)


def uses_graph(algorithm: Algorithm) -> bool:
    """Return whether an algorithm averages on the graph that it is given."""
    return not (algorithm.centralized or ignores_graph(algorithm))


def ignores_graph(algorithm: Algorithm) -> bool:
    """Return whether an algorithm is known to accept a graph without using it."""
    # A user's subclass or wrapper inherits the attribute even if it adds an average with neighbors.
    return not algorithm.capabilities.uses_graph or (algorithm.averages_globally and is_built_in(algorithm))


def is_built_in(algorithm: Algorithm) -> bool:
    """Return whether an algorithm, and the one that it wraps, are of this package."""
    base = getattr(algorithm, "base", None)
    is_ours = type(algorithm).__module__.startswith(f"{__package__}.")
    return is_ours and (base is None or is_built_in(base))
