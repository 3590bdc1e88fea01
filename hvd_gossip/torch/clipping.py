"""Lets PyTorch's functions clip and unscale the mean gradient, as they do with DistributedDataParallel.

There the backward pass ends with the mean. Ours must not wait for other ranks, so these functions do. Until the
passes that a script has declared are complete, they stay local, as they do under DDP's `no_sync`.

Ranks that gossip keep their own gradients. Without a graph, these functions leave them as they are, and the step clips
the mean once it has arrived. On a graph and with SGD, they clip by the factor that clips the mean.
"""

from __future__ import annotations

import functools
import math
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.comm.runtime import job, stall
from hvd_gossip.mean_gradients.agreement import Call, Intent
from hvd_gossip.torch.engine.backward_passes import Stage
from hvd_gossip.torch.engine.deferred_clipping import Norm
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.short_group import ShortGroup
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
_last_norm: Norm | None = None
"""The last call of `get_total_norm`."""

MIN_READING_LIMIT = 1e6
"""Gossiping ranks take a call with this limit for a way to read the norm, which one of them may do alone."""


def follow_clipping(runner: OptimizerRunner) -> None:
    """Let these functions act on the mean gradient of an optimizer, whenever its method is to do so."""
    _runners[runner] = None
    wrap_functions()


@functools.cache
def wrap_functions() -> None:
    with patching("clipping and norms", "Call optimizer.synchronize() before you clip gradients or take their norm"):
        wrap_gradient_function(torch.nn.utils.clip_grad_norm_, clipping_mean)
        wrap_gradient_function(torch.nn.utils.clip_grad_value_, clipping_mean)
        wrap_gradient_function(torch.nn.utils.get_total_norm, measuring_mean)
        call_before_clipping(note_clipping)
        call_before_clipping(clip_own_gradients)
    with patching("GradScaler.unscale_", "Call optimizer.synchronize() before you unscale gradients"):
        scaler: Any = torch.amp.GradScaler
        scaler.unscale_ = unscaling_mean(scaler.unscale_)


def runners_in_use() -> Iterator[OptimizerRunner]:
    for runner in list(_runners):
        if not runner.is_shut_down and runner.parameters.optimizer_reference() is not None:
            yield runner


def waiting_runners() -> Iterator[OptimizerRunner]:
    """Return the runners that have yet to average the gradients of their next step."""
    return (runner for runner in runners_in_use() if runner.backward_passes.await_mean)


def average(runner: OptimizerRunner, call: Call) -> None:
    advice = f" {call.name} averages the gradients first, so it waits for all ranks. "
    if runner.backward_passes.allowed > 1 and call.intent is not Intent.SYNCHRONIZE:
        advice += "If ranks may run different numbers of passes, or not all of them call it, call "
    else:
        advice += "Call it on every rank, or call "
    advice += "optimizer.synchronize() on every rank before it."
    with stall.advising(advice):
        runner.synchronize(call)


def average_if_complete(runner: OptimizerRunner, call: Call) -> None:
    passes = runner.backward_passes
    if passes.allowed > 1:
        effect = ", which is a local operation" if passes.are_incomplete else ""
        rank = job.comm().Get_rank()
        stall.monitor.fact = f" Rank {rank} clipped or took a norm {passes.progress}{effect}."
    if passes.are_incomplete:
        if call.intent is Intent.CLIP:
            passes.note_local_clipping()
    elif call.intent is Intent.CLIP or passes.stage is Stage.OWN:
        average(runner, call)
    if call.intent is Intent.READ and passes.allowed > 1:
        passes.warnings.note_norm(runner.parameters.wholes)


def runners_of(parameters: Sequence[Tensor]) -> Iterator[OptimizerRunner]:
    """Yield the waiting runners that train any of these parameters."""
    for runner in waiting_runners():
        if not set(map(id, parameters)).isdisjoint(map(id, runner.parameters.wholes)):
            yield runner


def only_reads(limit: object) -> bool:
    """Return whether a limit is infinite. Clipping to it is a common way to read the norm."""
    return isinstance(limit, float) and limit == math.inf


@disable_dynamo
def average_parameters(parameters: list[Tensor], name: str, limit: object) -> ShortGroup | None:
    """Average the gradients before they are clipped. Return what keeps the call, if it may belong to a short group."""
    runners = list(runners_of(parameters))
    group = None
    # The step of one optimizer cannot repeat a call for several.
    if len(runners) == 1 and not only_reads(limit):
        group = runners[0].backward_passes.short_group(runners[0].parameters.wholes)
    for runner in runners:
        average_if_complete(runner, Call(name, Intent.READ if only_reads(limit) else Intent.CLIP))
    return group


def note_clipping(parameters: Sequence[Tensor], limit: object, norm: Tensor) -> None:
    """Note a call of `clip_grads_with_norm_`, which has to act on the gradients whose norm the script has taken."""
    for runner in runners_of(parameters):
        passes = runner.backward_passes
        if only_reads(limit):
            # This multiplies the gradients by 1, which PyTorch counts as a write.
            passes.warnings.forget_norm()
        elif passes.stage is Stage.READ:
            passes.note_mean(Intent.CLIP)
        elif passes.are_incomplete:
            passes.note_local_clipping()


def clip_own_gradients(parameters: list[Tensor], limit: float | Tensor, norm: Tensor) -> None:
    """Pass a call of `clip_grads_with_norm_` on to the runners that take allreduce's step sizes."""
    if not isinstance(limit, Tensor) and limit >= MIN_READING_LIMIT:
        return
    measured = _last_norm if _last_norm and _last_norm.value is norm else Norm(norm, 2.0, None)
    for runner in runners_in_use():
        probe = runner.gradient_probe
        if not runner.algorithm.uses_gain or not (clip := probe.clip_of(parameters, limit, norm)):
            continue
        probe.first_clip = probe.first_clip or clip
        # A sketch tells nothing about other norms. The step refuses these, as it does clipping by hand.
        if runner.method.shares_clipping and measured.type == 2 and not runner.backward_passes.is_superseded:
            runner.clip_together(clip)
    defer_clipping(parameters, limit, measured)


def defers_clipping(runner: OptimizerRunner) -> bool:
    """Return whether a runner gossips without a graph, and has yet to take the mean."""
    is_current = not runner.backward_passes.is_superseded
    return isinstance(runner.algorithm, Gossip) and is_current and not runner.gradient_probe.deferred.has_mean


@disable_dynamo
def defer_clipping(parameters: list[Tensor], limit: float | Tensor, norm: Norm | None = None) -> None:
    """Leave the clipping of the gradients that gossip averages to its step, and remove their parameters from a list."""
    for runner in runners_in_use():
        probe = runner.gradient_probe
        if not defers_clipping(runner) or not probe.deferred.concerns(parameters) or not probe.clips_whole_gradient():
            continue
        parameters[:] = probe.deferred.add(parameters, float(limit), norm)


@disable_dynamo
def note_norm(norm: Tensor, norm_type: float | str, count: int) -> None:
    global _last_norm
    _last_norm = Norm(norm, float(norm_type), count)


@disable_dynamo
def average_gradients(tensors: list[Tensor]) -> list[Tensor]:
    """Average the gradients among some tensors. Return these, with the gradients that only other ranks had."""
    added = []
    for runner in waiting_runners():
        given = set(map(id, tensors))
        parameters = runner.parameters.wholes
        gradients = [p.grad for p in parameters if p.grad is not None]
        are_given = [key in given for key in map(id, gradients)]
        if any(are_given):
            missing = [p for p in parameters if p.grad is None] if all(are_given) else []
            average_if_complete(runner, Call("get_total_norm", Intent.READ))
            added += [p.grad for p in missing if p.grad is not None]
    return tensors + added


def clipping_mean(clip: Callable[..., Any]) -> Callable[..., Any]:
    name = clip.__name__

    def clip_mean(parameters: Any, *arguments: Any, **options: Any) -> Any:
        listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        limit = arguments[0] if arguments else options.get("max_norm")
        if may_break_graph() and (group := average_parameters(listed, name, limit)):
            local = functools.partial(clip, listed, *arguments, **options)
            return group.clip(local, again=functools.partial(clip_mean, listed, *arguments, **options))
        if name == "clip_grad_value_" and listed and may_break_graph():
            defer_clipping(listed, arguments[0] if arguments else options["clip_value"])
            if all(parameter.grad is None for parameter in listed):
                return None
        # PyTorch warns of an empty generator.
        return clip(listed or parameters, *arguments, **options)

    return clip_mean


def measuring_mean(measure: Callable[..., Tensor]) -> Callable[..., Tensor]:
    def measure_mean(tensors: Any, *arguments: Any, **options: Any) -> Tensor:
        listed = [tensors] if isinstance(tensors, Tensor) else list(tensors)
        if not may_break_graph():
            return measure(listed, *arguments, **options)
        norm = measure(average_gradients(listed), *arguments, **options)
        note_norm(norm, arguments[0] if arguments else options.get("norm_type", 2), len(listed))
        return norm

    return measure_mean


def unscaling_mean(unscale: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(unscale)
    def unscale_mean(self: torch.amp.GradScaler, optimizer: Any, *arguments: Any, **options: Any) -> None:
        runner = getattr(optimizer, "gossip", None)
        if self.is_enabled() and isinstance(runner, OptimizerRunner) and runner in waiting_runners():
            # A scaler unscales only once per step, so no more passes follow.
            average(runner, Call("GradScaler.unscale_", scale=self.get_scale()))
        unscale(self, optimizer, *arguments, **options)

    return unscale_mean
