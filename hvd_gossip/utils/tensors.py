"""Access to the values of a user's tensor, whatever its memory layout."""

from __future__ import annotations

import numpy as np
from torch import Tensor
from torch.utils.dlpack import from_dlpack, to_dlpack

__all__ = ["as_array", "contiguous_values"]


def as_array(tensor: Tensor) -> np.ndarray:
    """Return an array that shares the memory of a CPU tensor. The tensor must not be resized while it is in use.

    `Tensor.numpy` would make the tensor's storage unresizable for good, so it is called on an alias.
    """
    return from_dlpack(to_dlpack(tensor)).numpy()


def contiguous_values(tensor: Tensor) -> Tensor:
    """Return the tensor's values in contiguous memory; lazy conjugates and negatives are computed."""
    return tensor.detach().resolve_conj().resolve_neg().contiguous()
