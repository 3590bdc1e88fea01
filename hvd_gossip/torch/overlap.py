"""Exchanges that overlap the forward and backward passes of a model: hooks on it start and finish them.

The average at the end of a step is written into the parameters themselves. Meanwhile these have a subclass whose
`__torch_function__` waits for it, so that a script reads and writes what it would without overlap.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, ClassVar, Protocol

import torch
from torch import Tensor, nn

from hvd_gossip.comm.mixers.base import RankMixer
from hvd_gossip.mixing.base import Buffers, DelegatingMixer
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.wide_parameters import WideParameters
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["DeferredAverage", "exchanges_paused", "finish_averages", "overlap_exchanges"]

_paused = False


class Steps(Protocol):
    """What hooks call of the runner of an optimizer."""

    @property
    def is_shut_down(self) -> bool: ...
    def start(self) -> None: ...
    def finish(self) -> None: ...
    def stop_overlapping(self) -> None: ...
    def wait_for(self, parameters: Iterable[Tensor]) -> None: ...


_runners: weakref.WeakValueDictionary[int, Steps] = weakref.WeakValueDictionary()


def yields_to_full_graph(key: int) -> bool:
    """Return whether the code that is being compiled allows no graph break, and then end a runner's overlap."""
    if not sys.modules["torch._dynamo.symbolic_convert"].InstructionTranslator.current_tx().one_graph:
        return False
    if runner := _runners.get(key):
        runner.stop_overlapping()
    return True


# This is `torch.compiler.assume_constant_result` without its slow import: the function runs once, during compilation.
vars(yields_to_full_graph)["_dynamo_marked_constant"] = True


class Hook:
    """A hook that keeps no optimizer alive, and does nothing in a copy of its module.

    Args:
        runner: of the optimizer.
        action: called with the runner and the module.
    """

    def __init__(self, runner: Steps, action: Callable[[Steps, nn.Module], None]) -> None:
        self._runner, self._action = weakref.ref(runner), action
        self._key = id(runner)
        _runners[self._key] = runner

    def __call__(self, module: nn.Module, *arguments: Any) -> None:
        """Do the action, as long as the optimizer is in use."""
        if not (torch.compiler.is_dynamo_compiling() and yields_to_full_graph(self._key)):
            self._act(module)

    @torch._disable_dynamo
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
    # Every optimizer has imported this by now. A hook is then traced only as a part of the code that calls its model.
    from torch._dynamo.eval_frame import skip_code

    skip_code(Hook.__call__.__code__)
    within = {id(parameter) for part in parts for parameter in part.parameters()}
    rest = [parameter for parameter in model.parameters() if id(parameter) not in within] if parts else None

    def before_forward(runner: Steps, module: nn.Module) -> None:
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
    previous, _paused = _paused, True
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
MAX_STEPS_UNTOLD = 20
"""So many steps in a row may be unable to overlap before a warning says so."""

_under_way: set[DeferredAverage] = set()
"""The last average of an optimizer may outlast it."""


class PendingParameter(nn.Parameter):
    """A parameter whose average is under way; each optimizer has a subclass."""

    average: ClassVar[DeferredAverage | None] = None

    def __new__(cls, *arguments: Any, **options: Any) -> Any:
        """Return a plain parameter: `deepcopy` calls the class of the original."""
        return nn.Parameter(*arguments, **options)

    @classmethod
    @torch._disable_dynamo
    def __torch_function__(cls, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in WITHOUT_VALUES or (average := cls.average) is None:
            return nn.Parameter.__torch_function__(function, types, args, kwargs or {})
        average.finish()
        return function(*args, **(kwargs or {}))


class DeferredAverage(DelegatingMixer):
    """A mixer whose `mix` of the parameters, the last thing in a step, only starts.

    Args:
        mixer: to which the parameters are bound.
        flat: the parameters.
    """

    _mixer: RankMixer

    def __init__(self, mixer: RankMixer, flat: FlatParameters) -> None:
        super().__init__(mixer)
        self._flat, self._index = flat, {id(p): index for index, p in enumerate(flat.parameters)}
        self._class: Any = type("Parameter", (PendingParameter,), {})
        self._are_plain = all(type(parameter) is nn.Parameter for parameter in flat.parameters)
        self._lock, self._steps_without = threading.RLock(), 0
        self._then: Callable[[set[int] | None], None] | None = None

    def when_done(self, then: Callable[[set[int] | None], None]) -> None:
        """Call a function before anybody sees the average: with the ids of parameters that have arrived, or None."""
        if self._class.average is None:
            then(None)
        else:
            self._then = then

    def mix(self, buffers: Buffers) -> None:
        if buffers is not self._flat.buffers or not self._can_defer():
            self._mixer.mix(buffers)
            return
        self._class.average = self
        for parameter in self._flat.parameters:
            parameter.__class__ = self._class
        self._mixer.start_mix(buffers, in_place=True)
        _under_way.add(self)
        if not self._mixer.is_pending:
            # Without a second thread, neighbors would wait until this rank uses its parameters.
            self.forget()
            self._mixer.mix(buffers)

    def _can_defer(self) -> bool:
        """Return whether every use of the parameters' memory would be noticed."""
        self._steps_without = 0 if self._are_plain and not self._flat.has_aliases else self._steps_without + 1
        if self._steps_without == MAX_STEPS_UNTOLD:
            cause = "other tensors have the memory of parameters, as those of a kept state_dict(): clone or delete them"
            if isinstance(self._flat, WideParameters):
                cause = "16-bit parameters are averaged in float32: use algorithm='dpsgd:order=awc'"
            elif not self._are_plain:
                cause = "parameters have another class than nn.Parameter: use algorithm='dpsgd:order=awc'"
            warn_user(f"averages do not overlap the passes of the model while {cause}", RuntimeWarning)
        return not self._steps_without

    def wait_for(self, parameters: Iterable[Tensor]) -> None:
        """Wait for the average as far as these parameters need it."""
        pending = [parameter for parameter in parameters if type(parameter) is self._class]
        with outside_transforms():
            is_ready = all(self._mixer.wait_ready(*self._flat.end_of(self._index[id(p)])) for p in pending)
        if not is_ready:
            self.finish()
        for parameter in pending:
            parameter.__class__ = nn.Parameter
        if self._then and pending:
            with outside_transforms():
                self._then(set(map(id, pending)))

    def finish(self) -> None:
        """Wait for the whole average, if one is under way."""
        with self._lock:
            if self._class.average is not None:
                try:
                    # A mixer that was freed has waited for it already.
                    if self._mixer.is_pending:
                        with outside_transforms():
                            self._mixer.mix(self._flat.buffers)
                finally:
                    then = self._then
                    self.forget()
                if then:
                    with outside_transforms():
                        then(None)

    def forget(self) -> None:
        """Let the parameters be plain ones again."""
        for parameter in self._flat.parameters:
            if type(parameter) is self._class:
                parameter.__class__ = nn.Parameter
        self._class.average = self._then = None
        _under_way.discard(self)


def outside_transforms() -> AbstractContextManager[Any]:
    """Return a context for a wait that may compute: inside `torch.func`, new tensors would have no memory."""
    return torch._C._DisableFuncTorch()


def finish_averages() -> None:
    """Wait for all averages that are under way."""
    for average in list(_under_way):
        average.finish()
