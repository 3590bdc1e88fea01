"""The earlier formats of gossip's few bits, in which checkpoints hold the means that were under way.

A block of 64 values was stored as its codes, followed by a word of 16 bits. Format 1 (release 0.3) rotated differences
first. Format 2 (release 0.4) divided differences and squares by units, which it derived from learned sizes.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor

__all__ = ["upgrade_anchor", "upgrade_squares"]

NEGATED = 0x9E3779B97F4A7C15
"""The values of a block whose sign was changed before the Hadamard transform."""


def upgrade_anchor(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the state of few-bit averages in today's format, except that a delayed average is unpacked."""
    # The residuals belong to the slices of the release that has stored them.
    state = {"has_long_slices": False, "aligned_blocks": 8, **state}
    if state.get("format") == 2 and (old := state["delayed"]):
        # A state of format 1 had no sizes until release 0.4 took a step with it.
        state = {**state, "sizes": state["sizes"] or unknown_sizes(state)}
        unpack = partial(differences_in_format_2, bits=old["bits"])
        unpacked = {name: list(map(unpack, old[name], state["sizes"])) for name in ("own", "mean")}
        return {**state, "delayed": {**unpacked, "bits": None}}
    if "format" in state:
        return state
    leftovers = [[key, unrotated(values)] for key, values in state["leftovers"]]
    delayed: dict[str, Any] | None = None
    if old := state["delayed"]:
        delayed = {name: [unpack_differences(part, old["bits"]) for part in old[name]] for name in ("own", "mean")}
        delayed["bits"] = None
    spans = [[len(vector)] for vector in state["vectors"]]
    return dict(
        state, leftovers=leftovers, delayed=delayed, spans=spans, sizes=unknown_sizes(state), sums=[], limits=[]
    )


def unknown_sizes(state: Mapping[str, Any]) -> list[Tensor]:
    return [vector.new_zeros(len(vector) + -len(vector) % 64, dtype=torch.int16) for vector in state["vectors"]]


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


def upgrade_squares(state: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Return the delayed squares in a state of shared second moments, if any. Those of earlier formats are unpacked."""
    if not state:
        return None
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


def differences_in_format_2(packed: Tensor, sizes: Tensor, bits: int) -> Tensor:
    codes, words = blocks_in_format_2(packed, bits)
    # With more than 3 bits, the code 0 stood for a value that was exactly zero.
    levels = codes - (2 ** (bits - 1) - 1) if bits <= 3 else (codes - 2 ** (bits - 1)) * (codes != 0)
    values = levels.float() * (words << 16).view(torch.float32)
    return values.view(*packed.shape[:-1], -1) * units_of(sizes, is_square=False)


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
    return values.masked_fill_(is_zero, 0).view(*packed.shape[:-1], -1) * units_of(sizes, is_square=True)


def blocks_in_format_2(packed: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Return the codes and the words. Lane k had the codes k, k + 8 and so on, and its bytes lay 8 apart."""
    blocks = packed.cpu().view(-1, 8 * bits + 2).int()
    places = torch.arange(8, device="cpu")[:, None]
    lanes = (blocks[:, :-2].unflatten(1, (bits, 8)) << 8 * places[:bits]).sum(1, keepdim=True)
    return (lanes >> places * bits).flatten(1).int() & (2**bits - 1), words_of(blocks)


def units_of(sizes: Tensor, is_square: bool) -> Tensor:
    """Return the units of format 2, which made up for a size's distance from the largest one, less a slack."""
    blocks = sizes.cpu().view(-1, 64).int()
    distances = (blocks.amax(1, keepdim=True) - blocks) * (blocks != 0)
    if is_square:
        distances = torch.where(blocks == 0, (distances * (blocks & 1)).amax(1, keepdim=True), distances)
    doubling = 128
    least = 3 * doubling if is_square else doubling
    slack = (9 * doubling - distances).clamp_(least, least + 2 * doubling)
    shifts = (slack - distances).clamp_(-64 * doubling, 0)
    return ((127 * doubling + shifts) << 16).view(torch.float32).view(-1)
