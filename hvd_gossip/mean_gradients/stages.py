"""What the means of ranks and of the simulator share besides the 4-bit format.

Both add up in the stages of `hvd_gossip.mixing.packed_means`: the ranks of a node, then up to 32 nodes, or else the
rows and the columns of a grid.
"""

from __future__ import annotations

import torch
from torch import Tensor

from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.mixing.packed_means import Stage

__all__ = ["FIRST_DTYPE", "factor_of", "sum_of_rows"]

FIRST_DTYPE = torch.bfloat16
"""The format between nodes until a finite mean has shown the sizes of the values."""


def factor_of(stage: Stage) -> float:
    """Return the factor of the sums of a stage. The product over all stages is 1/n, and values keep their magnitude."""
    return len(stage.groups) / sum(map(len, stage.groups))


def sum_of_rows(rows: Tensor | list[Tensor], factor: float) -> Tensor:
    """Return the sum of some rows times a factor, added in their order and in float32 or better."""
    first, *others = rows
    total = first.to(accumulation_dtype(first.dtype), copy=True)
    for row in others:
        total += row
    return total.mul_(factor)
