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

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import optimizer_kinds
from hvd_gossip.algorithms.feedback.trained import Block, Trained
from hvd_gossip.compression import few_bits
from hvd_gossip.compression.few_bits import SQUARE_BYTES, Floor, Gradients, PackedSquares, Replacements
from hvd_gossip.migrations.few_bits import upgrade_squares
from hvd_gossip.mixing.base import IdentityMixer, Mixer
from hvd_gossip.mixing.kernels.tensor_lists import (
    CACHE_SIZE,
    Forms,
    Mask,
    TensorList,
    are_matrices,
    indices_of,
    missing_tensors,
    real,
    same_kind,
)
from hvd_gossip.mixing.packed_means import Place
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.work import Work

__all__ = ["Floors", "SecondMoments", "real", "remove_gains"]

KEPT_PART = 0.25
"""The mean square is at least 1/n of the own square, so a second moment is never less than that, however the mean is
rounded. While the mean is delayed, it is never less than this part of that. This bounds the steps if it is lost."""
MIN_KEPT_IN_16_BITS = 2.0**-6
"""Of the own square, so that rounding errors make no second moment negative."""
SECOND_MOMENTS = {"exp_avg_sq", "max_exp_avg_sq", "square_avg", "sum", "variance", "row_var", "col_var"}
MAX_FLOOR = 8
"""Floors assume that averaging has made a momentum as free of noise as the mean of at most this many replicas."""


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
    """The squares of the selected parameters of one optimizer. `mean` and `values` are those of `Replacements`."""

    trained: Trained
    where: Mask
    mean: Tensor | None
    values: TensorList | None


class Floors:
    """The least squares that the replicas send.

    The gain makes up for noise, but is one number for a tensor. Where the gradient has little noise, it would make the
    steps longer than the learning rate, which those of Adam with allreduce are not. So a square counts as at least that
    of the momentum times the gain.

    Attributes:
        limit: undoes the bias of a second moment. A larger squared momentum is due to an average, not to gradients.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, gains: Sequence[float], steps: int, replicas: int) -> None:
        self._gains = gains
        self._max_factor = min(replicas, MAX_FLOOR)
        betas = [group["betas"] for group in optimizer.param_groups]
        steps = max(1, steps)
        # Without Adam's bias correction, the floor would miss the first steps, whose gradients have the least noise.
        self._bias = (1 - min(float(first) for first, _ in betas) ** steps) ** 2
        self.limit = self._bias / (1 - max(float(second) for _, second in betas) ** steps)

    @classmethod
    def build(cls, trained: Trained, gains: Sequence[float], steps: int, replicas: int) -> Floors | None:
        """Return the floors after some steps, given the gains by position, or None if the optimizer has none."""
        # In bfloat16, the momentum also collects what is rounded away from the weights, in proportion to the root of
        # the second moment. A floor would let both grow without limit.
        is_narrow = trained.parameters.forms.has_bfloat16
        has_momentum = optimizer_kinds.may_delay_second_moments(trained.optimizer)
        return cls(trained.optimizer, gains, steps, replicas) if has_momentum and not is_narrow else None

    def of(self, trained: Trained) -> tuple[TensorList, TensorList, np.ndarray] | None:
        """Return the momenta, the second moments and the factors of `Gradients`, or None if no tensor has a floor."""
        gains = np.array(self._gains, float)[trained.positions]
        has_gain = gains != 1
        if True not in has_gain.tolist():
            return None
        momenta = trained.read_state("exp_avg")
        moments = trained.read_state("exp_avg_sq")
        factors = np.minimum(gains**2, self._max_factor) / self._bias
        return momenta, moments, np.where(has_gain & momenta.forms.is_present, factors, 0.0)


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
        self._later: dict[int, Share] = {}

    def share(self, blocks: Sequence[Trained], mixer: Mixer, floors: Floors | None, delays: bool, skips: bool) -> None:
        """Before the optimizers' steps, average the squared gradients and put the mean in place of the own squares.

        Args:
            blocks: the parameters of each optimizer, which are the same on all replicas.
            mixer: takes the mean.
            floors: the least squares to send, or None.
            delays: whether to leave the mean to `start_delayed` and `take_delayed`, if the optimizer allows it.
            skips: whether this replica takes no step, because its gradients have overflowed.
        """
        values = [values_to_square(trained, skips) for trained in blocks]
        mean: Tensor | None = None
        self.has_floors = floors is not None
        own = pack(blocks, values, floors)
        if delays and optimizer_kinds.may_delay_second_moments(blocks[0].optimizer):
            self.delayed = Delayed(blocks[0].positions.tolist(), own.vectors[0])
        else:
            (mean,) = mixer.start_packed(own).wait()

        self._replaced = []
        self._later = {}
        for index, (trained, tensors) in enumerate(zip(blocks, values, strict=True)):
            later = tensors.forms.is_present
            if mean is not None:
                # An optimizer creates its state only in its first step.
                decays = by_step(trained, partial(optimizer_kinds.second_moment_decay, trained.optimizer))
                now = later & np.array(list(map(bool, trained.states()))) & (decays > 0)
                self._replaced.append(Share(trained, now, mean, tensors))
                later = later & ~now
            if True in later:
                self._later[index] = Share(trained, later, mean, tensors)
        for share in self._replaced:
            self._replace(share, is_before_update=True)

    def _replace(self, share: Share, is_before_update: bool = False) -> None:
        trained, where, mean, values = share
        optimizer = trained.optimizer
        floor = (KEPT_PART if mean is None else 1) / self.size
        if trained.parameters.forms.has_bfloat16 and True in where & trained.parameters.forms.is_bfloat16:
            floor = max(floor, MIN_KEPT_IN_16_BITS)
        if is_before_update:
            # The optimizer has yet to add the own square.
            floor -= 1
        weight = partial(optimizer_kinds.second_moment_weight, optimizer, is_before_step=is_before_update)
        weights = np.where(where, by_step(trained, weight), 0.0)
        shapes = trained.parameters.forms.shapes
        for name, dim in optimizer_kinds.second_moment_names(optimizer).items():
            moments = trained.read_state(name)
            replacements = Replacements(moments, weights, mean, values, trained.rows, trained.spans, dim, shapes)
            few_bits.replace_squares(replacements, floor)

    def after_update(self, block: int) -> None:
        """Replace the squares that could not be replaced before the step of an optimizer."""
        self._replaced = []
        if block not in self._later:
            return
        trained, where, mean, values = self._later.pop(block)
        assert values
        self._replace(Share(trained, where, mean, trained.current(values).as_matrices(trained.rows)))
        if maximized := trained.with_option("amsgrad"):
            states = trained.states()
            for state in filter(None, [states[index] for index in maximized if where[index]]):
                # This was the first step, whose maximum is the own square.
                state["max_exp_avg_sq"].copy_(state["exp_avg_sq"])

    def after_error(self) -> None:
        """Leave valid second moments after an optimizer has raised an error before it added its own squares."""
        for trained, where, _, _ in self._replaced:
            for name in optimizer_kinds.second_moment_names(trained.optimizer):
                moments = trained.read_state(name)
                for moment in moments.select(where & moments.forms.is_present):
                    real(moment).abs_()
        self._replaced = []
        self._later = {}

    def start_delayed(self, mixer: Mixer) -> None:
        """Start the mean that this step leaves to the next one, if there is one."""
        if delayed := self.delayed:
            work = mixer.start_packed(PackedSquares(delayed.own), in_background=True)
            self.delayed = delayed._replace(work=work)

    def take_delayed(self, optimizers: Sequence[Trained], mixer: Mixer) -> None:
        """Add the mean square that the last step has left to this one."""
        assert self.delayed
        positions, own, work = self.delayed
        self.delayed = None
        blocks = [trained.at(positions) for trained in optimizers]
        if own.shape[-1] != SQUARE_BYTES * blocks[0].spans.blocks:
            # A checkpoint may have been saved for another shard.
            return
        own = own.to(blocks[0].parameters.tensors[0].device)
        (mean,) = (work or mixer.start_packed(PackedSquares(own))).wait()
        for trained in blocks:
            self._replace(Share(trained, trained.parameters.forms.is_present, mean, None))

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
        if delayed := upgrade_squares(state, few_bits.pack_values):
            self.delayed = Delayed(delayed["positions"], delayed["own"])


@torch.no_grad()
def remove_gains(optimizers: Sequence[Block], feedback: Mapping[str, Any]) -> None:
    """Prepare the loaded states of replicas with a gain for steps with the mean gradient.

    Their second moments are those of single replicas' gradients. Without the gain, these would make the steps too short
    for as long as they are remembered.

    Args:
        optimizers: Have loaded the states.
        feedback: The state of the feedback loop that was saved with them.
    """
    moments = SecondMoments(feedback["size"])
    moments.load_state_dict(feedback.get("squares"))
    if delayed := moments.delayed:
        # The states are averaged next, so one replica's squares serve as well as their mean.
        rows = torch.atleast_2d(delayed.own)
        moments.delayed = delayed._replace(own=PackedSquares(rows).sum(rows, 1 / len(rows), Place(0, 0)))
        moments.take_delayed([Trained(block, delayed.positions) for block in optimizers], IdentityMixer(1, Traffic()))
    for optimizer, _ in optimizers:
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        for parameter, gain in zip(parameters, feedback["gains"]["values"], strict=False):
            state = optimizer.state.get(parameter, {})
            # Adadelta and centered RMSprop combine their second moment with another entry.
            if state.keys().isdisjoint({"acc_delta", "grad_avg"}):
                for name in state.keys() & SECOND_MOMENTS:
                    state[name].div_(gain**2)


def pack(blocks: Sequence[Trained], values: Sequence[TensorList], floors: Floors | None) -> PackedSquares:
    """Return the packed squares, with one row for each replica if there are several."""
    rows = [trained.rows for trained in blocks]
    spans = blocks[0].spans
    device = blocks[0].parameters.tensors[0].device
    packed = torch.empty(sum(rows), SQUARE_BYTES * spans.blocks, dtype=torch.uint8, device=device)
    if any(tensors.forms.missing for tensors in values):
        packed.zero_()
    limit = floors.limit if floors else 1.0
    sources = []
    for trained, tensors, matrix in zip(blocks, values, packed.split_with_sizes(rows), strict=True):
        missing = missing_tensors(len(trained))
        momenta, moments, factors = (floors and floors.of(trained)) or (missing, missing, np.zeros(len(trained)))
        gradients = Gradients(tensors, matrix, spans, momenta, moments, factors)
        is_copied = needs_copies(gradients)
        # All copies together could be as large as two models, so each is dropped before the next one is made.
        for index in indices_of(is_copied):
            pack_copy(gradients, index, limit)
        sources.append((gradients, tensors.forms.is_present & ~is_copied))

    def pack_blocks(part: range) -> None:
        for gradients, where in sources:
            few_bits.pack_squares(gradients, where, limit, part)

    squares = PackedSquares(packed.squeeze(0))
    squares.pack_from(pack_blocks)
    return squares


def needs_copies(gradients: Gradients) -> Mask:
    """Return which tensors are not on the device of the packed squares, or differ from their floors in layout."""
    values, packed, _, momenta, moments, factors = gradients
    is_elsewhere, has_other_floor = find_mismatches(
        values.forms, momenta.forms, moments.forms, packed.shape[0], packed.device
    )
    return is_elsewhere | (has_other_floor & (factors != 0))


@lru_cache(maxsize=CACHE_SIZE)
def find_mismatches(
    values: Forms, momenta: Forms, moments: Forms, rows: int, device: torch.device
) -> tuple[Mask, Mask]:
    """Return which values lie on another device, and which have moments that the kernel cannot read beside them."""
    is_elsewhere = np.array([own != device for _, own in values.kinds], bool)
    fits = [are_matrices(forms, rows) & same_kind(values, forms) for forms in (momenta, moments)]
    return is_elsewhere & values.is_present, ~(fits[0] & fits[1]) & values.is_present


def pack_copy(gradients: Gradients, index: int, limit: float) -> None:
    """Pack the squares of one tensor that `needs_copies` has selected."""
    values, packed, spans, momenta, moments, factors = gradients
    matrix = values.tensors[index].view(len(packed), int(spans.lengths[index])).to(packed.device)
    floor = None
    if factors[index]:
        momentum = as_matrix_like(momenta.tensors[index], matrix)
        floor = Floor(momentum, as_matrix_like(moments.tensors[index], matrix), float(factors[index]))
    few_bits.pack_matrix_squares(matrix, packed[:, int(spans.first_blocks[index]) * SQUARE_BYTES :], floor, limit)


def by_step(trained: Trained, option: Callable[[Mapping[str, Any], float], float]) -> np.ndarray:
    """Return the decay or the weight of each second moment. Only Adafactor needs its counts of steps for that."""
    if isinstance(trained.optimizer, torch.optim.Adafactor):
        return trained.by_step(option, np.array([float(state.get("step", 0.0)) for state in trained.states()]))
    return trained.by_group(lambda group: float(option(group, 0.0)))


def as_matrix_like(tensor: Tensor, matrix: Tensor) -> Tensor:
    """Return a tensor's real values with the shape, the dtype and the device of a matrix."""
    if tensor.dtype != matrix.dtype or tensor.device != matrix.device:
        tensor = real(tensor).to(matrix)
    return tensor.contiguous().view_as(matrix)


def values_to_square(trained: Trained, skips: bool) -> TensorList:
    """Return the values that an optimizer will square: its gradients, unless it centers them."""
    if skips:
        return missing_tensors(len(trained))
    values = trained.effective_gradients()
    if centered := trained.with_option("centered"):
        states = trained.states()
        for index in centered:
            if (gradient := values[index]) is not None:
                alpha = trained.optimizer.param_groups[trained.groups[index]]["alpha"]
                values[index] = (gradient - states[index].get("grad_avg", 0.0)) * alpha**0.5
    return trained.read("values to square", values).as_matrices(trained.rows)
