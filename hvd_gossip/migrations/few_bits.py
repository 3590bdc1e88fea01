"""The earlier formats of squared gradients, in which checkpoints hold the means that were under way.

A block of 64 values was stored as its codes, followed by a word of 16 bits. Format 1 is that of release 0.3. Format 2
(release 0.4) divided the squares by units, which it derived from learned sizes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

__all__ = ["has_delayed_squares", "upgrade_squares"]


def unpack_codes(part: Tensor, bits: int) -> Tensor:
    return torch.cat([part >> shift for shift in range(0, 8, bits)], dim=1) & (2**bits - 1)


def words_of(blocks: Tensor) -> Tensor:
    return blocks[:, -2:-1] | blocks[:, -1:] << 8


def has_delayed_squares(state: Mapping[str, Any] | None) -> bool:
    """Return whether a state of shared second moments, in any format, holds a mean that was under way."""
    return bool(state and (state.get("delayed") or "packed" in state))


def upgrade_squares(state: Mapping[str, Any] | None, pack: Callable[[Tensor], Tensor]) -> Mapping[str, Any] | None:
    """Return the delayed squares in such a state, if any. `pack` turns plain squares into today's format."""
    delayed = read_squares(state) if state else None
    if delayed and delayed["own"].is_floating_point():
        return {**delayed, "own": pack(delayed["own"])}
    return delayed


def read_squares(state: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the delayed squares, which are unpacked if they have an earlier format."""
    if "format" not in state:
        squares = unpack_squares(state["packed"].cpu(), state.get("bits", 2))
        return {"positions": list(state["positions"]), "own": squares}
    delayed = state["delayed"]
    # Release 0.4 stored squares of format 1 unpacked, unless it had taken a step since loading them.
    if state["format"] == 2 and delayed and not delayed["own"].is_floating_point():
        return {**delayed, "own": squares_in_format_2(delayed["own"], state["sizes"], delayed["bits"])}
    return delayed


def unpack_squares(packed: Tensor, bits: int) -> Tensor:
    blocks = packed.view(-1, 8 * bits + 2).int()
    codes = unpack_codes(blocks[:, :-2], bits)
    words = words_of(blocks)
    # With one bit, the lowest four bits of the scale told how many doublings lay between the two levels.
    scales = words << 16 if bits == 2 else words >> 4 << 19
    doublings = codes * (3 if bits == 2 else words & 15)
    return (scales.view(torch.float32) / 2**doublings).view(*packed.shape[:-1], -1)


def squares_in_format_2(packed: Tensor, sizes: Tensor, bits: int) -> Tensor:
    codes, words = blocks_in_format_2(packed, bits)
    shifts = words & 31
    if bits == 1:
        doublings = shifts * (codes == 0)
        is_zero = doublings == 31
    else:
        doublings = (6 + 2 * shifts) * (codes == 1) + (shifts.clamp(min=4) - 1) * (codes == 2)
        is_zero = codes == 0
    values = (words >> 5 << 20).view(torch.float32) * ((127 - doublings) << 23).view(torch.float32)
    return values.masked_fill_(is_zero, 0).view(*packed.shape[:-1], -1) * units_of(sizes)


def blocks_in_format_2(packed: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Return the codes and the words. Lane k had the codes k, k + 8 and so on, and its bytes lay 8 apart."""
    blocks = packed.cpu().view(-1, 8 * bits + 2).int()
    places = torch.arange(8, device="cpu")[:, None]
    lanes = (blocks[:, :-2].unflatten(1, (bits, 8)) << 8 * places[:bits]).sum(1, keepdim=True)
    return (lanes >> places * bits).flatten(1).int() & (2**bits - 1), words_of(blocks)


def units_of(sizes: Tensor) -> Tensor:
    """Return the units of format 2, which made up for a size's distance from the largest one, less a slack."""
    blocks = sizes.cpu().view(-1, 64).int()
    distances = (blocks.amax(1, keepdim=True) - blocks) * (blocks != 0)
    distances = torch.where(blocks == 0, (distances * (blocks & 1)).amax(1, keepdim=True), distances)
    doubling = 128
    least = 3 * doubling
    slack = (9 * doubling - distances).clamp_(least, least + 2 * doubling)
    shifts = (slack - distances).clamp_(-64 * doubling, 0)
    return ((127 * doubling + shifts) << 16).view(torch.float32).view(-1)
