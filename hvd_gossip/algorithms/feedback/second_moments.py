"""Second moments that all replicas share.

An optimizer such as Adam divides by the root of a running mean of its squared gradients. Where only some replicas get a
gradient, as for the rows of an embedding, these denominators differ by orders of magnitude, and the mean of the updates
is no longer the update of the mean. So each replica's own square is replaced by the mean square of all replicas. The
update is then linear in the gradient, as that of SGD is, and averages keep both the mean model and the mean momentum.

The optimizer's own step stays as it is. It adds `weight * own` to its second moment, and this module adds
`weight * (mean - own)`, before that step if possible. The squares travel in the format of
`hvd_gossip.compression.few_bits`, in which each parameter begins a new block.

For Adam variants with `beta1 >= 0.8` and without `amsgrad`, the mean may be delayed, and a square counts as at least
that of the momentum times the gain. Otherwise the gain would lengthen the steps of values with little gradient noise.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.algorithms.feedback.local_update import Block, Trained, effective_gradients, positioned_parameters
from hvd_gossip.algorithms.feedback.statistics import real_length
from hvd_gossip.compression import few_bits
from hvd_gossip.compression.few_bits import SQUARE_BYTES, Floor, Gradients, PackedSquares, Replacement
from hvd_gossip.migrations.few_bits import upgrade_squares
from hvd_gossip.mixing.base import Mixer
from hvd_gossip.mixing.kernels.segments import count_blocks, split_blocks
from hvd_gossip.mixing.work import Work

__all__ = ["Floors", "SecondMoments", "real"]

KEPT_PART = 0.25
"""The mean square is at least 1/n of the own square, so a second moment is never less than that, however the mean is
rounded. While the mean is delayed, it is never less than this part of that. This bounds the steps if it is lost."""
MIN_KEPT_IN_16_BITS = 2.0**-6
"""Of the own square, so that rounding errors make no second moment negative."""
MAX_FLOOR = 16
"""With a larger factor, the noise in a replica's own momentum would reach the size of its gradient."""

Values = Sequence[Sequence[Tensor | None]]
"""For each optimizer and each of its parameters, the real values that it will square, with a row for each replica."""


class Delayed(NamedTuple):
    """A mean that is left to the next step.

    Attributes:
        positions: of the parameters.
        own: this process's packed squares.
        work: takes the mean, or None if the next step has to.
    """

    positions: list[int]
    own: Tensor
    work: Work | None = None


class Share(NamedTuple):
    """The squares of one parameter in one optimizer; the last two fields are those of `Replacement`."""

    block: Block
    member: Trained
    mean: Tensor | None
    values: Tensor | None

    @property
    def group(self) -> Mapping[str, Any]:
        """The parameter's group."""
        return self.block.optimizer.param_groups[self.member.group_index]


class Floors:
    """The least squares that the replicas send.

    The gain makes up for noise, but is one number for a tensor. Where the gradient has little noise, it would make the
    steps longer than the learning rate, which those of Adam with allreduce are not. So a square counts as at least that
    of the momentum times the gain.

    Attributes:
        limit: undoes the bias of a second moment. A larger squared momentum is due to an average, not to gradients.
    """

    def __init__(self, block: Block, gains: Sequence[float], steps: int, averaged: float) -> None:
        self._gains = gains
        # The momentum is free of noise only as far as it has been averaged.
        self._max_factor = min(averaged, MAX_FLOOR)
        betas = [group["betas"] for group in block.optimizer.param_groups]
        steps = max(1, steps)
        # Without Adam's bias correction, the floor would miss the first steps, whose gradients have the least noise.
        self._bias = (1 - min(float(first) for first, _ in betas) ** steps) ** 2
        self.limit = self._bias / (1 - max(float(second) for _, second in betas) ** steps)

    @classmethod
    def build(
        cls, block: Block, trained: Sequence[Trained], gains: Sequence[float], steps: int, averaged: float
    ) -> Floors | None:
        """Return the floors after some steps, or None if the optimizer has none.

        Args:
            block: the optimizer.
            trained: its parameters.
            gains: by position.
            steps: the number of steps so far.
            averaged: the number of replicas whose momenta an average mixes, per step.
        """
        # In bfloat16, the momentum also collects what is rounded away from the weights, in proportion to the root of
        # the second moment. A floor would let both grow without limit.
        is_narrow = any(member.parameter.dtype is torch.bfloat16 for member in trained)
        has_momentum = optimizer_kinds.may_delay_second_moments(block.optimizer)
        return cls(block, gains, steps, averaged) if has_momentum and not is_narrow else None

    def of(self, block: Block, member: Trained, gradients: Tensor) -> Floor | None:
        """Return the floor for a parameter's matrix of gradients, or None if it needs none."""
        gain = self._gains[member.position]
        state = block.optimizer.state.get(member.parameter)
        if gain == 1 or not state:
            return None
        momentum = as_matrix_like(state["exp_avg"], gradients)
        moment = as_matrix_like(state["exp_avg_sq"], gradients)
        return Floor(momentum, moment, min(gain**2, self._max_factor) / self._bias)


class SecondMoments:
    """Replaces the squared gradient of each replica by the mean over all replicas.

    Args:
        size: the number of replicas.

    Attributes:
        delayed: the mean that the last step has left to the next one, or None.
        has_floors: whether the squares of this step were raised to their `Floors`.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self.delayed: Delayed | None = None
        self.has_floors = False
        self._replaced: list[Share] = []
        self._later: dict[int, list[Share]] = {}

    def share(
        self,
        blocks: Sequence[Block],
        trained: Sequence[Sequence[Trained]],
        mixer: Mixer,
        floors: Floors | None,
        nodes: tuple[int, ...],
        delays: bool,
        skips: bool,
    ) -> None:
        """Before the optimizers' steps, average the squared gradients and put the mean in place of the own squares.

        Args:
            blocks: the optimizers.
            trained: the parameters of each optimizer, which are the same on all replicas.
            mixer: takes the mean.
            floors: the least squares to send, or None.
            nodes: the node of each replica, or nothing if each replica counts as a node.
            delays: whether to leave the mean to `start_delayed` and `take_delayed`, if the optimizer allows it.
            skips: whether this replica takes no step, because its gradients have overflowed.
        """
        values = [values_to_square(block, members, skips) for block, members in zip(blocks, trained, strict=True)]
        mean: Tensor | None = None
        self.has_floors = floors is not None
        own = self._pack(blocks, trained, values, floors, nodes)
        if delays and optimizer_kinds.may_delay_second_moments(blocks[0].optimizer):
            self.delayed = Delayed([t.position for t in trained[0]], own.vectors[0])
        else:
            (mean,) = mixer.start_packed(own).wait()

        self._replaced = []
        self._later = {index: [] for index in range(len(blocks))}
        for index, share in self._shares(blocks, trained, mean, values):
            if share.values is None:
                continue
            # An optimizer creates its state only in its first step.
            decay = optimizer_kinds.second_moment_decay(share.block.optimizer, share.group, share.member.parameter)
            if mean is not None and decay > 0:
                self._replaced.append(share)
            else:
                self._later[index].append(share)
        self._replace(self._replaced, is_before_update=True)

    def _pack(
        self,
        blocks: Sequence[Block],
        trained: Sequence[Sequence[Trained]],
        values: Values,
        floors: Floors | None,
        nodes: tuple[int, ...],
    ) -> PackedSquares:
        """Return the packed squares, with one row for each replica if there are several."""
        rows = [block.rows for block in blocks]
        lengths = local_lengths(blocks[0], trained[0])
        shape = sum(rows), SQUARE_BYTES * sum(map(count_blocks, lengths))
        packed = torch.empty(shape, dtype=torch.uint8, device=trained[0][0].parameter.device)
        if any(tensor is None for tensors in values for tensor in tensors):
            packed.zero_()
        sources = []
        limit = floors.limit if floors else 1.0
        for block, members, matrix, tensors in zip(blocks, trained, packed.split(rows), values, strict=True):
            for member, part, tensor in zip(members, split_blocks(matrix, lengths), tensors, strict=True):
                if tensor is None:
                    continue
                gradients = tensor.to(packed.device)
                floor = floors.of(block, member, gradients) if floors else None
                sources.append(Gradients(gradients, part, floor))
                if floor and block.rows == 1 and not member.parameter.is_contiguous():
                    # Its moments have been copied, and all such copies together would be two more of the model.
                    few_bits.pack_squares([sources.pop()], limit)
        squares = PackedSquares(packed.squeeze(0), nodes)
        squares.pack_from(sources, partial(few_bits.pack_squares, limit=limit))
        return squares

    def _shares(
        self, blocks: Sequence[Block], trained: Sequence[Sequence[Trained]], mean: Tensor | None, values: Values
    ) -> Iterator[tuple[int, Share]]:
        """Yield the share of each parameter, with the index of its optimizer."""
        means = [None] * len(trained[0]) if mean is None else split_blocks(mean, local_lengths(blocks[0], trained[0]))
        for index, block in enumerate(blocks):
            for fields in zip(trained[index], means, values[index], strict=True):
                yield index, Share(block, *fields)

    def _replace(self, shares: Sequence[Share], is_before_update: bool = False) -> None:
        if not shares:
            return
        replacements = []
        floor = (KEPT_PART if shares[0].mean is None else 1) / self.size
        for share in shares:
            optimizer, rows = share.block
            parameter = share.member.parameter
            if parameter.dtype is torch.bfloat16:
                floor = max(floor, MIN_KEPT_IN_16_BITS)
            shape = real(parameter).shape
            for moment, weight, dim in optimizer_kinds.second_moments(
                optimizer, share.group, parameter, is_before_update
            ):
                replacements.append(Replacement(real(moment), weight, *share[2:], rows, shape, dim))
        # Before the update, the optimizer has yet to add the own square.
        few_bits.replace_squares(replacements, floor - 1 if is_before_update else floor)

    def after_update(self, block: int) -> None:
        """Replace the squares that could not be replaced before the step of an optimizer."""
        self._replaced = []
        shares = self._later.pop(block, [])
        self._replace(shares)
        for share in shares:
            if share.group.get("amsgrad") and (state := share.block.optimizer.state.get(share.member.parameter)):
                # This was the first step, whose maximum is the own square.
                state["max_exp_avg_sq"].copy_(state["exp_avg_sq"])

    def after_error(self) -> None:
        """Leave valid second moments after an optimizer has raised an error before it added its own squares."""
        for share in self._replaced:
            parameter = share.member.parameter
            for moment, _, _ in optimizer_kinds.second_moments(share.block.optimizer, share.group, parameter, True):
                real(moment).abs_()
        self._replaced = []
        self._later = {}

    def start_delayed(self, mixer: Mixer, nodes: tuple[int, ...]) -> None:
        """Start the mean that this step leaves to the next one, if there is one."""
        if delayed := self.delayed:
            work = mixer.start_packed(PackedSquares(delayed.own, nodes), in_background=True)
            self.delayed = delayed._replace(work=work)

    def take_delayed(self, blocks: Sequence[Block], mixer: Mixer, nodes: tuple[int, ...]) -> None:
        """Add the mean square that the last step has left to this one."""
        assert self.delayed
        positions, own, work = self.delayed
        self.delayed = None
        trained = []
        for optimizer, _ in blocks:
            members = positioned_parameters(optimizer)
            trained.append([members[position] for position in positions])
        if own.shape[-1] != SQUARE_BYTES * sum(map(count_blocks, local_lengths(blocks[0], trained[0]))):
            # A checkpoint may have been saved for another shard.
            return
        own = own.to(trained[0][0].parameter.device)
        (mean,) = (work or mixer.start_packed(PackedSquares(own, nodes))).wait()
        without_values = [[None] * len(positions)] * len(blocks)
        self._replace([share for _, share in self._shares(blocks, trained, mean, without_values)])

    def state_dict(self) -> dict[str, Any] | None:
        """Return this process's part of a delayed mean, which a resumed job takes again."""
        if not self.delayed:
            return None
        delayed = {"positions": self.delayed.positions, "own": self.delayed.own}
        return {"format": few_bits.STORED_FORMAT, "delayed": delayed}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Continue where `state_dict` was taken."""
        if self.delayed and self.delayed.work:
            self.delayed.work.discard()
        self.delayed = None
        if delayed := upgrade_squares(state):
            own = delayed["own"]
            self.delayed = Delayed(delayed["positions"], pack_again(own) if own.is_floating_point() else own)


def pack_again(squares: Tensor) -> Tensor:
    """Pack the squares that a checkpoint of an earlier format holds."""
    roots = torch.atleast_2d(squares.sqrt())
    packed = roots.new_empty(len(roots), SQUARE_BYTES * count_blocks(roots.shape[1]), dtype=torch.uint8)
    few_bits.pack_squares([Gradients(roots, packed)])
    return packed.squeeze(0)


def local_lengths(block: Block, trained: Sequence[Trained]) -> list[int]:
    """Return the number of real values that each parameter has in one replica, or in this rank's shard of it."""
    return [real_length(member.parameter) // block.rows for member in trained]


def real(tensor: Tensor) -> Tensor:
    """Return a complex tensor as pairs of real numbers, which is how optimizers treat it."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def as_matrix_like(tensor: Tensor, matrix: Tensor) -> Tensor:
    """Return a tensor's real values with the shape, the dtype and the device of a matrix."""
    if tensor.dtype != matrix.dtype or tensor.device != matrix.device:
        tensor = real(tensor).to(matrix)
    return tensor.contiguous().view_as(matrix)


def values_to_square(block: Block, trained: Sequence[Trained], skips: bool) -> list[Tensor | None]:
    """Return the values that an optimizer will square, or None where it has no gradient."""
    optimizer, rows = block
    values: list[Tensor | None] = []
    for member, gradient in zip(trained, effective_gradients(optimizer, trained), strict=True):
        if gradient is None or skips:
            values.append(None)
            continue
        group = optimizer.param_groups[member.group_index]
        dense = gradient.to_dense() if gradient.is_sparse else gradient
        matrix = real(optimizer_kinds.squared_value(optimizer, group, member.parameter, dense))
        matrix = matrix.reshape(rows, matrix.numel() // rows)
        values.append(matrix if matrix.stride(1) == 1 else matrix.contiguous())
    return values
