"""Calls of an algorithm's methods that refuse the mistakes which would otherwise go unnoticed.

The package's own algorithms are called directly.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State, is_built_in
from hvd_gossip.algorithms.step_context import StepContext
from hvd_gossip.mixing.base import Buffers, Mixer

__all__ = ["seeding", "take_step", "transform_gradient"]


def transform_gradient(
    algorithm: Algorithm, x: Buffers, g: Buffers, local: LocalOptimizer, mixer: Mixer, state: State
) -> State:
    """Call an algorithm's `transform_gradient`, and return the new state.

    Raises:
        ValueError: it has replaced a buffer.
    """
    if is_built_in(algorithm):
        return algorithm.transform_gradient(x, g, local, mixer, state)
    with seeding(local.context), keeping_buffers(algorithm, "x", x), keeping_buffers(algorithm, "g", g):
        new_state = algorithm.transform_gradient(x, g, local, mixer, state)
    # The method changes the state's tensors in place, so it is easy to forget to return it.
    return state if new_state is None else new_state


def take_step(algorithm: Algorithm, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
    """Call an algorithm's `step`, and return the new state.

    Raises:
        ValueError: it has replaced a buffer, has not updated exactly once, has lost its state, or has put x into it.
    """
    if is_built_in(algorithm):
        return algorithm.step(x, local, mixer, state)
    subject = f"The `step` of algorithm {algorithm.name!r}"
    has_updated = False

    def update() -> None:
        nonlocal has_updated
        if has_updated:
            raise ValueError(f"{subject} called local.update() twice. Call it exactly once.")
        has_updated = True
        local.update()

    with seeding(local.context), keeping_buffers(algorithm, "x", x):
        new_state = algorithm.step(x, replace(local, update=update), mixer, state)
    if not has_updated:
        raise ValueError(f"{subject} did not call local.update(). Call it exactly once.")
    if new_state is None and state is not None:
        raise ValueError(f"{subject} returned None. Return its new state.")
    if shares_memory(new_state, x):
        raise ValueError(f"{subject} returned a state that shares memory with x, and changes with it. Use clone().")
    return new_state


def seeding(context: StepContext | None) -> AbstractContextManager[None]:
    """Return the context in which an algorithm's draws from the global generators resume exactly."""
    return context.seeding_global_generators() if context else nullcontext()


@contextmanager
def keeping_buffers(algorithm: Algorithm, name: str, buffers: Buffers) -> Iterator[None]:
    """Raise a ValueError if the code inside puts other tensors into a list of buffers."""
    # A tuple would also forbid `x[i] += value`, and a copy of the list would not be recognized by the mixers.
    before = list(buffers)
    yield
    if isinstance(buffers, list) and list(map(id, buffers)) != list(map(id, before)):
        buffers[:] = before
        raise ValueError(
            f"Algorithm {algorithm.name!r} replaced a tensor of {name}, as `{name}[i] = new` does, which has no effect "
            f"on the model. Modify it in place with `{name}[i].copy_(new)`."
        )


def shares_memory(state: State, x: Buffers) -> bool:
    """Return whether a tensor of a state begins inside one of the buffers."""
    if isinstance(state, dict):
        state = list(state.values())
    if isinstance(state, tuple | list):
        return any(shares_memory(value, x) for value in state)
    if not isinstance(state, Tensor) or state.layout != torch.strided:
        return False
    # Tensors in the shared memory of a node can have one storage without overlapping.
    on_device = (buffer for buffer in x if buffer.device == state.device)
    return any(0 <= state.data_ptr() - buffer.data_ptr() < buffer.nbytes for buffer in on_device)
