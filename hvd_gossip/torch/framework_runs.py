"""Wraps the optimizers of a training framework, and tells them the length of the run and the epoch."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from hvd_gossip.algorithms.base import uses_graph
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.graphs.fitted_ada import ADA, dense_start, fitted_ada, length_of
from hvd_gossip.torch.engine.pairing import UNNAMED
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.torch.gossip_optimizer import GossipOptimizer
from hvd_gossip.torch.optimizer import DistributedOptimizer

__all__ = ["RunPlan", "begin_epoch", "begin_run", "distribute"]

_options_of: weakref.WeakKeyDictionary[Optimizer, Mapping[str, Any]] = weakref.WeakKeyDictionary()
"""The options with which `distribute` has wrapped each optimizer."""


def distribute(optimizer: Optimizer, model: nn.Module, options: Mapping[str, Any]) -> GossipOptimizer:
    """Make an optimizer distributed, on all ranks together, unless it already is.

    Raises:
        ValueError: If somebody else has wrapped it, so that these options would be ignored.
    """
    if not isinstance(optimizer, GossipOptimizer) or optimizer.gossip.is_shut_down:
        distributed = DistributedOptimizer(optimizer, named_parameters(model, optimizer), **options)
        _options_of[distributed] = options
        return distributed
    if options and _options_of.get(optimizer) is not options:
        raise collective_error(
            "This optimizer is already distributed. Create a plain one, and pass the options of DistributedOptimizer "
            "to GossipStrategy, or to GossipTrainer as gossip={...}."
        )
    return optimizer


def named_parameters(model: nn.Module, optimizer: Optimizer) -> list[tuple[str, Tensor]]:
    """Return the parameters of a model by name, and those that only its optimizer knows by position."""
    named: list[tuple[str, Tensor]] = list(model.named_parameters())
    known = {id(parameter) for _, parameter in named}
    return named + [(f"{UNNAMED}{i}", p) for i, p in enumerate(parameters_of(optimizer)) if id(p) not in known]


class RunPlan(NamedTuple):
    """A run as a framework knows it when training starts. It has to be the same on all ranks.

    Attributes:
        epochs: the number of epochs, of which the last may be incomplete, or None if it is not known.
        steps: the number of steps of an optimizer, or None if it is not known.
        has_step_limit: whether the run ends after a number of steps instead of a number of epochs.
        epochs_done: the number of epochs before this start.
        steps_done: the number of steps before this start.
    """

    epochs: int | None
    steps: int | None
    has_step_limit: bool
    epochs_done: int
    steps_done: int


def begin_run(runner: OptimizerRunner, plan: RunPlan) -> None:
    """Fit `ada` without options to a run, on all ranks together, after any checkpoint has been loaded."""
    progress = runner.graph_progress
    progress.has_framework = True
    # A run that resumes within an epoch may not announce that epoch. A loaded one may be the script's own choice.
    if runner.epoch == 0:
        begin_epoch(runner, plan.epochs_done)
    if not uses_graph(runner.requested_algorithm):
        return
    rounds = count_rounds(runner, plan)
    if progress.is_bare_ada:
        fit_ada(runner, plan, rounds)
    progress.check_run(runner.mixer.schedule, rounds, plan.epochs)


def fit_ada(runner: OptimizerRunner, plan: RunPlan, rounds: int | None) -> None:
    """Replace `ada` by its fitted graph. A resumed run keeps its length. Without a length, the first step fails."""
    progress = runner.graph_progress
    is_resumed = plan.steps_done > 0 and runner.step_count > 0
    length = progress.length if is_resumed else None
    length = length or length_of(None if plan.has_step_limit else plan.epochs, rounds)
    # Asynchronous ranks have different step counts.
    length = runner.resources.world.bcast(length)
    n = runner.mixer.schedule.n
    if length is not None:
        runner.methods.set_graph(fitted_ada(dense_start(n), length))
        progress.note_fitted(length)
    else:
        progress.follow(ADA)


def count_rounds(runner: OptimizerRunner, plan: RunPlan) -> int | None:
    """Return the optimizer's number of rounds at the end of a run. It may count its steps from another start."""
    if plan.steps is None:
        return None
    steps = runner.step_count + max(1, plan.steps - plan.steps_done)
    return runner.algorithm.round_of(steps - 1) + 1


def begin_epoch(runner: OptimizerRunner, epoch: int) -> None:
    """Set the epoch on all ranks together, unless the script does so itself."""
    if runner.graph_progress.has_own_epochs or epoch == runner.epoch:
        return
    if runner.mixers.overlaps and runner.algorithm.capabilities.overlaps_backward:
        # A forward pass without a step has begun an average on the graph of the last epoch.
        runner.cancel_pending()
    runner.epoch = epoch
