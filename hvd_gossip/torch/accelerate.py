"""Lets accelerate, and so the Trainer of transformers, clip the mean gradient where ranks step with it.

They expect `backward` to have averaged gradients, and have no hook between it and clipping. So the two methods that
clip are wrapped; for other optimizers they do what they did.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable
from typing import Any

from torch import Tensor

from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.utils.torch_internals import patching

__all__ = ["runner_of", "synchronize_before_clipping"]


def synchronize_before_clipping(runner: OptimizerRunner) -> None:
    """Wrap the methods of accelerate that clip, if the script has imported it and this optimizer needs it."""
    if needs_last_pass(runner) and (kind := getattr(sys.modules.get("accelerate"), "Accelerator", None)):
        wrap_methods(kind)


def needs_last_pass(runner: OptimizerRunner) -> bool:
    """Return whether clipping acts on the mean gradient, and so has to know that no backward pass follows."""
    return runner.shares_gradients or runner.method.shares_clipping


@functools.cache
@patching("clipping", "Call optimizer.synchronize() before you clip gradients", "accelerate")
def wrap_methods(kind: type) -> None:
    """Wrap them once."""
    for name in ("clip_grad_norm_", "clip_grad_value_"):
        setattr(kind, name, synchronizing(getattr(kind, name)))


def synchronizing(clip: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that first averages the gradients which it is asked to clip, unless more are to be added."""

    @functools.wraps(clip)
    def clip_mean(self: Any, parameters: Tensor | Iterable[Tensor], *arguments: Any, **options: Any) -> Any:
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        clipped = {id(p) for p in parameters if p.requires_grad}
        for prepared in self._optimizers if self.sync_gradients else ():
            runner = runner_of(prepared)
            if not runner or not needs_last_pass(runner):
                continue
            if any(id(p) in clipped for group in prepared.param_groups for p in group["params"]):
                runner.synchronize_once()
        return clip(self, parameters, *arguments, **options)

    return clip_mean


def runner_of(optimizer: Any) -> OptimizerRunner | None:
    """Return the runner behind the wrappers of an optimizer, if it is a distributed one."""
    while optimizer is not None and not hasattr(optimizer, "gossip"):
        optimizer = getattr(optimizer, "optimizer", None)
    runner = getattr(optimizer, "gossip", None)
    return runner if isinstance(runner, OptimizerRunner) else None
