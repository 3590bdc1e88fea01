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
    """Return the state of few-bit averages in today's format, except that a delayed average is unpacked."""
    if "format" in state:
        return state
    leftovers = [[key, unrotated(values)] for key, values in state["leftovers"]]
    delayed: dict[str, Any] | None = None
    if old := state["delayed"]:
        delayed = {name: [unpack_differences(part, old["bits"]) for part in old[name]] for name in ("own", "mean")}
        delayed["bits"] = None
    spans = [[len(vector)] for vector in state["vectors"]]
    return {**state, "leftovers": leftovers, "delayed": delayed, "spans": spans, "sizes": [], "sums": [], "limits": []}


def unpack_differences(packed: Tensor, bits: int) -> Tensor:
    blocks = packed.cpu().view(-1, 8 * bits + 2).int()
    # A code was split into parts whose widths divide a byte, and the widest part had its highest bits.
    widths = [width for width in (8, 4, 2, 1) if bits & width]
    codes = blocks.new_zeros(len(blocks), 64)
    for width, part in zip(widths, blocks[:, :-2].split([8 * width for width in widths], dim=1), strict=True):
        codes = codes << width | unpack_codes(part, width)
    scales = (words_of(blocks) << 16).view(torch.float32)
    return unrotated((codes - (2**bits - 1) / 2).float() * scales).view(*packed.shape[:-1], -1)


def unpack_codes(part: Tensor, bits: int) -> Tensor:
    return torch.cat([part >> shift for shift in range(0, 8, bits)], dim=1) & (2**bits - 1)


def words_of(blocks: Tensor) -> Tensor:
    return blocks[:, -2:-1] | blocks[:, -1:] << 8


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
    codes = unpack_codes(blocks[:, :-2], bits)
    words = words_of(blocks)
    # With one bit, the lowest four bits of the scale told how many doublings lay between the two levels.
    scales = words << 16 if bits == 2 else words >> 4 << 19
    doublings = codes * (3 if bits == 2 else words & 15)
    return (scales.view(torch.float32) / 2**doublings).view(*packed.shape[:-1], -1)
