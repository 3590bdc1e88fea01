"""Second moments that all replicas share.

An optimizer such as Adam divides by the root of a running mean of its squared gradients. Where only some replicas get a
gradient, as for the rows of an embedding, these denominators differ by orders of magnitude, and the mean of the updates
is no longer the update of the mean. So each replica's own square is replaced by the mean square of all replicas. The
update is then linear in the gradient, as that of SGD is, and averages keep both the mean model and the mean momentum.

The optimizer's own step stays as it is. It adds `weight * own` to its second moment, and this module adds
`weight * (mean - own)`, before that step if possible.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.algorithms.feedback.local_update import Block, Trained, effective_gradients, positioned_parameters
from hvd_gossip.algorithms.feedback.statistics import real_length
from hvd_gossip.mixing.base import Average, Mixer, mix_early
from hvd_gossip.mixing.kernels.packed_squares import BLOCK, BLOCK_BYTES, MIN_SQUARE, pack_squares, subtract_from_squares
from hvd_gossip.mixing.square_means import PackedSquares

__all__ = ["SecondMoments"]

MARGINS = {torch.float64: 2.0**-48, torch.float32: 2.0**-20, torch.bfloat16: 2.0**-6}
"""A replica keeps this part of its own square, so that rounding errors make no second moment negative."""
KEPT_PART = 0.25
"""Until a delayed mean arrives, a replica keeps this part of what it contributes to that mean. This bounds its steps if
the mean is lost because a rank dies."""


class Squares:
    """One value for each coordinate of the trained parameters, in a matrix with one row for each local replica.

    Args:
        blocks: the optimizers.
        parameters: the trained parameters of each optimizer.

    Attributes:
        values: the matrix. Each parameter begins a new block of the packed format.
        views: for each optimizer, the values of each parameter in its shape.
    """

    def __init__(self, blocks: Sequence[Block], parameters: Sequence[Sequence[Tensor]]) -> None:
        self.key = describe(blocks, parameters)
        first = parameters[0]
        lengths = [real_length(parameter) // blocks[0].rows for parameter in first]
        starts = [0, *accumulate(-(-length // BLOCK) * BLOCK for length in lengths)]
        is_double = any(parameter.dtype.to_real() == torch.float64 for parameter in first)
        dtype = torch.float64 if is_double else torch.float32
        with torch.inference_mode(False):
            self.values = first[0].new_zeros(sum(block.rows for block in blocks), starts[-1], dtype=dtype)
        self.views: list[list[Tensor]] = []
        for rows, tensors in zip(self.values.split([block.rows for block in blocks]), parameters, strict=True):
            places = zip(tensors, starts, lengths, strict=False)
            self.views.append([rows[:, start : start + length].view(real(p).shape) for p, start, length in places])
        spans = zip(starts, lengths, starts[1:], strict=False)
        self._gaps = [self.values[:, start + length : end] for start, length, end in spans]

    def clear_gaps(self) -> None:
        """Set the values between the parameters to zero."""
        torch._foreach_zero_(self._gaps)


class Addition(NamedTuple):
    """A difference of squares that has yet to be added to the second moment of a parameter."""

    optimizer: torch.optim.Optimizer
    group: Mapping[str, Any]
    parameter: Tensor
    difference: Tensor


class SecondMoments:
    """Replaces the squared gradient of each replica by the mean over all replicas.

    Args:
        size: the number of replicas.

    Attributes:
        delayed: the positions of the parameters and the packed squares, while their mean is left to the next step.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self.delayed: tuple[list[int], PackedSquares] | None = None
        self._squares: Squares | None = None
        self._added: list[Addition] = []
        self._later: dict[int, list[Addition]] = {}

    def _squares_for(self, blocks: Sequence[Block], parameters: Sequence[Sequence[Tensor]]) -> Squares:
        if self._squares is None or self._squares.key != describe(blocks, parameters):
            self._squares = Squares(blocks, parameters)
        return self._squares

    def share(
        self, blocks: Sequence[Block], trained: Sequence[Sequence[Trained]], mixer: Mixer, delays: bool, skips: bool
    ) -> None:
        """Before the optimizers' steps, average the squared gradients and put the mean in place of the own squares.

        Args:
            blocks: the optimizers.
            trained: the parameters of each optimizer, which are the same on all replicas.
            mixer: takes the mean.
            delays: whether the mean is left to `take_delayed` in the next step.
            skips: whether this replica takes no step, because its gradients have overflowed.
        """
        squares = self._squares_for(blocks, [[t.parameter for t in members] for members in trained])
        squares.clear_gaps()
        for (optimizer, _), members, views in zip(blocks, trained, squares.views, strict=True):
            gather_gradients(optimizer, members, views, skips)
        packed = PackedSquares([pack_squares(squares.values).squeeze(0)])
        margin = max(MARGINS[t.parameter.dtype.to_real()] for t in trained[0])
        if delays:
            self.delayed = [t.position for t in trained[0]], packed
            mix_early(mixer, Average(packed, is_global=True))
            squares.values.square_().mul_(max(KEPT_PART / self.size, margin) - 1).add_(MIN_SQUARE)
        else:
            mixer.allreduce_mean(packed)
            subtract_from_squares(squares.values, packed[0], margin)

        self._added = []
        for index, ((optimizer, _), members, views) in enumerate(zip(blocks, trained, squares.views, strict=True)):
            later = self._later[index] = []
            for member, view in zip(members, views, strict=True):
                if skips or member.parameter.grad is None:
                    continue
                group = optimizer.param_groups[member.group_index]
                # An optimizer creates its state only in its first step.
                is_now = not delays and optimizer_kinds.second_moment_decay(optimizer, group, member.parameter) > 0
                (self._added if is_now else later).append(Addition(optimizer, group, member.parameter, view))
        add_differences(self._added, is_before_update=True)

    def after_update(self, block: int) -> None:
        """Replace the squares that could not be replaced before the step of an optimizer."""
        self._added = []
        additions = self._later.pop(block, [])
        add_differences(additions)
        for optimizer, group, parameter, _ in additions:
            if group.get("amsgrad") and (state := optimizer.state.get(parameter)):
                # This was the first step, whose maximum is the own square.
                state["max_exp_avg_sq"].copy_(state["exp_avg_sq"])

    def after_error(self) -> None:
        """Leave valid second moments after an optimizer has raised an error before it added its own squares."""
        for optimizer, group, parameter, difference in self._added:
            for moment, _, _ in optimizer_kinds.second_moments(optimizer, group, parameter, difference, True):
                real(moment).abs_()
        self._added = []
        self._later = {}

    def take_delayed(self, blocks: Sequence[Block], mixer: Mixer) -> None:
        """Add the mean square that the last step has left to this one."""
        if self.delayed is None:
            return
        positions, packed = self.delayed
        members = [[positioned_parameters(optimizer)[index] for index in positions] for optimizer, _ in blocks]
        squares = self._squares_for(blocks, [[t.parameter for t in trained] for trained in members])
        device = squares.values.device
        # A checkpoint may have been loaded on another device, or saved for another shard.
        packed[0] = packed[0].to(device)
        if packed[0].numel() * BLOCK == squares.values.numel() * BLOCK_BYTES:
            mixer.allreduce_mean(packed)
            subtract_from_squares(squares.values.zero_(), packed[0])
            additions = []
            for (optimizer, _), trained, views in zip(blocks, members, squares.views, strict=True):
                for member, view in zip(trained, views, strict=True):
                    group = optimizer.param_groups[member.group_index]
                    additions.append(Addition(optimizer, group, member.parameter, view))
            add_differences(additions)
        self.delayed = None

    def state_dict(self) -> dict[str, Any] | None:
        """Return this process's part of a delayed mean, which a resumed job takes again."""
        if self.delayed is None:
            return None
        positions, (packed,) = self.delayed
        return {"positions": list(positions), "packed": packed.clone()}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Continue where `state_dict` was taken."""
        self.delayed = (list(state["positions"]), PackedSquares([state["packed"].clone()])) if state else None


def describe(blocks: Sequence[Block], parameters: Sequence[Sequence[Tensor]]) -> list[object]:
    return [[block.rows for block in blocks], *((p.shape, p.dtype, p.device) for p in parameters[0])]


def real(tensor: Tensor) -> Tensor:
    """Return a complex tensor as pairs of real numbers, which is how optimizers treat it."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def gather_gradients(
    optimizer: torch.optim.Optimizer, trained: Sequence[Trained], views: Sequence[Tensor], skips: bool
) -> None:
    """Write the values that an optimizer will square into the views, or zeros where it has no gradient."""
    targets = []
    sources = []
    for member, gradient, view in zip(trained, effective_gradients(optimizer, trained), views, strict=True):
        if gradient is None or skips:
            view.zero_()
            continue
        group = optimizer.param_groups[member.group_index]
        dense = gradient.to_dense() if gradient.is_sparse else gradient
        targets.append(view)
        sources.append(real(optimizer_kinds.squared_value(optimizer, group, member.parameter, dense)))
    if targets:
        torch._foreach_copy_(targets, sources)


def add_differences(additions: Sequence[Addition], is_before_update: bool = False) -> None:
    """Add differences of squares to second moments, in one operation for each weight."""
    by_weight: dict[float, tuple[list[Tensor], list[Tensor]]] = {}
    for optimizer, group, parameter, difference in additions:
        terms = optimizer_kinds.second_moments(optimizer, group, parameter, difference, is_before_update)
        for moment, term, weight in terms:
            moments, differences = by_weight.setdefault(weight, ([], []))
            moments.append(real(moment))
            differences.append(term.to(moment.device))
    for weight, (moments, differences) in by_weight.items():
        torch._foreach_add_(moments, differences, alpha=weight)
