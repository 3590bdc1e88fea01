"""Lets PyTorch's functions clip and unscale the mean gradient, as they do with DistributedDataParallel.

The last declared backward pass ends with the mean, so there is usually nothing to do. These functions average gradients
that are still local, such as assigned ones. Inside `no_sync`, and until the declared passes are complete, they do not.

While steps are late, these functions leave a rank's own gradients as they are, and the step clips the mean once it has
arrived. On a graph and with SGD, they clip by the factor that clips the mean.
"""

from __future__ import annotations

import functools
import math
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, nullcontext
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import job, stall
from hvd_gossip.mean_gradients.votes import Call
from hvd_gossip.torch.engine.backward_passes import Stage
from hvd_gossip.torch.engine.gradient_warnings import OWN_NORM
from hvd_gossip.torch.engine.plain_loop import Norm
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.short_group import ShortGroup
from hvd_gossip.torch.graph_clipping import clip_on_graphs
from hvd_gossip.utils.torch_internals import (
    call_before_clipping,
    disable_dynamo,
    may_break_graph,
    patching,
    wrap_gradient_function,
)

__all__ = ["follow_clipping"]

_runners: weakref.WeakKeyDictionary[OptimizerRunner, None] = weakref.WeakKeyDictionary()
"""In the order of their creation, which is the same on all ranks."""
_norm_type: float | None = None
"""The order of the norm while `clip_grad_norm_` runs. Nothing is known of a norm that a script computes itself."""

MIN_READING_LIMIT = 1e6
"""Gossiping ranks take a call with this limit for a way to read the norm, which one of them may do alone."""


def follow_clipping(runner: OptimizerRunner) -> None:
    """Let these functions act on the mean gradient of an optimizer, whenever its method is to do so."""
    _runners[runner] = None
    wrap_functions()


@functools.cache
def wrap_functions() -> None:
    with patching("clipping", "Call optimizer.synchronize() before you clip gradients"):
        wrap_gradient_function(torch.nn.utils.clip_grad_norm_, clipping_mean)
        wrap_gradient_function(torch.nn.utils.clip_grad_value_, clipping_mean)
        # The last of these is called first.
        call_before_clipping(leave_to_plain_loop)
        call_before_clipping(note_clipping)
        call_before_clipping(clip_own_gradients)
    with patching("GradScaler.unscale_", "Call optimizer.synchronize() before you unscale gradients"):
        scaler: Any = torch.amp.GradScaler
        scaler.unscale_ = unscaling_mean(scaler.unscale_)


def runners_in_use() -> Iterator[OptimizerRunner]:
    for runner in list(_runners):
        if not runner.is_shut_down and runner.parameters.optimizer_reference() is not None:
            yield runner


def takes_mean(runner: OptimizerRunner) -> bool:
    """Return whether these functions act on the mean gradient of a runner."""
    return runner.backward_passes.ends_with_mean and not runner.backward_passes.is_superseded


def runners_of(parameters: Sequence[Tensor]) -> Iterator[OptimizerRunner]:
    """Yield the runners with a mean gradient that train any of these parameters."""
    for runner in filter(takes_mean, runners_in_use()):
        is_clipping = (loop := runner.engine.plain_loop) and loop.is_clipping
        if not is_clipping and not runner.parameters.whole_ids.isdisjoint(map(id, parameters)):
            yield runner


def average(runner: OptimizerRunner, name: str) -> None:
    advice = (
        f" {name} averages gradients that are still local, so it waits for all ranks. To call it on some ranks only, "
        "call optimizer.synchronize() on every rank before it, or call it inside `with optimizer.no_sync():`."
    )
    with stall.advising(advice):
        runner.take_mean(Call(name))


def has_gradients(runner: OptimizerRunner) -> bool:
    return any(parameter.grad is not None for parameter in runner.parameters.wholes)


def note_own_clipping(runner: OptimizerRunner) -> None:
    """Note that a script clips its own gradients. Outside `no_sync`, they may belong to a short group."""
    passes = runner.backward_passes
    if not passes.is_local and has_gradients(runner):
        stall.monitor.fact = (
            f" Rank {job.comm().Get_rank()} clipped {passes.progress}, which is a local operation. If ranks may run "
            "different numbers of passes, call optimizer.synchronize() on every rank first."
        )
        passes.note_local_clipping()


def only_reads(limit: object) -> bool:
    """Return whether a limit is infinite. Clipping to it is a common way to read the norm."""
    return isinstance(limit, float) and limit == math.inf


@disable_dynamo
def average_parameters(parameters: list[Tensor], name: str, limit: object) -> ShortGroup | None:
    """Average the gradients before they are clipped. Return what keeps the call, if it may belong to a short group."""
    runners = list(runners_of(parameters))
    group = None
    for runner in runners:
        passes = runner.backward_passes
        if not passes.clips_own:
            if not runner.engine.has_mean(parameters, only_reads(limit)):
                average(runner, name)
            if not only_reads(limit):
                passes.note_clipped_mean()
        elif not only_reads(limit):
            # The step of one optimizer cannot repeat a call for several.
            if len(runners) == 1 and not passes.is_local and has_gradients(runner):
                group = passes.short_group(runner.parameters.wholes)
            note_own_clipping(runner)
    return group


def note_clipping(parameters: Sequence[Tensor], limit: object, norm: Tensor) -> None:
    """Note a call of `clip_grads_with_norm_`, which has to act on the gradients whose norm the script has taken."""
    for runner in () if only_reads(limit) else runners_of(parameters):
        passes = runner.backward_passes
        if passes.clips_own:
            note_own_clipping(runner)
        elif passes.stage is Stage.AVERAGED:
            passes.note_clipped_mean()
        elif passes.stage in (Stage.OWN, Stage.DISCARDED) and has_gradients(runner):
            raise ValueError(OWN_NORM)


def clip_own_gradients(parameters: list[Tensor], limit: float | Tensor, norm: Tensor) -> None:
    """Pass a call of `clip_grads_with_norm_` on to the runners that take allreduce's step sizes."""
    if not isinstance(limit, Tensor) and limit >= MIN_READING_LIMIT:
        return
    clip_on_graphs(runners_in_use(), parameters, limit, norm, 2.0 if _norm_type is None else _norm_type)


@disable_dynamo
def note_value_clipping(parameters: list[Tensor], limit: float) -> None:
    if limit < MIN_READING_LIMIT:
        clip_on_graphs(runners_in_use(), parameters, limit)


@disable_dynamo
def leave_to_plain_loop(parameters: list[Tensor], limit: float | Tensor, norm: Tensor | None) -> None:
    """Empty the list of a call if gossip makes it instead, because it may have to wait for a late mean."""
    for runner in runners_of(parameters):
        if not (loop := runner.engine.plain_loop) or runner.backward_passes.clips_own:
            continue
        if norm is not None and not isinstance(limit, Tensor) and limit >= MIN_READING_LIMIT:
            is_taken = loop.read_norm(parameters, limit, norm)
        else:
            is_taken = loop.take_clipping(parameters, float(limit), None if norm is None else Norm(norm, _norm_type))
        if is_taken:
            parameters.clear()


@disable_dynamo
def set_norm_type(norm_type: float | str | None) -> None:
    global _norm_type
    _norm_type = None if norm_type is None else float(norm_type)


@disable_dynamo
def read_norm[T](parameters: Sequence[Tensor], clip: Callable[[], T]) -> T:
    """Clip to an infinite limit. That multiplies the gradients by 1, which PyTorch counts as a write."""
    with ExitStack() as stack:
        for runner in runners_of(parameters):
            stack.enter_context(runner.engine.reading_gradients())
        return clip()


def clipping_mean(clip: Callable[..., Any]) -> Callable[..., Any]:
    name = clip.__name__

    def clip_mean(parameters: Any, *arguments: Any, **options: Any) -> Any:
        listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        limit = arguments[0] if arguments else options.get("max_norm")
        if may_break_graph() and (group := average_parameters(listed, name, limit)):
            local = functools.partial(clip, listed, *arguments, **options)
            return group.clip(local, again=functools.partial(clip_mean, listed, *arguments, **options))
        if only_reads(limit) and listed and may_break_graph():
            return read_norm(listed, functools.partial(clip, listed, *arguments, **options))
        if name == "clip_grad_value_" and listed and may_break_graph():
            limit = arguments[0] if arguments else options["clip_value"]
            note_value_clipping(listed, limit)
            leave_to_plain_loop(listed, limit, None)
            if all(parameter.grad is None for parameter in listed):
                return None
        elif listed and may_break_graph():
            set_norm_type(arguments[1] if len(arguments) > 1 else options.get("norm_type", 2))
            try:
                return clip(listed, *arguments, **options)
            finally:
                set_norm_type(None)
        # PyTorch warns of an empty generator.
        return clip(listed or parameters, *arguments, **options)

    return clip_mean


def unscaling_mean(unscale: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(unscale)
    def unscale_mean(self: torch.amp.GradScaler, optimizer: Any, *arguments: Any, **options: Any) -> None:
        runner: Any = getattr(optimizer, "gossip", None)
        is_in_use = isinstance(runner, OptimizerRunner) and not runner.is_shut_down
        if self.is_enabled() and is_in_use and takes_mean(runner) and not runner.backward_passes.is_local:
            # A scaler unscales only once per step, so no more passes follow.
            average(runner, "GradScaler.unscale_")
            runner.backward_passes.note_synchronized()
        loop = runner.engine.plain_loop if is_in_use else None
        with loop.allowing_writes() if loop else nullcontext():
            unscale(self, optimizer, *arguments, **options)

    return unscale_mean
