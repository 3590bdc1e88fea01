"""The class that a torch optimizer becomes an instance of, besides its own, when it is made distributed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor

from hvd_gossip.algorithms.compatibility import requires_closure
from hvd_gossip.algorithms.feedback.trained import whole_of
from hvd_gossip.balance.monitor import StepTimes
from hvd_gossip.comm.collectives.process_set import ProcessSet
from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.torch.accelerate import synchronize_before_clipping
from hvd_gossip.torch.collective_ops.reduce_op import ReduceOp
from hvd_gossip.torch.distributed_checkpoint import attach_state, detach_state, save_first_replica
from hvd_gossip.torch.engine.pairing import in_own_order, names_by_group
from hvd_gossip.torch.engine.registry import are_parameters_averaged
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.torch.optimizer_templates import prepare_template
from hvd_gossip.utils.autocast import with_script_autocast, without_autocast
from hvd_gossip.utils.torch_internals import (
    disable_dynamo,
    is_creating_optimizer_state,
    is_scheduler_wrapper,
    mark_step_as_called,
    mark_step_as_wrapped,
    set_handles_scaling,
)
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["GossipOptimizer", "check_optimizer", "make_distributed", "needs_closure"]

OTHER_ORDER = (
    "This state was saved with the parameters in another order. Each parameter gets its own optimizer state, but the "
    "algorithm's state is reset."
)


class GossipOptimizer(torch.optim.Optimizer):
    """The methods and attributes that `DistributedOptimizer` adds to the optimizer it wraps.

    Attributes:
        gossip: The object that runs `step`. It holds the algorithm, the step count and the traffic so far.
        op: The value passed to `DistributedOptimizer`. Like the other options that Horovod exposes as attributes, it is
            there for scripts to read.
        patched_step: The `step` that the script had set on the instance before it wrapped the optimizer, or None.
    """

    gossip: OptimizerRunner
    op: ReduceOp
    process_set: ProcessSet
    gradient_predivide_factor: float
    sparse_as_dense: bool
    patched_step: Callable[..., Any] | None = None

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
        with without_autocast():
            update = with_script_autocast(self.patched_step or super().step)
            return self.gossip.step(update, None if closure is None else with_script_autocast(closure))

    def synchronize(self) -> None:
        """Average the gradients now, if the algorithm averages gradients.

        All ranks must call this method. Call it before you read or change the mean gradient, and then call `step`
        inside `skip_synchronize`. With the default method, the last declared backward pass has already averaged them.
        """
        self.gossip.synchronize()

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Return a context in which backward passes and PyTorch's clipping functions are local, and send nothing.

        Use it to accumulate gradients, to clip each sample, or to run a pass on one rank alone. Gradients that are
        still local afterwards are averaged by the next backward pass outside it, by `synchronize` or by `step`.
        """
        passes = self.gossip.backward_passes
        was_local = passes.is_local
        passes.is_local = True
        try:
            yield
        finally:
            passes.is_local = was_local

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
        """Set the epoch of a graph such as "ada". Call it on all ranks before the first step of each epoch.

        The call does not wait. If ranks have different numbers of batches, all keep an epoch's graph until the last
        rank with data has left that epoch. `GossipStrategy` and `GossipTrainer` set the epoch for you, until you call
        this method yourself.
        """
        self.gossip.epoch = int(epoch)
        self.gossip.graph_progress.has_own_epochs = True

    def set_graph(self, graph: str | Topology | Schedule) -> None:
        """Switch to another graph, starting with the next step. All ranks must call this method.

        A rank that arrives early takes the remaining steps of the others without data, as in `join`.

        The round counter is not reset. With "auto" or "gossip" as its algorithm, the optimizer runs what these mean
        with a graph, and `set_graph("auto")` lets it gossip.

        Args:
            graph: The graph, as for `DistributedOptimizer`. It is not saved in `state_dict`, which only records the
                graph that "auto" selected.

        Raises:
            ValueError: On every rank, if the graph differs between ranks or does not suit the algorithm. The previous
                graph then stays in use.
        """
        self.gossip.finish_steps_of_others()
        self.gossip.methods.set_graph(graph)

    def step_times(self) -> StepTimes | None:
        """Return this rank's mean seconds of computation, waiting and exchange per step since the last call.

        A rank may call this alone. It waits for the GPU, but not for other ranks.

        Returns:
            None if there is no new step, and until all ranks have taken about 20 steps.
        """
        return self.gossip.monitor.step_times()

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Refuse copies: communicators belong to this process and this object."""
        raise ValueError("A distributed optimizer cannot be copied or pickled. Copy or save its state_dict() instead.")

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the wrapped optimizer, with an extra key "hvd_gossip" that plain optimizers ignore."""
        self.gossip.engine.finish()
        prepare_template(self)
        if not self.gossip.shares_gradients:
            save_first_replica()
        state = self.gossip.state_dict(are_parameters_averaged())
        state["names"] = names_by_group(self.gossip.optimizer, self.gossip.parameters.names)
        state_dict = {**super().state_dict(), "hvd_gossip": state}
        attach_state(state_dict)
        return state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that was saved by a distributed or a plain optimizer."""
        # The end of an average corrects the momentum, which must be the old one.
        self.gossip.engine.finish()
        self.gossip.engine.finish_late_step()
        state_dict = detach_state(state_dict)
        if reordered := in_own_order(state_dict, names_by_group(self.gossip.optimizer, self.gossip.parameters.names)):
            state_dict = reordered
            if self.process_set.size() != 1:
                warn_user(OTHER_ORDER)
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
    own_step = vars(optimizer).pop("step", None)
    kind = type(optimizer)
    optimizer.__class__ = type(kind.__name__, (GossipOptimizer, kind), {"__module__": kind.__module__})
    distributed = cast("GossipOptimizer", optimizer)
    distributed.gossip = runner
    if not is_scheduler_wrapper(own_step, kind):
        distributed.patched_step = own_step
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
