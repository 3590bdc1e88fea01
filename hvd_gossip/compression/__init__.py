"""Vector compressors and error feedback, for algorithms that send compressed differences.

A compressor C encodes a vector x as bytes and decodes them as C(x), a vector of the same length and dtype. The payload
size depends only on the length and dtype, so all ranks send the same number of bytes.

Error feedback and CHOCO-SGD require a contraction: `||x - C(x)||^2 <= (1 - delta) ||x||^2`. All compressors here are
contractions, except for `RandomK` with `unbiased=True`.

Example:
    >>> import torch
    >>> top_k = compressor("top_k:fraction=0.5")
    >>> payload = top_k.encode(torch.tensor([3.0, -1.0, -4.0, 2.0]), seed=0)
    >>> top_k.decode(payload, torch.empty(4), seed=0).tolist()
    [3.0, 0.0, -4.0, 0.0]

Source: Koloskova, Stich and Jaggi, Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
Communication (2019), arXiv:1902.00340 (CHOCO-SGD).
"""

from __future__ import annotations

from hvd_gossip.compression.base import Compressor
from hvd_gossip.compression.error_feedback import ErrorFeedback
from hvd_gossip.compression.low_rank import LowRank
from hvd_gossip.compression.quantized import Rounding, Sign
from hvd_gossip.compression.registry import COMPRESSORS, compressor
from hvd_gossip.compression.sparse import RandomK, TopK

__all__ = ["COMPRESSORS", "Compressor", "ErrorFeedback", "LowRank", "RandomK", "Rounding", "Sign", "TopK", "compressor"]
