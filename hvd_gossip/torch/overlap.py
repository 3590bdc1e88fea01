"""Exchanges that overlap the forward and backward passes of a model, by hooks on it."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import nn

from hvd_gossip.comm.mixers.pairwise import PairwiseMixer
from hvd_gossip.comm.mixers.super_learners import SuperLearnerMixer
from hvd_gossip.comm.runtime.shutdown import takes_part
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.mixing.base import Buffers
from hvd_gossip.torch.asynchronous_runner import AsynchronousRunner
from hvd_gossip.torch.optimizer_runner import OptimizerRunner

__all__ = [
    "cancel_exchanges",
    "exchanges_paused",
    "finish_exchanges",
    "overlap_exchanges",
    "parameters_restored",
    "register_runner",
]

_runners: weakref.WeakSet[OptimizerRunner] = weakref.WeakSet()
# All ranks end asynchronous exchanges together, also those of an optimizer that the garbage collector of one rank has
# found and that of another has not.
_asynchronous: list[AsynchronousEntry] = []


class AsynchronousEntry(NamedTuple):
    """The exchanges of an asynchronous optimizer, which may be gone already.

    Attributes:
        mixer: carries out the exchanges.
        buffers: the parameters.
        runner: of the optimizer.
    """

    mixer: PairwiseMixer | SuperLearnerMixer
    buffers: Buffers
    runner: weakref.ref[AsynchronousRunner]


_paused = _is_restored = False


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
    rest = [parameter for parameter in model.parameters() if id(parameter) not in within]

    @torch._disable_dynamo
    def before_part(module: nn.Module, inputs: Any) -> None:
        runner.wait_for(module.parameters())

    @torch._disable_dynamo
    def before_forward(module: nn.Module, inputs: Any) -> None:
        if _paused or runner.is_shut_down:
            return
        # Parameters outside of the parts can be used at any point of the pass.
        if parts and not runner.is_partly_ready:
            runner.wait_for(rest)
        else:
            runner.finish()
        if module.training and torch.is_grad_enabled():
            runner.start()

    model.register_forward_pre_hook(before_forward)
    for part in parts:
        part.register_forward_pre_hook(before_part)
    model.register_state_dict_pre_hook(lambda *_: runner.finish())
    model.register_load_state_dict_pre_hook(lambda *_: None if runner.is_shut_down else runner.cancel_pending())
    _runners.add(runner)


def register_runner(runner: AsynchronousRunner, ranks: World) -> None:
    """Let functions that read or change parameters complete the exchanges of this runner first.

    All ranks call it together, and free those runners that none of them uses any more.
    """
    entries = active_entries()
    unused = ranks.allreduce_sum([entry.runner() is None for entry in entries], "create its optimizer")
    for entry, count in zip(entries, unused, strict=True):
        if count == ranks.size:
            entry.mixer.flush(entry.buffers)
            entry.mixer.free()
    _asynchronous.append(AsynchronousEntry(runner.mixer, runner.buffers, weakref.ref(runner)))


def active_entries() -> list[AsynchronousEntry]:
    """Return the asynchronous optimizers whose exchanges have not been freed, and forget the others."""
    _asynchronous[:] = [entry for entry in _asynchronous if not entry.mixer.is_freed]
    return _asynchronous.copy()


def finish_exchanges() -> None:
    """Finish the averages that steps have left running, before the ranks are freed."""
    for runner in _runners if takes_part() else ():
        runner.finish()


def cancel_exchanges() -> None:
    """End all exchanges in the background: then parameters are those without overlap, and can be changed."""
    for runner in _runners:
        if not runner.is_shut_down:
            runner.cancel_pending()
    # Exchanges that have ended for changes that do not last must not begin with these.
    for entry in [] if _is_restored else active_entries():
        if asynchronous := entry.runner():
            asynchronous.cancel_pending()
        else:
            entry.mixer.flush(entry.buffers)


@contextmanager
def parameters_restored() -> Iterator[None]:
    """Let asynchronous exchanges ignore what happens to parameters inside: the caller restores them before the end."""
    global _is_restored
    previous, _is_restored = _is_restored, True
    try:
        yield
    finally:
        _is_restored = previous
        for entry in _asynchronous:
            if runner := entry.runner():
                runner.remember()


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
