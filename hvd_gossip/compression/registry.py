"""The table of compressors by name."""

from __future__ import annotations

from collections.abc import Callable

import torch

from hvd_gossip.compression.base import Compressor
from hvd_gossip.compression.low_rank import LowRank
from hvd_gossip.compression.quantized import Rounding, Sign
from hvd_gossip.compression.sparse import RandomK, TopK
from hvd_gossip.utils import spec_string

__all__ = ["COMPRESSORS", "compressor"]

COMPRESSORS: dict[str, Callable[..., Compressor]] = {
    "none": lambda: Rounding(),
    "bf16": lambda: Rounding(torch.bfloat16),
    "fp16": lambda: Rounding(torch.float16),
    "top_k": TopK,
    "random_k": RandomK,
    "sign": Sign,
    "low_rank": LowRank,
}
"""The functions that build compressors, by name. They take the options of a spec string."""


def compressor(spec: str | Compressor) -> Compressor:
    """Return the compressor that a spec string describes.

    Args:
        spec: a spec string such as `"sign"` or `"top_k:fraction=0.01"`, or a `Compressor`, which is returned unchanged.

    Raises:
        ValueError: the name, an option or a value is unknown.

    Example:
        >>> compressor("top_k:fraction=0.01").nbytes(1000, torch.float32)
        80
    """
    return spec if isinstance(spec, Compressor) else spec_string.build("compressor", spec, COMPRESSORS)
