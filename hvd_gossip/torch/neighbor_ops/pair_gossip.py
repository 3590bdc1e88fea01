"""The weighted average of a tensor between two ranks, under BlueFog's name."""

from __future__ import annotations

from typing import Any

import numpy as np
from torch import Tensor

from hvd_gossip.comm.runtime import collective_checks
from hvd_gossip.comm.transport.operation_signature import compare_pair
from hvd_gossip.graphs import Row
from hvd_gossip.torch.neighbor_ops.context import Handle, operations
from hvd_gossip.torch.neighbor_ops.operands import (
    apply_to_vector,
    check_averageable,
    describe,
    describe_name,
    parse_rank,
    parse_weight,
)

__all__ = ["pair_gossip", "pair_gossip_", "pair_gossip_nonblocking"]


def pair_gossip(
    tensor: Tensor,
    target_rank: int,
    self_weight: float = 0.5,
    pair_weight: float = 0.5,
    name: str | None = None,
) -> Tensor:
    """Return the weighted average with one other rank, which calls this too; no other rank has to.

    `y_i = w x_i + v x_j`

    Args:
        tensor: any shape, floating-point or complex, the same on both ranks.
        target_rank: the other rank.
        self_weight: w.
        pair_weight: v.
        name: the same on both ranks.

    Raises:
        ValueError: not another rank; on both ranks, no tensor of numbers, or another dtype or shape there.
    """
    return _gossip(tensor, target_rank, self_weight, pair_weight, False, False, name)


def pair_gossip_(tensor: Tensor, target_rank: int, self_weight: float = 0.5, pair_weight: float = 0.5) -> Tensor:
    """Replace a tensor by `pair_gossip` of it, and return it."""
    return _gossip(tensor, target_rank, self_weight, pair_weight, True, False)


def pair_gossip_nonblocking(
    tensor: Tensor, target_rank: int, self_weight: float = 0.5, pair_weight: float = 0.5
) -> Handle:
    """Start `pair_gossip` in the background, and return a handle for `poll` and `synchronize`."""
    return _gossip(tensor, target_rank, self_weight, pair_weight, False, True)


def _gossip(
    tensor: Tensor,
    target_rank: int,
    self_weight: float,
    pair_weight: float,
    in_place: bool,
    nonblocking: bool,
    name: str | None = None,
) -> Any:
    context = operations()
    world, peer = context.world, parse_rank("target_rank", target_rank)
    if peer == world.rank or not 0 <= peer < world.size:
        raise ValueError(f"got target_rank = {peer} on rank {world.rank} of {world.size}: expected another")

    def build_row() -> Row:
        check_averageable(tensor, in_place)
        own, other = parse_weight("self_weight", self_weight), parse_weight("pair_weight", pair_weight)
        return Row(own, np.array([peer]), np.array([other]), np.array([peer]))

    row, error, _ = collective_checks.run(build_row)
    text = f"pair_gossip of {describe(tensor)}{describe_name(name)}" if error is None else ""
    # The values at the time of the call are averaged.
    result = tensor if in_place or error else tensor.detach().clone()

    def gossip() -> Tensor:
        with context.waiting_for_peer(peer, "in pair_gossip"):
            # Pairs meet on a communicator of their own, in the order of their calls.
            compare_pair(context.pair_comm, peer, text, error)
            return apply_to_vector(result, True, lambda vector: context.pair.average(row, vector, tag=1))

    return context.run(gossip, nonblocking)
