"""The distributed optimizers of this process, and what all ranks do to them together.

Each rank's garbage collector finds a dropped optimizer at a time of its own. So its communicators and threads are freed
when the next optimizer is made, once all ranks have dropped it.
"""

from __future__ import annotations

import gc
import os
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from operator import ne

import torch
from torch import Tensor, nn

from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.shutdown import takes_part
from hvd_gossip.comm.runtime.world import Resources, World
from hvd_gossip.compression.fingerprints import checksums
from hvd_gossip.torch.engine.mixing.asynchronous import AsynchronousEngine
from hvd_gossip.torch.engine.mixing.pending_work import finish_averages
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.surviving import SurvivingRunner

__all__ = [
    "active_runners",
    "are_parameters_averaged",
    "cancel_exchanges",
    "finish_exchanges",
    "following_average",
    "has_own_pace",
    "ignoring_writes",
    "kept_weights_of",
    "make_way_for",
    "meeting",
    "parameters_restored",
    "register_runner",
    "replacing",
    "show_common_models",
]

COLLECTED_EVERY = 4
"""Optimizers from one garbage collection to the next: Python sees no hurry in a few objects, however large."""


class Entry:
    """An optimizer, which may be gone already.

    Args:
        optimizer: the user's.
        runner: takes its steps.

    Attributes:
        runner: returns it, or None; an asynchronous one stays, for other ranks still average with it.
        has_recovered: whether ranks have died; requests that were under way then never let go of their memory.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, runner: OptimizerRunner) -> None:
        self.optimizer = weakref.ref(optimizer)
        self.has_recovered = False
        self.is_asynchronous = runner.requested_algorithm.asynchronous
        self.resources: Resources = runner.resources
        self.runner: Callable[[], OptimizerRunner | None] = weakref.ref(runner)
        if self.is_asynchronous:
            self.runner = lambda: runner
            weakref.finalize(optimizer, setattr, runner.backward_passes, "is_strict", False)


_entries: dict[World, list[Entry]] = {}
_is_restored = False


def register_runner(optimizer: torch.optim.Optimizer, runner: OptimizerRunner, ranks: World) -> None:
    """Let the functions of this module reach an optimizer."""
    if ranks not in _entries:
        _entries[ranks] = []
        ranks.register_cleanup(partial(_entries.__delitem__, ranks))
        if ranks.recovery:
            ranks.recovery.register(partial(recover, ranks))
    _entries[ranks].append(Entry(optimizer, runner))
    runner.register_for_join()


def make_way_for(optimizer: torch.optim.Optimizer, ranks: World) -> None:
    """End the exchanges of optimizers that train parameters of a new one; free those that all ranks have dropped."""
    if not (entries := _entries.get(ranks)):
        return
    finish_averages()
    if len(entries) % COLLECTED_EVERY == 0:
        gc.collect()
    taken = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    runners = [entry.runner() for entry in entries]
    facts = [entry.optimizer() is None for entry in entries]
    facts += [runner is not None and not taken.isdisjoint(runner.parameters.ids) for runner in runners]
    counts = ranks.allreduce_sum(facts, "create its optimizer")
    for entry, runner, dropped, shared in zip(entries.copy(), runners, counts, counts[len(runners) :], strict=False):
        is_unused = dropped == ranks.size and not entry.has_recovered
        if runner and (is_unused or shared):
            runner.cancel_pending()
            runner.engine.show_common_model()
        if is_unused:
            entry.resources.release()
            entries.remove(entry)


def recover(ranks: World) -> None:
    """Let optimizers go on with the ranks that are left, unless one of these has dropped them."""
    for entry in _entries[ranks]:
        optimizer, runner, entry.has_recovered = entry.optimizer(), entry.runner(), True
        if not entry.is_asynchronous and all(ranks.allgather(optimizer is not None)):
            assert isinstance(runner, SurvivingRunner)
            runner.recover()


def active_runners() -> list[OptimizerRunner]:
    """Return the runners that have to know what happens to parameters now, in the same order on all ranks."""
    runners = [runner for entries in _entries.values() for entry in entries if (runner := entry.runner())]
    return [runner for runner in runners if runner.engine.waits_for_neighbors or not _is_restored]


def has_own_pace() -> bool:
    """Return whether there is an asynchronous optimizer."""
    return any(entry.is_asynchronous for entries in _entries.values() for entry in entries)


def finish_exchanges() -> None:
    """Finish the averages that steps have left running, before the ranks are freed."""
    if takes_part():
        finish_averages()


# A child has no thread that would finish them.
os.register_at_fork(before=finish_exchanges)


def cancel_exchanges() -> None:
    """End all exchanges in the background: then parameters are those without overlap, and the newest."""
    for runner in active_runners():
        runner.cancel_pending()


def show_common_models(model: nn.Module) -> set[int]:
    """Replace the parameters of a model that look ahead by those of the common model.

    Return the ids of the parameters in which this rank keeps a write instead, if that is going to reach all ranks.
    """
    ids = set(map(id, model.parameters()))
    written: set[int] = set()
    for runner in [] if _is_restored else active_runners():
        if runner.engine.show_common_model(ids) and runner.joining_ranks.size == world.current().size:
            written.update(map(id, runner.parameters.wholes))
    return written


@contextmanager
def ignoring_writes() -> Iterator[None]:
    """Let optimizers ignore the writes to parameters inside, which the caller undoes before the end."""
    with ExitStack() as stack:
        for runner in active_runners():
            stack.enter_context(runner.engine.ignoring_writes())
        yield


@contextmanager
def replacing(tensors: Sequence[Tensor], ranks: World | None = None) -> Iterator[None]:
    """Let these ranks, or all, overwrite tensors inside; those that change on any rank count as replaced on all."""
    runners = [] if _is_restored else active_runners()
    before = checksums(tensors) if runners else []
    yield
    flags = list(map(ne, checksums(tensors), before)) if runners else [True] * len(tensors)
    counts = (ranks or world.current()).allreduce_sum(flags, "tell which of its parameters have changed")
    for runner in runners:
        runner.engine.declare_replaced([tensor for tensor, count in zip(tensors, counts, strict=True) if count])


@contextmanager
def following_average() -> Iterator[None]:
    """Let the weights that optimizers keep follow a lasting average that takes place inside."""
    with ExitStack() as stack:
        for runner in [] if _is_restored else active_runners():
            stack.enter_context(runner.parameters.following_average())
        yield


def kept_weights_of(model: nn.Module) -> dict[tuple[int, str, int], Tensor]:
    """Return the weights that optimizers keep for a model, by keys that mean the same on all ranks.

    A key consists of the number of the optimizer, the name of the weights, and the index of their parameter.
    """
    indices = {id(parameter): index for index, parameter in enumerate(model.parameters())}
    found: dict[tuple[int, str, int], Tensor] = {}
    for number, entry in enumerate(_entries.get(world.current(), ())):
        optimizer, runner = entry.optimizer(), entry.runner()
        if optimizer is None or runner is None:
            continue
        for name, pairs in runner.kept_weights.find(runner.optimizer).items():
            found |= {(number, name, indices[id(p)]): weights for p, weights in pairs if id(p) in indices}
    return found


def are_parameters_averaged() -> bool:
    """Return whether the script is inside `averaged`."""
    return _is_restored


@contextmanager
def meeting() -> Iterator[None]:
    """Wait for all ranks inside; afterwards none averages with values that another one has overwritten before."""
    engines = [runner.engine for runner in active_runners() if isinstance(runner.engine, AsynchronousEngine)]
    for engine in engines:
        with engine.flat:
            engine.mixer.follow()
    yield
    for engine in engines:
        engine.mixer.meet()


@contextmanager
def parameters_restored() -> Iterator[None]:
    """Let asynchronous exchanges ignore what happens to parameters inside: the caller restores them before the end."""
    global _is_restored
    previous, _is_restored = _is_restored, True
    try:
        yield
    finally:
        _is_restored = previous
