"""The first format of gossip's few bits, in which release 0.3 stored the means that were under way.

A block of 64 values was stored as its codes, followed by a scale of 16 bits. Differences were rotated before that.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

__all__ = ["upgrade_anchor", "upgrade_squares"]

NEGATED = 0x9E3779B97F4A7C15
"""The values of a block whose sign was changed before the Hadamard transform."""


def upgrade_anchor(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the state of few-bit averages in today's format.

    A delayed average is dropped. The next one sends its differences from the anchor again.
    """
    if "format" in state:
        return state
    # The leftovers of a delayed average belong to it.
    leftovers = [] if state["delayed"] else [[key, unrotated(values)] for key, values in state["leftovers"]]
    return {**state, "leftovers": leftovers, "delayed": None, "sizes": [], "sums": [], "limits": []}


def unrotated(values: Tensor) -> Tensor:
    hadamard = torch.ones(1, 1, dtype=torch.float32, device="cpu")
    for _ in range(6):
        hadamard = torch.kron(hadamard.new_tensor([[1, 1], [1, -1]]), hadamard)
    signs = hadamard.new_tensor([1 - 2 * (NEGATED >> index & 1) for index in range(64)])
    return (values.cpu().view(-1, 64) @ hadamard * signs / 64).view(-1)


def upgrade_squares(state: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return the state of shared second moments in today's format, except that delayed squares are unpacked."""
    if state and "format" in state:
        return state
    delayed = None
    if state:
        squares = unpack_squares(state["packed"].cpu(), state.get("bits", 2))
        delayed = {"positions": list(state["positions"]), "own": squares, "bits": 2}
    return {"layout": [], "sizes": None, "delayed": delayed}


def unpack_squares(packed: Tensor, bits: int) -> Tensor:
    blocks = packed.view(-1, 8 * bits + 2).int()
    codes = torch.cat([blocks[:, :-2] >> shift for shift in range(0, 8, bits)], dim=1) & (2**bits - 1)
    words = blocks[:, -2:-1] | blocks[:, -1:] << 8
    # With one bit, the lowest four bits of the scale told how many doublings lay between the two levels.
    scales = words << 16 if bits == 2 else words >> 4 << 19
    doublings = codes * (3 if bits == 2 else words & 15)
    return (scales.view(torch.float32) / 2**doublings).view(*packed.shape[:-1], -1)
