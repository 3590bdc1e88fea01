"""The class that a torch optimizer becomes an instance of, besides its own, when it is made distributed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from hvd_gossip.algorithms.compatibility import requires_closure
from hvd_gossip.algorithms.feedback.local_update import whole_of
from hvd_gossip.comm.collectives.process_set import ProcessSet
from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.torch.accelerate import synchronize_before_clipping
from hvd_gossip.torch.collective_ops.reduce_op import ReduceOp, Sum
from hvd_gossip.torch.distributed_checkpoint import attach_state, detach_state, save_first_replica
from hvd_gossip.torch.engine.backward_passes import Stage
from hvd_gossip.torch.engine.feedback import Closure
from hvd_gossip.torch.engine.registry import are_parameters_averaged, set_graph
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.torch.optimizer_templates import prepare_template
from hvd_gossip.utils.torch_internals import (
    disable_dynamo,
    is_creating_optimizer_state,
    mark_step_as_called,
    mark_step_as_wrapped,
    set_handles_scaling,
)
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["GossipOptimizer", "check_optimizer", "make_distributed", "needs_closure"]


class GossipOptimizer(torch.optim.Optimizer):
    """The methods and attributes that `DistributedOptimizer` adds to the optimizer it wraps.

    Attributes:
        gossip: The object that runs `step`. It holds the algorithm, the mixer and the flat parameter buffers.
        op: The value passed to `DistributedOptimizer`. Like the other options that Horovod exposes as attributes, it is
            there for scripts to read.
    """

    gossip: OptimizerRunner
    op: ReduceOp
    process_set: ProcessSet
    gradient_predivide_factor: float
    sparse_as_dense: bool

    @property
    def _parameter_names(self) -> dict[Tensor, str]:
        """Names by parameter: scripts for Horovod read them from its optimizer, though the attribute is private."""
        names = self.gossip.parameters.names
        return {whole_of(p): names[id(p)] for p in parameters_of(self.gossip.optimizer) if id(p) in names}

    # A function compiled around `step` calls it as it is, as it does a plain optimizer's.
    @mark_step_as_wrapped
    @disable_dynamo
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Perform one step of the algorithm: the wrapped optimizer's update and the averaging with other ranks.

        Args:
            closure: A function that reevaluates the model and returns the loss, as for any PyTorch optimizer.

        Returns:
            The result of the closure, or None.

        Raises:
            ValueError: If called inside `skip_synchronize` while the gradients still need to be averaged.
        """
        # A wrapper such as Lookahead may have no state of its own.
        if not getattr(self, "state", True) and is_creating_optimizer_state():
            return super().step()
        mark_step_as_called(self)
        passes = self.gossip.backward_passes
        if self.gossip.takes_own_mean:
            return self._step_with_own_mean(closure)
        if self._steps_with_mean and passes.stage is Stage.SYNCHRONIZED and not passes.skips_synchronize:
            passes.stage = Stage.OWN
            warn_user(
                "optimizer.step() called without optimizer.skip_synchronize() after optimizer.synchronize(): gradients "
                "are averaged twice; write `with optimizer.skip_synchronize(): optimizer.step()`"
            )
        with passes.step():
            loss, closure = self._evaluate_early(closure)
            if self._steps_with_mean:
                self._check_order()

            def update() -> None:
                nonlocal loss
                result = self._update(closure)
                if closure is not None:
                    loss = result

            self.gossip.step(update)
        return loss

    @property
    def _steps_with_mean(self) -> bool:
        """Whether gradients are averaged, or would be with more ranks: a single one is held to the same rules."""
        return self.gossip.requested_algorithm.centralized or self.gossip.shares_gradients

    @property
    def _takes_gradient_first(self) -> bool:
        """Whether a closure is evaluated before the step, which then finds a delayed average complete."""
        return self.gossip.needs_gradient_first or (self.gossip.may_delay and not needs_closure(self))

    def _evaluate_early(self, closure: Closure | None) -> tuple[Any, Closure | None]:
        """Evaluate a closure now if the algorithm needs that. Return its result, and the closure for the update."""
        if closure is None:
            return None, closure
        if self.gossip.requested_algorithm.centralized and needs_closure(self):
            self.gossip.backward_passes.stage = Stage.FINAL
            return None, partial(self._evaluate_together, closure)
        if self._takes_gradient_first:
            with torch.enable_grad():
                return closure(), None
        return None, closure

    def _update(self, closure: Closure | None) -> Any:
        """Return the result of the wrapped optimizer's step."""
        step: Callable[..., Any] = super().step
        if self.gossip.kept_weights.is_needed:
            step = partial(self.gossip.kept_weights.update, self, step)
        if self.gossip.feedback:
            return self.gossip.feedback.update(self.gossip.optimizer, step, closure)
        return step() if closure is None else step(closure)

    def _evaluate_together(self, closure: Callable[[], Any]) -> Any:
        """Evaluate a closure, and average gradients and loss: by both an optimizer decides whether to call it again."""
        self.gossip.backward_passes.reset(Stage.OWN)
        loss = closure()
        is_own = self.gossip.backward_passes.stage is not Stage.SYNCHRONIZED
        self.gossip.synchronize_once()
        return self._average_loss(loss, is_own)

    def _average_loss(self, loss: Any, is_own: bool = True) -> Any:
        # A rank that has joined steps without an optional closure, and would not take part in the mean of the loss.
        if loss is None or not self.gossip.shares_gradients or not needs_closure(self):
            return loss
        mean = torch.as_tensor(loss, device=getattr(loss, "device", "cpu")).detach().clone()
        self.gossip.mixer.allreduce_mean([mean.view(-1)])
        return mean * self.gossip.mixer.size if is_own and self.op is Sum else mean

    def _step_with_own_mean(self, closure: Closure | None) -> Any:
        """Step with the mean gradient, whichever of `synchronize` and `skip_synchronize` the script has used.

        A closure is left to the optimizer, which may evaluate it at other parameters, as SAM does.
        """
        runner = self.gossip
        passes = runner.backward_passes
        waits_for_closure = closure is not None and passes.stage is Stage.OWN and not passes.are_complete
        if not waits_for_closure:
            passes.warn_if_changed()
        loss = None

        def evaluate() -> Any:
            assert closure is not None
            passes.reset(Stage.OWN if runner.awaits_gradients else Stage.FINAL)
            count = passes.count
            value = closure()
            # A closure may only return the loss of gradients that are averaged by then.
            if runner.awaits_gradients or passes.count > count or needs_closure(self):
                runner.agree_on_gradients()
            return self._average_loss(value)

        def update() -> None:
            nonlocal loss
            result = self._update(None if closure is None else evaluate)
            if closure is not None:
                loss = result

        runner.awaits_gradients = waits_for_closure
        with passes.step():
            runner.step(update)
        return loss

    def _check_order(self) -> None:
        """Decide whether the step has to average gradients, and tell of what was done in the wrong order."""
        passes = self.gossip.backward_passes
        if passes.skips_synchronize and passes.stage is Stage.OWN:
            raise ValueError("skip_synchronize() was used without synchronize(). Call optimizer.synchronize() first.")
        if passes.skips_synchronize or passes.stage is Stage.SYNCHRONIZED:
            passes.stage = Stage.FINAL
        passes.warn_if_changed()

    def synchronize(self) -> None:
        """Average the gradients now, if the algorithm averages gradients.

        All ranks must call this method. Call it before you read or change the mean gradient, and then call `step`
        inside `skip_synchronize`. With the default method, PyTorch's clipping functions call it for you.
        """
        self.gossip.synchronize()

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Return a context in which `step` does not average the gradients again after `synchronize`.

        Parameters are averaged as usual.
        """
        passes = self.gossip.backward_passes
        before, passes.skips_synchronize = passes.skips_synchronize, True
        try:
            yield
        finally:
            passes.skips_synchronize = before

    @disable_dynamo
    def zero_grad(self, *arguments: Any, set_to_none: bool | None = None, **options: Any) -> None:
        """Reset the gradients, as the wrapped optimizer does.

        Raises:
            AssertionError: If the job has several ranks, and neither `step` nor `synchronize` has used the gradients.
                The default method allows this.
        """
        self.gossip.discard_gradients()
        # accelerate looks for this argument by its name.
        if set_to_none is not None:
            options["set_to_none"] = set_to_none
        super().zero_grad(*arguments, **options)

    @property
    def backward_passes_per_step(self) -> int:
        """The number of backward passes over which gradients accumulate before each `step`."""
        return self.gossip.backward_passes.allowed

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Set the number of backward passes over which gradients accumulate before each `step`."""
        self.gossip.backward_passes.allowed = passes
        self.gossip.backward_passes.reset()

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch of the graph schedule, like `DistributedSampler.set_epoch`."""
        self.gossip.epoch = int(epoch)

    def set_graph(self, graph: str | Topology | Schedule) -> None:
        """Switch to another graph, starting with the next step. All ranks must call this method.

        The round counter is not reset. An optimizer without a named algorithm switches to "dpsgd" on the new graph, and
        with `set_graph("auto")` to "gossip".

        Args:
            graph: The graph, as for `DistributedOptimizer`. It is not saved in `state_dict`, which only records the
                graph that "auto" selected.

        Raises:
            ValueError: On every rank, if the graph differs between ranks or does not suit the algorithm. The previous
                graph then stays in use.
        """
        set_graph(self.gossip, graph)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Refuse copies: communicators belong to this process and this object."""
        raise ValueError("A distributed optimizer cannot be copied or pickled. Copy or save its state_dict() instead.")

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the wrapped optimizer, with an extra key "hvd_gossip" that plain optimizers ignore."""
        self.gossip.finish()
        prepare_template(self)
        if not self.gossip.shares_gradients:
            save_first_replica()
        state_dict = {**super().state_dict(), "hvd_gossip": self.gossip.state_dict(are_parameters_averaged())}
        attach_state(state_dict)
        return state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that was saved by a distributed or a plain optimizer."""
        # The end of an average corrects the momentum, which must be the old one.
        self.gossip.finish()
        state_dict = detach_state(state_dict)
        super().load_state_dict(state_dict)
        self.gossip.load_state_dict(state_dict.get("hvd_gossip", {}))
        # accelerate may have been imported late; it loads the state of an optimizer that it prepares.
        synchronize_before_clipping(self.gossip)


# GradScaler hands scale and overflow to `step`, which has to average even where it must not update.
set_handles_scaling(GossipOptimizer, True)


def needs_closure(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer, distributed or not, cannot step without a closure."""
    kind: Any = type(optimizer).__mro__[2] if isinstance(optimizer, GossipOptimizer) else type(optimizer)
    return requires_closure(kind)


def make_distributed(optimizer: torch.optim.Optimizer, runner: OptimizerRunner) -> GossipOptimizer:
    """Add `GossipOptimizer` to the classes of an optimizer, unless it has been distributed before a shutdown."""
    synchronize_before_clipping(runner)
    if isinstance(optimizer, GossipOptimizer):
        optimizer.gossip = runner
        return optimizer
    # A scheduler that was made earlier has put its own `step` in front of the class's.
    optimizer.__dict__.pop("step", None)
    kind = type(optimizer)
    optimizer.__class__ = type(kind.__name__, (GossipOptimizer, kind), {"__module__": kind.__module__})
    distributed = cast("GossipOptimizer", optimizer)
    distributed.gossip = runner
    return distributed


def check_optimizer(optimizer: Any) -> None:
    """Check that this is a torch optimizer that is not distributed yet.

    Raises:
        ValueError: it is not.
    """
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise ValueError(f"optimizer must be a torch.optim.Optimizer, but got {type(optimizer).__name__}.")
    if isinstance(optimizer, GossipOptimizer) and not optimizer.gossip.is_shut_down:
        raise ValueError("This optimizer is already distributed. Wrap it only once.")
