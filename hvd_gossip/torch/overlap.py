"""Exchanges that overlap the forward and backward passes of a model, by hooks on it."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import nn

from hvd_gossip.torch.optimizer_runner import OptimizerRunner
from hvd_gossip.torch.runners import cancel_exchanges

__all__ = ["exchanges_paused", "overlap_exchanges"]

_paused = False


class Hook:
    """A hook that keeps no optimizer alive, and does nothing in a copy of its module.

    Args:
        runner: of the optimizer.
        action: called with the runner and the module.
    """

    def __init__(self, runner: OptimizerRunner, action: Callable[[OptimizerRunner, nn.Module], None]) -> None:
        self._runner, self._action = weakref.ref(runner), action

    @torch._disable_dynamo
    def __call__(self, module: nn.Module, *arguments: Any) -> None:
        """Do the action, as long as the optimizer is in use."""
        if (runner := self._runner()) and not runner.is_shut_down:
            self._action(runner, module)

    def __reduce__(self) -> tuple[Any, ...]:
        # A function of the standard library that takes anything and returns None: the model loads without this package.
        return getattr, (nullcontext(), "__exit__")


def overlap_exchanges(model: nn.Module, runner: OptimizerRunner, parts: Sequence[nn.Module] = ()) -> None:
    """Start the runner's exchanges as early, and finish them as late, as the model's passes allow.

    Adapt with combine: from the forward pass to `step`. Adapt then combine: from `step` to the next forward pass,
    or to the call of each part in it.

    Args:
        model: whose passes overlap the exchanges.
        runner: of the optimizer that trains the model.
        parts: modules that wait only for their own parameters.
    """
    within = {id(parameter) for part in parts for parameter in part.parameters()}
    rest = [parameter for parameter in model.parameters() if id(parameter) not in within] if parts else None

    def before_forward(runner: OptimizerRunner, module: nn.Module) -> None:
        runner.finish() if rest is None else runner.wait_for(rest)
        # `torch.func` lets nobody write to tensors from outside; the step then does the whole average.
        if module.training and torch.is_grad_enabled() and not (_paused or torch._C._are_functorch_transforms_active()):
            runner.start()

    before_part = Hook(runner, lambda runner, part: runner.wait_for(part.parameters()))
    handles = [part.register_forward_pre_hook(before_part) for part in parts]
    handles.append(model.register_forward_pre_hook(Hook(runner, before_forward)))
    for handle in handles:
        weakref.finalize(runner, handle.remove)


@contextmanager
def exchanges_paused() -> Iterator[None]:
    """Start no exchange inside: the passes of the model are not those of a training step."""
    global _paused
    cancel_exchanges()
    previous, _paused = _paused, True
    try:
        yield
    finally:
        _paused = previous
