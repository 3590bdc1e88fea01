"""An algorithm's state as plain values that `torch.save` stores and `weights_only` loads."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from hvd_gossip.algorithms.base import State
from hvd_gossip.compat.states import upgrade_fields

__all__ = ["is_finite", "pack_state", "unpack_state"]


def is_finite(state: State) -> bool:
    """Return whether all tensors of a state are finite."""
    if isinstance(state, Tensor):
        return bool(state.isfinite().all())
    return not isinstance(state, tuple | list) or all(map(is_finite, state))


def pack_state(state: State) -> Any:
    """Return the state with named tuples as dictionaries and tensors as copies."""
    if isinstance(state, Tensor):
        return state.clone()
    if hasattr(state, "_asdict"):
        return {name: pack_state(value) for name, value in state._asdict().items()}
    return [pack_state(value) for value in state] if isinstance(state, list) else state


def unpack_state(template: State, packed: Any) -> State:
    """Return what `pack_state` was given, with the shapes and devices of `template`.

    Args:
        template: a fresh state of the same algorithm; its tensors are overwritten.
        packed: what `pack_state` returned.

    Raises:
        ValueError: `packed` is the state of another algorithm, or of other parameters.
    """
    if isinstance(template, Tensor):
        if not isinstance(packed, Tensor) or packed.shape != template.shape:
            raise ValueError(
                f"got an algorithm's state with {getattr(packed, 'shape', packed)} where {tuple(template.shape)} was "
                "expected: it is of other parameters"
            )
        return template.copy_(packed)
    if hasattr(template, "_asdict"):
        packed = upgrade_fields(packed, template._fields)
        if not isinstance(packed, dict) or set(packed) != set(template._fields):
            entries = sorted(packed) if isinstance(packed, dict) else packed
            raise ValueError(f"got an algorithm's state with {entries}, expected {sorted(template._fields)}")
        return type(template)(
            **{name: unpack_state(getattr(template, name), packed[name]) for name in template._fields}
        )
    if isinstance(template, list) and template and len(template) == len(packed):
        return [unpack_state(value, saved) for value, saved in zip(template, packed, strict=True)]
    return packed
