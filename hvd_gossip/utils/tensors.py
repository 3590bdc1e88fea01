"""Access to the values of a user's tensor, whatever its memory layout."""

from __future__ import annotations

from torch import Tensor

__all__ = ["contiguous_values"]


def contiguous_values(tensor: Tensor) -> Tensor:
    """Return the tensor's values in contiguous memory; lazy conjugates and negatives are computed."""
    return tensor.detach().resolve_conj().resolve_neg().contiguous()
