"""The replicas in the saved state of a `Stack`, which can be read without their model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.algorithms.optimizer_state import is_elementwise
from hvd_gossip.mixing.layout import Slot

__all__ = ["saved_replicas", "stack_optimizer_states", "stacked_view"]

SCALARS = ("mu_product", "eta", "mu")
"""Entries of NAdam and ASGD that depend only on the step, although they have the shape of a scalar parameter."""


def saved_replicas(saved: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield what the `state_dict` of each replica's model holds, given the result of `Stack.state_dict`."""
    stacked = {name: stacked_view(Slot(*slot), saved["parameters"]) for name, slot in saved["layout"].items()}
    stacked |= saved["state"]
    for index, own in enumerate(saved["own"]):
        keys = saved["keys"].items()
        yield {key: saved["shared"][key] if name is None else stacked[name][index] for key, name in keys} | own


def stack_optimizer_states(saved: Sequence[dict[str, Any]], optimizer: Optimizer) -> dict[str, Any]:
    """Return the state of a stacked optimizer, given that of each of its replicas' own optimizers.

    Raises:
        ValueError: the replicas have taken different numbers of steps, which one optimizer cannot continue.
    """
    keys = [key for group in saved[0]["param_groups"] for key in group["params"]]
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    shapes = {key: parameter.shape[1:] for key, parameter in zip(keys, parameters, strict=False)}
    error = ValueError("the saved replicas have taken different steps. Create the Simulator with uneven=True.")
    if any(own["state"].keys() != saved[0]["state"].keys() for own in saved):
        raise error
    state = {key: dict(entries) for key, entries in saved[0]["state"].items()}
    for key, entries in state.items():
        for name, first in entries.items():
            values = [own["state"][key][name] for own in saved]
            if not isinstance(first, Tensor):
                continue
            if name not in SCALARS and is_elementwise(name, first, shapes.get(key, first.shape)):
                entries[name] = torch.stack(values)
            elif not all(torch.equal(value, first) for value in values[1:]):
                raise error
    return {**saved[0], "state": state}


def stacked_view(slot: Slot, buffers: Sequence[Tensor]) -> Tensor:
    """Return the view `[rows, *shape]` of a slot in every row of its buffer."""
    buffer = buffers[slot.buffer]
    offset = buffer.storage_offset() + slot.offset
    return buffer.as_strided((len(buffer), *slot.shape), (buffer.stride(0), *slot.stride), offset)
