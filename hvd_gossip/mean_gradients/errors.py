"""The rounding errors that a rank keeps for one bucket, in one vector for each piece and rounding.

A loaded state may have been cut into other pieces, so errors are found by their positions in the bucket.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from hvd_gossip.compression.four_bits import BLOCK

__all__ = ["VALUES", "carry_over", "find_errors", "key_of", "sum_at"]

VALUES = "values"
"""The name of the rounding of a rank's own gradients."""
SEPARATOR = " from "


def sum_at(depth: int) -> str:
    """Return the name of the rounding of a stage's sums."""
    return f"sum {depth}"


def key_of(rounding: str, first_block: int) -> str:
    """Return the key under which the errors of a piece are stored."""
    return f"{rounding}{SEPARATOR}{first_block}"


def split_key(key: str) -> tuple[str, int]:
    rounding, first_block = key.split(SEPARATOR)
    return rounding, int(first_block)


def find_errors(errors: Mapping[str, Tensor], key: str, sizes: Tensor) -> Tensor:
    """Return the errors of the piece with this key and these sizes, with zeros where there are none."""
    if has_piece(errors, key, sizes.numel()):
        return errors[key] if errors[key].device == sizes.device else errors[key].to(sizes.device)
    found = torch.zeros_like(sizes, dtype=torch.bfloat16)
    for part, stored in overlaps(found, key, errors):
        part.copy_(stored)
    return found


def carry_over(old: Mapping[str, Tensor], new: Mapping[str, Tensor], weights: Mapping[str, float]) -> None:
    """Add the old errors of sums that another rank now owns to the new errors of this rank's gradients.

    Args:
        old: the errors before a mean.
        new: those after it.
        weights: for the rounding of each sum, the weight of this rank's gradients in that sum.
    """
    for key, errors in old.items():
        rounding, first_block = split_key(key)
        if rounding not in weights or has_piece(new, key, len(errors)):
            continue
        unused = errors / weights[rounding]
        for part, _ in overlaps(unused, key, new):
            part.zero_()
        for part, own in overlaps(unused, key_of(VALUES, first_block), new):
            own.add_(part.to(own.device))


def has_piece(errors: Mapping[str, Tensor], key: str, length: int) -> bool:
    return key in errors and errors[key].numel() == length


def overlaps(vector: Tensor, key: str, errors: Mapping[str, Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield views of the vector with this key and of other errors, where their rounding and positions are the same."""
    rounding, first_block = split_key(key)
    for other_key, other in errors.items():
        other_rounding, other_block = split_key(other_key)
        shift = (other_block - first_block) * BLOCK
        begin = max(0, shift)
        end = min(len(vector), shift + len(other))
        if other_rounding == rounding and begin < end:
            yield vector[begin:end], other[begin - shift : end - shift]
