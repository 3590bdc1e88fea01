"""Lets PyTorch's functions clip and unscale the mean gradient, as they do with DistributedDataParallel.

There the backward pass ends with the mean. Ours must not wait for other ranks, so these functions do.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback.local_update import whole_of
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.utils.torch_internals import (
    disable_dynamo,
    is_compiling_full_graph,
    mark_as_constant,
    wrap_gradient_function,
)

__all__ = ["average_before_clipping"]

_runners: weakref.WeakKeyDictionary[OptimizerRunner, None] = weakref.WeakKeyDictionary()
"""In the order of their creation, which is the same on all ranks."""


def average_before_clipping(runner: OptimizerRunner) -> None:
    """Let these functions average the gradients of an optimizer, whenever its method is to do so."""
    _runners[runner] = None
    wrap_functions()


@functools.cache
def wrap_functions() -> None:
    utils = torch.nn.utils
    wrap_gradient_function(utils.clip_grad_norm_, clipping_mean)
    wrap_gradient_function(utils.clip_grad_value_, clipping_mean)
    wrap_gradient_function(utils.get_total_norm, measuring_mean)
    scaler: Any = torch.amp.GradScaler
    scaler.unscale_ = unscaling_mean(scaler.unscale_)


def waiting_runners() -> Iterator[OptimizerRunner]:
    """Yield the runners that have yet to average the gradients of their next step."""
    for runner in list(_runners):
        is_in_use = not runner.is_shut_down and runner.parameters.optimizer_reference() is not None
        if is_in_use and runner.backward_passes.await_mean:
            yield runner


def wholes_of(runner: OptimizerRunner) -> list[Tensor]:
    """Return the trained parameters as the script knows them."""
    return list(map(whole_of, runner.parameters.tensors))


@mark_as_constant
def is_in_full_graph() -> bool:
    return is_compiling_full_graph()


def can_wait() -> bool:
    """Return whether the caller may wait for other ranks, which breaks a graph of `torch.compile`."""
    return not (torch.compiler.is_compiling() and is_in_full_graph())


@disable_dynamo
def average_parameters(parameters: list[Tensor]) -> None:
    for runner in waiting_runners():
        if not set(map(id, parameters)).isdisjoint(map(id, wholes_of(runner))):
            runner.synchronize_once()


@disable_dynamo
def average_gradients(tensors: list[Tensor]) -> list[Tensor]:
    """Average the gradients among some tensors. Return these, with the gradients that only other ranks had."""
    added = []
    for runner in waiting_runners():
        given = set(map(id, tensors))
        parameters = wholes_of(runner)
        are_given = [id(p.grad) in given for p in parameters if p.grad is not None]
        if any(are_given):
            missing = [p for p in parameters if p.grad is None] if all(are_given) else []
            runner.synchronize_once()
            added += [p.grad for p in missing if p.grad is not None]
    return tensors + added


def clipping_mean(clip: Callable[..., Any]) -> Callable[..., Any]:
    def clip_mean(parameters: Any, *arguments: Any, **options: Any) -> Any:
        listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        if can_wait():
            average_parameters(listed)
        # PyTorch warns of an empty generator.
        return clip(listed or parameters, *arguments, **options)

    return clip_mean


def measuring_mean(measure: Callable[..., Tensor]) -> Callable[..., Tensor]:
    def measure_mean(tensors: Any, *arguments: Any, **options: Any) -> Tensor:
        listed = [tensors] if isinstance(tensors, Tensor) else list(tensors)
        if can_wait():
            listed = average_gradients(listed)
        return measure(listed, *arguments, **options)

    return measure_mean


def unscaling_mean(unscale: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(unscale)
    def unscale_mean(self: torch.amp.GradScaler, optimizer: torch.optim.Optimizer) -> None:
        runner = getattr(optimizer, "gossip", None)
        if self.is_enabled() and isinstance(runner, OptimizerRunner) and runner in waiting_runners():
            runner.synchronize(self.get_scale())
        unscale(self, optimizer)

    return unscale_mean
