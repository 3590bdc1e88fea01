"""The model's side of overlap: hooks that start and await averages, and a guard for parameters that are being averaged.

A deferred average is written into the parameters themselves. In the meantime they have a subclass whose
`__torch_function__` waits for it, so a script reads and writes exactly what it would without overlap.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, ClassVar, Protocol

import torch
from torch import Tensor, nn

from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.wide_parameters import WideParameters
from hvd_gossip.torch.engine.base import Engine
from hvd_gossip.utils.torch_internals import (
    disable_dynamo,
    is_compiling_full_graph,
    is_in_transform,
    mark_as_constant,
    skip_compilation,
)
from hvd_gossip.utils.user_warning import warn_user

__all__ = [
    "STEPS_BEFORE_WARNING",
    "ParameterGuard",
    "exchanges_paused",
    "overlap_exchanges",
    "warn_of_blocking",
]

_paused = False


class Steps(Protocol):
    """What hooks call of the runner of an optimizer."""

    @property
    def is_shut_down(self) -> bool: ...
    @property
    def engine(self) -> Engine: ...
    def start(self) -> None: ...


_runners: weakref.WeakValueDictionary[int, Steps] = weakref.WeakValueDictionary()


@mark_as_constant
def yields_to_full_graph(key: int) -> bool:
    """Return whether the code that is being compiled allows no graph break, and then end a runner's overlap."""
    if not is_compiling_full_graph():
        return False
    if runner := _runners.get(key):
        runner.engine.stop_overlapping()
    return True


class Hook:
    """A hook that keeps no optimizer alive, and does nothing in a copy of its module.

    Args:
        runner: of the optimizer.
        action: called with the runner and the module.
    """

    def __init__(self, runner: Steps, action: Callable[[Steps, nn.Module], None]) -> None:
        self._runner = weakref.ref(runner)
        self._action = action
        self._key = id(runner)
        _runners[self._key] = runner

    def __call__(self, module: nn.Module, *arguments: Any) -> None:
        """Do the action, as long as the optimizer is in use."""
        if not (torch.compiler.is_dynamo_compiling() and yields_to_full_graph(self._key)):
            self._act(module)

    @disable_dynamo
    def _act(self, module: nn.Module) -> None:
        if (runner := self._runner()) and not runner.is_shut_down:
            self._action(runner, module)

    def __reduce__(self) -> tuple[Any, ...]:
        # A function of the standard library that takes anything and returns None: the model loads without this package.
        return getattr, (nullcontext(), "__exit__")


def overlap_exchanges(model: nn.Module, runner: Steps, parts: Sequence[nn.Module] = ()) -> None:
    """Start the runner's exchanges as early, and finish them as late, as the model's passes allow.

    Adapt with combine: from the forward pass to `step`. Adapt then combine: from `step` to the next forward pass,
    or to the call of each part in it.

    Args:
        model: whose passes overlap the exchanges.
        runner: of the optimizer that trains the model.
        parts: modules that wait only for their own parameters.
    """
    # Every optimizer has imported Dynamo by now. A hook is then traced only as a part of the code that calls its model.
    skip_compilation(Hook.__call__)
    within = {id(parameter) for part in parts for parameter in part.parameters()}
    rest = [parameter for parameter in model.parameters() if id(parameter) not in within] if parts else None

    def before_forward(runner: Steps, module: nn.Module) -> None:
        if rest is None:
            runner.engine.finish()
        else:
            runner.engine.wait_for(rest)
        # `torch.func` lets nobody write to tensors from outside; the step then does the whole average.
        if module.training and torch.is_grad_enabled() and not (_paused or is_in_transform()):
            runner.start()

    before_part = Hook(runner, lambda runner, part: runner.engine.wait_for(part.parameters()))
    handles = [part.register_forward_pre_hook(before_part) for part in parts]
    handles.append(model.register_forward_pre_hook(Hook(runner, before_forward)))
    for handle in handles:
        weakref.finalize(runner, handle.remove)


@contextmanager
def exchanges_paused() -> Iterator[None]:
    """Start no exchange inside: the passes of the model are not those of a training step."""
    global _paused
    previous = _paused
    _paused = True
    try:
        yield
    finally:
        _paused = previous


ATTRIBUTES = ("grad", "requires_grad", "is_leaf", "shape", "ndim", "dtype", "device", "layout", "is_cuda", "is_sparse")
WITHOUT_VALUES = {
    *(getattr(getattr(Tensor, name), access) for name in ATTRIBUTES for access in ("__get__", "__set__")),
    *(Tensor.numel, Tensor.size, Tensor.dim, Tensor.is_floating_point),
}
"""What `zero_grad` and frameworks ask of a parameter in each step, and need not wait for."""
STEPS_BEFORE_WARNING = 20
"""A warning is given when so many steps in a row could not overlap."""


class PendingParameter(nn.Parameter):
    """A parameter whose average is in progress; each `ParameterGuard` has its own subclass."""

    wait: ClassVar[Callable[[], None] | None] = None

    def __new__(cls, *arguments: Any, **options: Any) -> Any:
        """Return a plain parameter, because `deepcopy` calls the class of the original."""
        return nn.Parameter(*arguments, **options)

    @classmethod
    @disable_dynamo
    def __torch_function__(cls, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in WITHOUT_VALUES or (wait := cls.wait) is None:
            return nn.Parameter.__torch_function__(function, types, args, kwargs or {})
        wait()
        return function(*args, **(kwargs or {}))


class ParameterGuard:
    """Makes every use of the parameters wait for their deferred average.

    Args:
        flat: the parameters.

    Attributes:
        slots: their places in the buffers, by id.
    """

    def __init__(self, flat: FlatParameters) -> None:
        self._flat = flat
        self.slots = dict(zip(map(id, flat.parameters), flat.layout.slots, strict=True))
        self._class: Any = type("Parameter", (PendingParameter,), {})
        self._are_plain = all(type(parameter) is nn.Parameter for parameter in flat.parameters)
        self._unprotected_steps = 0

    def can_protect(self) -> bool:
        """Return whether every use of the parameters' memory would be noticed."""
        if self._are_plain and not self._flat.has_aliases:
            self._unprotected_steps = 0
            return True
        self._unprotected_steps += 1
        if self._unprotected_steps == STEPS_BEFORE_WARNING:
            warn_of_blocking(self._describe_obstacle())
        return False

    def _describe_obstacle(self) -> str:
        if isinstance(self._flat, WideParameters):
            return "16-bit parameters are averaged in float32. Use algorithm='dpsgd:order=awc'"
        if not self._are_plain:
            return "some parameters are subclasses of nn.Parameter. Use algorithm='dpsgd:order=awc'"
        return "other tensors share memory with the parameters, as a kept state_dict() does. Clone or delete them"

    def protect(self, wait: Callable[[], None]) -> None:
        """Call a function before any use of a parameter; it has to end with `release_all`."""
        self._class.wait = wait
        for parameter in self._flat.parameters:
            parameter.__class__ = self._class

    def protected(self, parameters: Iterable[Tensor]) -> list[Tensor]:
        """Return those of the parameters that are still protected."""
        return [parameter for parameter in parameters if type(parameter) is self._class]

    def release(self, parameters: Iterable[Tensor]) -> None:
        """Turn protected parameters back into plain ones."""
        for parameter in parameters:
            parameter.__class__ = nn.Parameter

    def release_all(self) -> None:
        """End the protection."""
        self.release(self.protected(self._flat.parameters))
        self._class.wait = None


def warn_of_blocking(reason: str) -> None:
    """Warn that averages which were meant to run in the background block."""
    warn_user(f"Averages do not overlap with computation, because {reason}.", RuntimeWarning)
