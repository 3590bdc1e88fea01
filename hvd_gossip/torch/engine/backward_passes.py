"""The backward passes between two steps: which of them is the last one, and which ones Horovod would refuse."""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from enum import Enum, auto
from typing import Protocol

import torch
from torch import Tensor
from torch.autograd.graph import Node, get_gradient_edge
from torch.compiler import is_dynamo_compiling
from torch.utils.hooks import RemovableHandle

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.gossip import has_equal_replicas
from hvd_gossip.comm.runtime import stall
from hvd_gossip.comm.runtime.stall import SKIPPING
from hvd_gossip.mean_gradients.reducer import Receiver
from hvd_gossip.mean_gradients.votes import Clipping
from hvd_gossip.torch.engine.gradient_warnings import GradientWarnings
from hvd_gossip.torch.engine.short_group import ShortGroup
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.torch_internals import backward_id, call_after_backward, disable_dynamo, is_in_backward
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["BackwardPasses", "NextPass", "Stage"]

_watchers: weakref.WeakValueDictionary[int, BackwardPasses] = weakref.WeakValueDictionary()
"""By the id of a parameter: of several optimizers that were made for it the last one counts."""


class Stage(Enum):
    """How far the gradients of the next step have come."""

    OWN = auto()
    """They are those of this rank."""
    AVERAGED = auto()
    """A backward pass has ended with their mean."""
    SYNCHRONIZED = auto()
    """The script has averaged them; a step outside `skip_synchronize` does so again, as Horovod's does."""
    FINAL = auto()
    """They are averaged, and are not again."""
    DISCARDED = auto()
    """They were averaged, and then reset."""


class Listener(Protocol):
    def note_pass(self) -> None: ...
    def before_backward(self) -> Receiver | None: ...
    def after_backward(self) -> None: ...
    def discard_gradients(self) -> None: ...
    def take_back_sum(self) -> None: ...
    def make_way(self) -> None: ...


class BackwardPasses:
    """Counts how many calls of `backward` have given each parameter a gradient since the last step.

    Args:
        allowed: The maximum number of backward passes per step.
        listener: Is told when a pass begins and ends. It is not kept alive.

    Attributes:
        stage: The stage of the gradients. Each backward pass makes them this rank's own again.
        skips_synchronize: Whether the script is inside `skip_synchronize`.
        is_local: Whether the script is inside `no_sync`.
        is_strict: Whether extra passes and discarded gradients raise an error.
        allows_discarding: Whether gradients may be discarded although `is_strict` is set.
        ends_with_mean: Whether the last declared pass ends with the mean, and PyTorch's clipping takes it if none has.
            Extra passes are then accepted although `is_strict` is set. Late steps of gossip only defer that mean.
        is_shared: Whether several ranks step with the same gradient.
        warnings: Warns about what the script does to shared gradients.
        is_unused: Whether no step has followed the last backward pass.
        skipped: An upper bound on the number of earlier gradients that no step has followed.
        count: The total number of passes so far.
        clipping: The last clipping for the next step, unless `synchronize` was called before it.
        is_captured: Whether a pass is part of a CUDA graph. Its replays count as gradients from the script.
    """

    def __init__(self, allowed: int, listener: Listener) -> None:
        self.allowed = allowed
        self._listener = weakref.ref(listener)
        self._receiver: Receiver | None = None
        self.stage = Stage.OWN
        self.skips_synchronize = False
        self.is_local = False
        self.is_strict = True
        self.allows_discarding = False
        self.ends_with_mean = False
        self.is_shared = False
        self.warnings = GradientWarnings()
        self._is_in_step = False
        self.is_captured = False
        self.clipping: Clipping | None = None
        self._short_group: ShortGroup | None = None
        self.count = 0
        self._backward_id = -1
        self.is_unused = False
        self.skipped = 0
        self._counts: Counter[int] = Counter()
        self._in_this_pass: dict[int, Tensor] = {}
        self._finished = 0
        self._local_passes = 0
        self._is_superseded = False
        self._parameters: list[Tensor] = []
        self._captured_gradients: list[tuple[Tensor, Tensor | None]] = []
        # Autograd has a thread for each device, and they all run our hooks.
        self._lock = threading.RLock()
        self._hooks: dict[int, RemovableHandle] = {}
        weakref.finalize(self, remove_hooks, self._hooks).atexit = False

    def follow(self, method: Algorithm) -> None:
        """Hold the script to the rules of a method."""
        self.is_shared = has_equal_replicas(method)
        self.ends_with_mean = isinstance(method, MeanGradients)

    def watch(self, parameters: Sequence[Tensor]) -> None:
        """Count the gradients of these parameters from now on. The passes so far still belong to the next step."""
        self._forget_counts()
        remove_hooks(self._hooks)
        self._is_superseded = False
        self._parameters = list(parameters)
        self._captured_gradients = []
        for parameter in parameters:
            key = id(parameter)
            if (earlier := _watchers.get(key)) and key in earlier._hooks:
                earlier._hooks[key].remove()
                earlier._is_superseded = True
            _watchers[key] = self
            # PyTorch registers no hook on a frozen parameter, but keeps one while it is frozen.
            requires_grad = parameter.requires_grad
            parameter.requires_grad = True
            self._hooks[key] = parameter.register_post_accumulate_grad_hook(self._create_hook(key))
            parameter.requires_grad = requires_grad

    def _create_hook(self, key: int) -> Callable[[Tensor], None]:
        reference = weakref.ref(self)

        # This runs for every gradient, so all work that a pass needs only once is left to `_begin_pass`.
        def count(parameter: Tensor) -> None:
            passes = reference()
            if passes is None:
                return
            is_compiled = is_dynamo_compiling()
            with nullcontext() if is_compiled else passes._lock:
                is_extra = key in passes._counts and passes._counts[key] >= passes.allowed and not passes.is_local
                # A pass that raises an exception never ends, so only its id tells that another pass has begun.
                is_new = is_compiled or not passes._in_this_pass or backward_id() > passes._backward_id
                if is_new and not passes._begin_pass(key, parameter, is_extra):
                    return
                if is_extra and not passes.ends_with_mean:
                    passes._check_extra_pass()
                if passes._receiver is not None:
                    passes._receiver(key)
                passes._in_this_pass[key] = parameter

        return count

    def _begin_pass(self, key: int, parameter: Tensor, is_extra: bool) -> bool:
        """Handle the first gradient of a pass or of a nested pass. Return whether `_end_pass` will count it."""
        is_eager = not is_dynamo_compiling()
        is_first = not self._in_this_pass
        if is_eager and is_first and accelerator.is_capturing(parameter):
            self.is_captured = True
            self._captured_gradients = []
            return False
        if is_extra and not self.ends_with_mean:
            self._check_extra_pass()
        listener = self._listener()
        if is_first:
            self._captured_gradients = []
            if is_eager and listener and self.ends_with_mean and self._were_removed(key):
                listener.discard_gradients()
            # An extra pass may follow `model.zero_grad()`, which does not tell the optimizer.
            self.skipped += self.is_unused and (not self._counts or (is_extra and self.ends_with_mean))
            self.is_unused = True
            self.count += 1
            self._short_group = None
            if not self._is_in_step:
                self.warnings.note_pass()
            self.stage = Stage.OWN
        self._receiver = None
        if is_eager and listener:
            listener.note_pass()
            self._receiver = None if self.is_local else listener.before_backward()
        # Compiled autograd runs no callback at the end of a pass.
        if is_first and not (is_eager and is_in_backward()):
            self._counts[key] += 1
            if self._receiver is not None:
                self._receiver(key)
            return False
        if is_eager:
            self._backward_id = backward_id()
            call_after_backward(self._end_pass)
        return True

    def _were_removed(self, key: int) -> bool:
        """Return whether `model.zero_grad()` has removed the gradients so far. One parameter has a new one already."""
        others = self._counts.keys() - {key}
        return bool(others) and all(p.grad is None for p in self._parameters if id(p) in others)

    def check_cuda_graphs(self, overlaps: bool) -> None:
        """Refuse a step inside a CUDA graph, and captured passes if the averages overlap with computation."""
        if self._parameters and accelerator.is_capturing(self._parameters[0]):
            raise RuntimeError(
                "An average cannot be captured in a CUDA graph. Capture only the forward and backward passes, without "
                "`overlap`, and clip and step after each replay."
            )
        if self.is_captured and overlaps:
            raise RuntimeError("`overlap` cannot be combined with CUDA graphs, whose replays run no hooks. Remove it.")

    def remember_captured_gradients(self) -> None:
        """Let the end of the step give back the gradients of a CUDA graph, whose replays write no other tensors.

        An exchange writes in place, but it has to replace gradients that are sparse, missing or discarded.
        """
        if self.is_captured and not self._captured_gradients:
            self._captured_gradients = [(parameter, parameter.grad) for parameter in self._parameters]

    def _restore_captured_gradients(self) -> None:
        for parameter, gradient in self._captured_gradients:
            parameter.grad = gradient
        self._captured_gradients = []

    def _check_extra_pass(self) -> None:
        if self.is_strict and not self._is_in_step:
            # The gradient that this pass has already added is no edit.
            self.warnings.watch(())
            raise AssertionError(
                f"gradients were computed more than backward_passes_per_step = {self.allowed} times before step(). To "
                f"accumulate gradients, pass the number of backward passes to DistributedOptimizer.{SKIPPING}"
            )

    def _end_pass(self) -> None:
        if self._backward_id < 0:
            # Each reentrant checkpoint has asked for the end of the same pass.
            return
        self._backward_id = -1
        parameters = list(self._in_this_pass.values())
        # Horovod's limit does not count local passes.
        self._counts.update(dict.fromkeys(self._in_this_pass, 0) if self.is_local else self._in_this_pass.keys())
        self._local_passes += self.is_local
        self._in_this_pass.clear()
        self._receiver = None
        self._finished += 1
        self.warnings.watch(parameters if self.is_shared and not (self.ends_with_mean or self.is_local) else ())
        if listener := self._listener():
            listener.after_backward()

    @property
    def have_begun(self) -> bool:
        """Whether the script has run a backward pass for the next step."""
        return bool(self._counts)

    @property
    def is_skipping(self) -> bool:
        """Whether the script may go on without a step for its last gradient."""
        return self.is_unused and (self.allows_discarding or self.ends_with_mean or not self._counts)

    @property
    def are_complete(self) -> bool:
        """Whether the script has run all backward passes of the next step."""
        return self.is_strict and max(self._counts.values(), default=0) >= self.allowed

    @property
    def are_incomplete(self) -> bool:
        """Whether the script is inside `no_sync`, or has declared several passes per step and not run all of them."""
        return self.is_local or (self.allowed > 1 and self._passes < self.allowed)

    @property
    def is_last(self) -> bool:
        """Whether the pass that is running completes the declared passes, or comes after them."""
        return not self.is_local and self._passes + 1 >= self.allowed

    @property
    def outside_no_sync(self) -> int:
        """The number of passes that this step is expected to run outside `no_sync`."""
        return max(1, self.allowed - self._local_passes)

    @property
    def _passes(self) -> int:
        # Passes may reach different parameters, and those of compiled autograd are counted only by parameter.
        return max([self._finished, *self._counts.values()])

    @property
    def is_superseded(self) -> bool:
        """Whether a newer optimizer has been made for some of the parameters."""
        return self._is_superseded

    def newer_listeners(self) -> list[Listener]:
        """Return the listeners of the newer optimizers of these parameters, in the same order on all ranks."""
        watchers = dict.fromkeys(_watchers.get(key, self) for key in self._hooks) if self._is_superseded else {}
        return [listener for watcher in watchers if watcher is not self and (listener := watcher._listener())]

    @property
    def clips_own(self) -> bool:
        """Whether PyTorch's clipping acts on this rank's own gradients, although the step uses their mean."""
        return self.is_local or (self.are_incomplete and self.stage not in (Stage.SYNCHRONIZED, Stage.FINAL))

    @property
    def progress(self) -> str:
        """How many passes the script has run, for a message."""
        return f"after {self._passes} of {self.allowed} backward passes"

    def note_local_clipping(self) -> None:
        """Note that the script clips its own gradients, because its passes are incomplete."""
        self.clipping = Clipping(self._passes, is_mean=False)
        self.warnings.note_local_clipping(self.count)

    def short_group(self, parameters: Sequence[Tensor]) -> ShortGroup | None:
        """Return what keeps a call of clipping for the step, if the script has so far clipped only the mean."""
        if self.are_incomplete and self.warnings.clips_only_mean and not self.warnings.has_clipped_locally:
            self._short_group = ShortGroup(parameters)
        return self._short_group

    @torch.no_grad()
    def complete_short_group(self) -> None:
        """Let the calls that clipped after the last pass act on the mean, since a step follows."""
        group = self._short_group
        self._short_group = None
        if group and group.can_repeat:
            self._finished = self.allowed
            self.warnings.forget_local_clipping()
            group.repeat()

    def note_synchronized(self) -> None:
        """Note that the script has asked for the mean."""
        if self.stage is not Stage.FINAL:
            self.reset(Stage.SYNCHRONIZED)

    def note_clipped_mean(self) -> None:
        """Note that the script clips the mean."""
        if self.stage not in (Stage.SYNCHRONIZED, Stage.FINAL):
            self.clipping = Clipping(self._passes, is_mean=True)
            self.reset(Stage.FINAL)
            self.warnings.note_clipped_mean(self._parameters)

    def warn_if_averaged_twice(self) -> None:
        """As in Horovod, let a step outside `skip_synchronize` average again after `synchronize`."""
        if self.stage is Stage.SYNCHRONIZED and not self.skips_synchronize:
            self.stage = Stage.OWN
            warn_user(
                "optimizer.step() called without optimizer.skip_synchronize() after optimizer.synchronize(): gradients "
                "are averaged twice; write `with optimizer.skip_synchronize(): optimizer.step()`"
            )

    def check_order(self) -> None:
        """Decide whether the step has to average the gradients, and report calls in the wrong order."""
        if self.skips_synchronize and self.stage is Stage.OWN:
            raise ValueError("skip_synchronize() was used without synchronize(). Call optimizer.synchronize() first.")
        if self.skips_synchronize or self.stage is Stage.SYNCHRONIZED:
            self.stage = Stage.FINAL
        self.warnings.warn_if_changed()

    def discard(self) -> None:
        """Note that gradients are reset.

        Raises:
            AssertionError: there are some that neither `step` nor `synchronize` has used.
        """
        is_allowed = not self.is_strict or self.allows_discarding or self.ends_with_mean or self._is_in_step
        if any(self._counts.values()) and not is_allowed:
            raise AssertionError(
                "optimizer.zero_grad() was called after loss.backward() but before optimizer.step() or "
                "optimizer.synchronize(): call one of them first; if the loss is for another optimizer, as in a GAN, "
                f"call loss.backward(inputs=list_of_its_parameters).{SKIPPING}"
            )
        self.reset()
        self._captured_gradients = []
        self.clipping = None
        self.stage = Stage.OWN if self.stage in (Stage.OWN, Stage.AVERAGED) else Stage.DISCARDED

    def reset(self, stage: Stage | None = None) -> None:
        """Begin to count anew, at another stage if one is given."""
        self._counts.clear()
        self._in_this_pass.clear()
        self._receiver = None
        self._finished = 0
        self._local_passes = 0
        self._short_group = None
        stall.monitor.fact = ""
        self.warnings.watch(())
        self.stage = stage or self.stage
        if self._is_superseded:
            # Optimizers may take turns on one model.
            for key in self._hooks:
                watcher = _watchers.get(key, self)
                watcher._counts.pop(key, None)
                if not watcher._counts:
                    watcher._finished = 0

    def _forget_counts(self) -> None:
        """Let Horovod's limits start anew, but keep the number of passes for the rule about clipping."""
        passes = self._passes
        self.reset()
        self._finished = passes

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Count from zero inside, and go on with the passes so far afterwards."""
        counts = self._counts.copy()
        finished = self._finished
        self.reset(Stage.OWN)
        try:
            yield
        finally:
            self._counts = counts
            self._finished = finished

    @contextmanager
    def step(self) -> Iterator[None]:
        """Take a step inside, whose closure may compute gradients as often as it likes."""
        was_in_step = self._is_in_step
        self._is_in_step = True
        try:
            yield
        finally:
            self._is_in_step = was_in_step
            self.is_unused = False
            self.clipping = None
            self.reset(Stage.OWN)
            if not was_in_step:
                self._restore_captured_gradients()
        if self.ends_with_mean:
            self.warnings.end_step()


class NextPass:
    """Calls a method once, just before a backward pass adds to a gradient. The method's owner is not kept alive."""

    def __init__(self, method: Callable[[], None]) -> None:
        self._method = weakref.WeakMethod(method)
        self._hooks: dict[int, RemovableHandle] = {}
        self._nodes: list[Node] = []
        self._lock = threading.Lock()

    @torch.inference_mode(False)
    def watch(self, parameters: Iterable[Tensor]) -> None:
        """Wait for a gradient of one of these parameters."""
        reference = weakref.ref(self)

        @disable_dynamo
        def call(_: object) -> None:
            if (watcher := reference()) and (method := watcher._method()):
                watcher._call_once(method)

        # Hooks on the tensors would also run in `torch.autograd.grad`. These nodes live only while they are held.
        self._nodes = [get_gradient_edge(parameter).node for parameter in parameters if parameter.requires_grad]
        self._hooks = {id(node): node.register_prehook(call) for node in self._nodes}

    def _call_once(self, method: Callable[[], None]) -> None:
        # The hooks stay until the method has returned, so that autograd's threads for other devices wait here.
        with self._lock:
            try:
                if self._hooks:
                    method()
            finally:
                self.cancel()

    def cancel(self) -> None:
        """Stop waiting."""
        remove_hooks(self._hooks)
        self._nodes = []


def remove_hooks(hooks: dict[int, RemovableHandle]) -> None:
    """Take hooks off their parameters, and forget them."""
    while hooks:
        hooks.popitem()[1].remove()
