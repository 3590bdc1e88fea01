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
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.algorithms.feedback.controller import Controller
from hvd_gossip.algorithms.feedback.local_update import Block, Trained, effective_gradients, positioned_parameters
from hvd_gossip.algorithms.feedback.squares import Squares, real, squares_for
from hvd_gossip.mixing.base import Mixer
from hvd_gossip.mixing.kernels.packed_blocks import block_bytes
from hvd_gossip.mixing.kernels.packed_squares import BITS, Difference
from hvd_gossip.mixing.packed_means import PackedSquares
from hvd_gossip.mixing.work import Work

__all__ = ["SecondMoments"]

MARGINS = {torch.float64: 2.0**-48, torch.float32: 2.0**-20, torch.bfloat16: 2.0**-6}
"""A replica keeps this part of its own square, so that rounding errors make no second moment negative."""
KEPT_PART = 0.25
"""Until a delayed mean arrives, a replica keeps this part of what it contributes to that mean. This bounds its steps if
the mean is lost because a rank dies."""


class Addition(NamedTuple):
    """A difference of squares that has yet to be added to the second moment of a parameter."""

    optimizer: torch.optim.Optimizer
    group: Mapping[str, Any]
    parameter: Tensor
    difference: Tensor | Difference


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
        self._work: Work | None = None
        self._squares: Squares | None = None
        self._layout: object = None
        self._added: list[Addition] = []
        self._later: dict[int, list[Addition]] = {}

    def _squares_for(self, blocks: Sequence[Block], parameters: Sequence[Sequence[Tensor]]) -> Squares:
        rows = [block.rows for block in blocks]
        layout = [rows, *((p.shape, p.dtype, p.device) for p in parameters[0])]
        if self._squares is None or self._layout != layout:
            self._squares = squares_for(rows, parameters)
            self._layout = layout
        return self._squares

    def share(
        self,
        blocks: Sequence[Block],
        trained: Sequence[Sequence[Trained]],
        mixer: Mixer,
        controller: Controller | None,
        skips: bool,
    ) -> None:
        """Before the optimizers' steps, average the squared gradients and put the mean in place of the own squares.

        Args:
            blocks: the optimizers.
            trained: the parameters of each optimizer, which are the same on all replicas.
            mixer: takes the mean.
            controller: may leave the mean to `start_delayed`, and to `take_delayed` in the next step.
            skips: whether this replica takes no step, because its gradients have overflowed.
        """
        squares = self._squares_for(blocks, [[t.parameter for t in members] for members in trained])
        values = [values_to_square(b.optimizer, members, skips) for b, members in zip(blocks, trained, strict=True)]
        squares.bits = controller.plan.square_bits if controller else BITS
        packed = PackedSquares([squares.pack(values)], squares.bits, controller.nodes if controller else ())
        delays = bool(controller and controller.plan.delays_squares)
        delays = delays and optimizer_kinds.may_delay_second_moments(blocks[0].optimizer)
        margin = max(MARGINS[t.parameter.dtype.to_real()] for t in trained[0])
        if delays:
            self.delayed = [t.position for t in trained[0]], packed
            differences = squares.differences(None, max(KEPT_PART / self.size, margin))
        else:
            (mean,) = mixer.start_packed(packed).wait()
            differences = squares.differences(mean.expand_as(packed.vectors[0]).contiguous(), margin)

        self._added = []
        for index, ((optimizer, _), members, terms) in enumerate(zip(blocks, trained, differences, strict=True)):
            later = self._later[index] = []
            for member, term in zip(members, terms, strict=True):
                if skips or member.parameter.grad is None:
                    continue
                group = optimizer.param_groups[member.group_index]
                # An optimizer creates its state only in its first step.
                is_now = not delays and optimizer_kinds.second_moment_decay(optimizer, group, member.parameter) > 0
                (self._added if is_now else later).append(Addition(optimizer, group, member.parameter, term))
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
        for optimizer, group, parameter, _ in self._added:
            for moment, _, _ in optimizer_kinds.second_moments(optimizer, group, parameter, True):
                real(moment).abs_()
        self._added = []
        self._later = {}

    def start_delayed(self, mixer: Mixer) -> None:
        """Start the mean that this step leaves to the next one, if there is one."""
        if self.delayed is not None:
            self._work = mixer.start_packed(self.delayed[1], in_background=True)

    def take_delayed(self, blocks: Sequence[Block], mixer: Mixer, nodes: tuple[int, ...]) -> None:
        """Add the mean square that the last step has left to this one."""
        if self.delayed is None:
            return
        positions, packed = self.delayed
        members = [[positioned_parameters(optimizer)[index] for index in positions] for optimizer, _ in blocks]
        squares = self._squares_for(blocks, [[t.parameter for t in trained] for trained in members])
        # A checkpoint may have been loaded on another device, or saved for another shard.
        packed.vectors[0] = packed.vectors[0].to(members[0][0].parameter.device)
        packed.nodes = nodes
        squares.bits = packed.bits
        if packed.vectors[0].numel() == squares.blocks * block_bytes(packed.bits):
            (mean,) = (self._work or mixer.start_packed(packed)).wait()
            additions = []
            for (optimizer, _), trained, terms in zip(
                blocks, members, squares.unpack(mean.expand_as(packed.vectors[0]).contiguous()), strict=True
            ):
                for member, term in zip(trained, terms, strict=True):
                    group = optimizer.param_groups[member.group_index]
                    additions.append(Addition(optimizer, group, member.parameter, term))
            add_differences(additions)
        self.delayed = None
        self._work = None

    def state_dict(self) -> dict[str, Any] | None:
        """Return this process's part of a delayed mean, which a resumed job takes again."""
        if self.delayed is None:
            return None
        positions, packed = self.delayed
        return {"positions": list(positions), "packed": packed.vectors[0].clone(), "bits": packed.bits}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Continue where `state_dict` was taken."""
        if self._work:
            self._work.discard()
        self._work = None
        self.delayed = None
        if state:
            self.delayed = list(state["positions"]), PackedSquares([state["packed"].clone()], state.get("bits", BITS))


def values_to_square(optimizer: torch.optim.Optimizer, trained: Sequence[Trained], skips: bool) -> list[Tensor | None]:
    """Return the values that an optimizer will square, or None where it has no gradient."""
    values: list[Tensor | None] = []
    for member, gradient in zip(trained, effective_gradients(optimizer, trained), strict=True):
        if gradient is None or skips:
            values.append(None)
            continue
        group = optimizer.param_groups[member.group_index]
        dense = gradient.to_dense() if gradient.is_sparse else gradient
        values.append(real(optimizer_kinds.squared_value(optimizer, group, member.parameter, dense)))
    return values


def add_differences(additions: Sequence[Addition], is_before_update: bool = False) -> None:
    """Add differences of squares to second moments; on a GPU, this takes one operation for each weight."""
    by_weight: dict[float, tuple[list[Tensor], list[Tensor]]] = {}
    for optimizer, group, parameter, difference in additions:
        for moment, weight, dim in optimizer_kinds.second_moments(optimizer, group, parameter, is_before_update):
            if isinstance(difference, Difference) and dim is None and difference.can_add_to(moment):
                difference.add_to(moment, weight)
                continue
            term = difference.compute() if isinstance(difference, Difference) else difference
            if dim is not None:
                term = term.mean(dim=dim, keepdim=True)
            moments, terms = by_weight.setdefault(weight, ([], []))
            moments.append(real(moment))
            terms.append(term.to(moment.device))
    for weight, (moments, terms) in by_weight.items():
        torch._foreach_add_(moments, terms, alpha=weight)
