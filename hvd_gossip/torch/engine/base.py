"""What the runner of an optimizer and its engines know of each other."""

# The events of `Engine` are empty on purpose.
# ruff: noqa: B027

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

import torch
from torch import Tensor

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.graph_progress import GraphProgress
from hvd_gossip.algorithms.method_choice import Method
from hvd_gossip.balance.monitor import StepMonitor
from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.comm.mixers.surviving import SurvivingMixer
from hvd_gossip.comm.runtime.world import Resources, World
from hvd_gossip.comm.transport.headers import Guard
from hvd_gossip.graphs import Schedule
from hvd_gossip.mean_gradients.reducer import Receiver
from hvd_gossip.mean_gradients.votes import Call
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.torch.engine.backward_passes import BackwardPasses
from hvd_gossip.torch.engine.gradient_probe import Clip, GradientProbe
from hvd_gossip.torch.engine.meetings import Meetings
from hvd_gossip.torch.engine.mixer_builder import MixerBuilder
from hvd_gossip.torch.engine.parameters import OptimizerParameters
from hvd_gossip.torch.engine.plain_loop import PlainLoop

__all__ = ["Closure", "Engine", "Owner", "Update"]

Closure = Callable[[], Any]
Update = Callable[..., Any]
"""The `step` of the wrapped optimizer, which may be given a closure."""


class Owner(Protocol):
    """What an engine uses of `OptimizerRunner`, which describes these attributes."""

    resources: Resources
    mixers: MixerBuilder
    parameters: OptimizerParameters
    backward_passes: BackwardPasses
    meetings: Meetings
    observers: list[Callable[[], None]]
    needs_closure: bool
    scale: int
    step_count: int
    epoch: int
    idle_steps: int
    is_idle: bool
    graph_progress: GraphProgress
    monitor: StepMonitor
    reports_payoff: bool
    may_edit_gradients: bool
    seed: int | None

    @property
    def algorithm(self) -> Algorithm: ...
    @property
    def user_optimizer(self) -> torch.optim.Optimizer: ...
    @property
    def gradient_probe(self) -> GradientProbe: ...
    @property
    def joining_ranks(self) -> World: ...
    def select_parameters(self) -> None: ...
    def inspect_gradients(self, are_exchanged: bool, state: Any = None) -> None: ...
    def synchronize_once(self) -> None: ...


class Engine(ABC):
    """Takes the steps of one family of methods. All ranks call its methods together, unless one says otherwise.

    Args:
        runner: a weak proxy, so that an optimizer that is dropped gives its memory back at once.

    Attributes:
        mixer: carries averages, and counts them.
        feedback: what scripts read as `optimizer.gossip.feedback`.
        waits_for_neighbors: whether a step may need steps of other ranks.
        shares_gradients: whether several ranks step with the same gradient, although the method is decentralized.
        is_stepping: whether it is inside a step that must not be begun again.
        plain_loop: watches the script, if steps may be late.
    """

    mixer: RankMixer
    feedback: Any
    waits_for_neighbors = True
    shares_gradients = False
    is_stepping = False
    plain_loop: PlainLoop | None = None

    def __init__(self, runner: Owner) -> None:
        self._runner = runner
        self._resources = runner.resources
        self._world = runner.resources.world
        self._mixers = runner.mixers
        self._parameters = runner.parameters
        self._passes = runner.backward_passes

    @abstractmethod
    def open(self, method: Method) -> None:
        """Run this method from now on."""

    @abstractmethod
    def close(self) -> None:
        """End all exchanges, because another engine takes over. This one may be opened again."""

    @abstractmethod
    def rebind(self) -> None:
        """Follow parameters that the script has added, frozen, converted or moved, if there are any."""

    @abstractmethod
    def compare_loaded(self) -> int:
        """Before the first step, check what the ranks have loaded, and return their common step count."""

    @abstractmethod
    def prepare_step(self, closure: Closure | None) -> tuple[Any, Closure | None]:
        """Evaluate a closure if that has to precede the step. Return its result, and the closure for the step."""

    @abstractmethod
    def step(self, update: Update, closure: Closure | None) -> Any:
        """Take a step and count it. Return the result of the update."""

    @abstractmethod
    def synchronize(self, call: Call) -> None:
        """Average the gradients before the step."""

    @abstractmethod
    def set_schedule(self, schedule: Schedule) -> None:
        """Follow another schedule of graphs from the next step on."""

    @abstractmethod
    def recover(self) -> None:
        """Continue with the ranks that are left after a failure."""

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return this engine's entries of the runner's state. A rank may call this alone."""

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load these entries. A rank may call this alone."""

    @property
    def traffic(self) -> Traffic:
        """What this engine has sent so far."""
        return self.mixer.traffic

    @property
    def bits(self) -> int | None:
        """The number of bits in which the mean travels between nodes, or None if it is not packed."""
        return None

    @property
    def needs_all_ranks(self) -> bool:
        """Whether ranks without data have to take the steps of the others."""
        return self._world.size > 1 and self.waits_for_neighbors

    # Events between two steps. An engine ignores those that do not concern it.

    def note_pass(self) -> None:
        """Note that a backward pass of this rank has given its first gradient."""

    def before_backward(self) -> Receiver | None:
        """Return the function that takes the gradients of a pass outside `no_sync`, if there is one."""
        return None

    def after_backward(self) -> None:
        """Note that a backward pass of this rank has ended."""

    def clip(self, clip: Clip | None) -> None:
        """Note that this rank is about to clip its own gradients by their 2-norm, or that only other ranks are."""

    def discard(self) -> None:
        """Note that this rank resets its gradients."""

    def has_mean(self, parameters: Sequence[Tensor] = (), only_reads: bool = False) -> bool:
        """Return whether the gradients are a mean that has been taken before the step, or that the last step has left.

        Args:
            parameters: if there are any, their gradients suffice.
            only_reads: whether what the last step has left counts, although a write through `data` leaves no trace.
        """
        return False

    def reading_gradients(self) -> AbstractContextManager[None]:
        """Return a context whose writes to the gradients do not count, because they change no value."""
        return nullcontext()

    def take_back_sum(self) -> None:
        """Turn a sum over the ranks that has been taken before the step into this rank's share of it."""

    def make_way(self) -> None:
        """Prepare for the step of an older optimizer of the same parameters, on all ranks together."""

    def hide_mean(self) -> bool:
        """Prepare to step for other ranks. Return whether the gradients are a mean that these ranks hold too."""
        return False

    def show_hidden_mean(self) -> None:
        """Put that mean in place of the gradients, which have been set aside."""

    def can_start_early(self) -> bool:
        """Return whether a forward pass may begin the next step."""
        return False

    @property
    def has_started_step(self) -> bool:
        """Whether `start_early` has begun the next step."""
        return False

    def start_early(self) -> None:
        """Start the averages that the next step begins with."""

    def wait_for(self, parameters: Iterable[Tensor]) -> None:
        """Wait for the average that the last step has deferred, as far as these parameters need it."""

    def finish(self) -> None:
        """Wait for all of that average."""

    def stop_overlapping(self) -> None:
        """Average within each step from now on, because the hooks of the model are not called."""
        self._mixers.overlaps = False

    def wait_for_averages(self) -> None:
        """Wait for the averages that past steps have started, so that `traffic` has counted them."""

    def finish_late_step(self) -> None:
        """Wait for a late mean, and update the optimizer's state with it. A rank may call this alone."""

    def show_common_model(self, ids: Container[int] | None = None) -> bool:
        """Give the parameters, or those with these ids, the values that all ranks have in common, if there are such.

        Return True if this rank keeps a write of the script instead, which the next step passes on to the others.
        """
        return False

    def ignoring_writes(self) -> AbstractContextManager[None]:
        """Return a context whose writes to the parameters do not count, because they are undone before it ends."""
        return nullcontext()

    def cancel_pending(self) -> None:
        """Complete what past steps have started, and discard what was started for the next one."""

    def declare_replaced(self, tensors: Sequence[Tensor]) -> None:
        """Let the parameters among these tensors count as replaced, whatever their values."""

    def reset_state(self, packed: Any = None) -> None:
        """Drop the algorithm's state. The next step starts with a new one, or with a saved one."""

    def continue_from_mean(self) -> None:
        """Continue with the mean of all replicas and the state of one of them."""

    def load_feedback(self, state: Mapping[str, Any]) -> None:
        """Load only the entry of the feedback loop, which a new method has brought along."""

    def load_algorithm_state(self, state: Mapping[str, Any]) -> None:
        """Load only the entries that belong to the parameters of one rank."""
        self.load_state_dict(state)

    # For subclasses

    @property
    def _guard(self) -> Guard:
        """Runs a function that needs other ranks, and returns None if one of them has died."""
        return self.mixer.exchange if isinstance(self.mixer, SurvivingMixer) else lambda call: call()

    def _average_loss(self, loss: Any, factor: int) -> Any:
        """Return the mean of a closure's result times a factor. By it, an optimizer decides whether to call again."""
        # A rank that has joined steps without an optional closure, and would not take part in the mean.
        if loss is None or self._world.size == 1 or not self._runner.needs_closure:
            return loss
        mean = torch.as_tensor(loss, device=getattr(loss, "device", "cpu")).detach().clone()
        self.mixer.allreduce_mean([mean.view(-1)])
        return mean if factor == 1 else mean * factor
