"""The replicas in the saved state of a `Stack`, which can be read without their model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor

from hvd_gossip.mixing.layout import Slot

__all__ = ["saved_replicas", "stacked_view"]


def saved_replicas(saved: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield what the `state_dict` of each replica's model holds, given the result of `Stack.state_dict`."""
    stacked = {name: stacked_view(Slot(*slot), saved["parameters"]) for name, slot in saved["layout"].items()}
    stacked |= saved["state"]
    for index, own in enumerate(saved["own"]):
        keys = saved["keys"].items()
        yield {key: saved["shared"][key] if name is None else stacked[name][index] for key, name in keys} | own


def stacked_view(slot: Slot, buffers: Sequence[Tensor]) -> Tensor:
    """Return the view `[rows, *shape]` of a slot in every row of its buffer."""
    buffer = buffers[slot.buffer]
    offset = buffer.storage_offset() + slot.offset
    return buffer.as_strided((len(buffer), *slot.shape), (buffer.stride(0), *slot.stride), offset)
