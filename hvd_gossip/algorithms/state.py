"""What an algorithm remembers between steps, and its form in a checkpoint."""

from __future__ import annotations

from itertools import chain, repeat
from typing import Any

from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, State
from hvd_gossip.migrations.states import upgrade_fields
from hvd_gossip.mixing.base import Buffers

__all__ = ["AlgorithmState", "is_finite", "pack_state", "unpack_state"]


class AlgorithmState:
    """Holds the state of an algorithm, which is created or restored at the beginning of the next step.

    Attributes:
        value: what the algorithm's methods receive and return.
        is_created: whether `value` is valid.
        loaded: a saved state that `create` will restore, or None.
    """

    def __init__(self) -> None:
        self.value: State = None
        self.is_created = False
        self.loaded: Any = None

    def create(self, algorithm: Algorithm, x: Buffers) -> None:
        """Create the state for these parameters, and restore its loaded values."""
        self.value = algorithm.init(x)
        self.is_created = True
        if self.loaded is not None:
            self.value = unpack_state(self.value, self.loaded, x)
            self.loaded = None

    def reset(self, loaded: Any = None) -> None:
        """Drop the state. The next step starts with a new one, or with `loaded`."""
        self.is_created = False
        self.loaded = loaded

    def pack(self) -> Any:
        """Return a copy of the state for a checkpoint."""
        return pack_state(self.value) if self.is_created else self.loaded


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


def unpack_state(template: State, packed: Any, x: Buffers = ()) -> State:
    """Return what `pack_state` was given, with the shapes and devices of `template`.

    Args:
        template: a fresh state of the same algorithm; its tensors are overwritten.
        packed: what `pack_state` returned.
        x: has the devices of buffers that a fresh state lacks, such as those of a pending average.

    Raises:
        ValueError: `packed` is the state of another algorithm, or of other parameters.
    """
    if isinstance(template, Tensor):
        if not isinstance(packed, Tensor) or packed.shape != template.shape:
            raise ValueError(
                f"The algorithm's saved state is of other parameters: expected a tensor of shape "
                f"{tuple(template.shape)}, but got {getattr(packed, 'shape', packed)}."
            )
        return template.copy_(packed)
    if hasattr(template, "_asdict"):
        packed = upgrade_fields(packed, template._fields)
        if not isinstance(packed, dict) or set(packed) != set(template._fields):
            entries = sorted(packed) if isinstance(packed, dict) else packed
            raise ValueError(f"The algorithm's saved state has {entries}, expected {sorted(template._fields)}.")
        return type(template)(
            **{name: unpack_state(getattr(template, name), packed[name], x) for name in template._fields}
        )
    if isinstance(template, list) and template and len(template) == len(packed):
        return [unpack_state(value, saved, x) for value, saved in zip(template, packed, strict=True)]
    if isinstance(packed, list) and x and all(isinstance(saved, Tensor) for saved in packed):
        # Further tensors follow the first buffer.
        devices = chain((buffer.device for buffer in x), repeat(x[0].device))
        return [saved.to(device, copy=True) for saved, device in zip(packed, devices, strict=False)]
    return packed
