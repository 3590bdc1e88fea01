"""Tells harmless edits of `.grad` from those that would give another result if they were made to the mean.

After its last backward pass, a script may multiply the entries of a gradient by factors, or scale it and add a term, if
all ranks do the same. Keeping the gradients to check this would take a copy of the model. So a rank keeps a small
sample of each, at positions that change from step to step, and the ranks compare samples only if one has seen an edit.
Clipping by value may touch only a few entries, so a gradient that was edited lately also has its *peak* sampled, which
is its entry of the largest magnitude.

Replicas that step with their own gradients are held to the same factor. They may also add terms, such as a penalty,
which differ between them as their parameters do.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import start_allreduce
from hvd_gossip.mean_gradients.buckets import Buckets
from hvd_gossip.mean_gradients.edits import is_checked
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.torch_internals import version_of

__all__ = ["EditCheck"]

LENGTH = 32
"""The number of entries in the sample of a gradient, without its peak."""
MAX_COPIED_LENGTH = 1024
"""Vectors up to this length, such as biases, are copied and sampled later. Creating a view would take longer."""
ALERT_STEPS = 64
"""Peaks are sampled for this many steps after an edit."""
ROUNDINGS = 4
"""A harmless edit may be off by this multiple of the machine epsilon."""
NORM_TOLERANCE = 1e-3
"""Ranks with other hardware or thread counts may compute norms of the same mean that differ by this fraction."""
FACTOR_TOLERANCE = 0.02
"""The factors of replicas may be off by this fraction, since each call that clips rounds the gradients again."""
ADDITION_MARGIN = 4
"""An added term shows only where it lengthens an entry. It may shorten others by this many times as much."""


class Sample(NamedTuple):
    """Some entries of the gradients, which stay on their devices until they are read.

    Attributes:
        indices: For each vector, the parameters that have entries in it.
        vectors: One vector for each dtype and device. It has the entries of all parameters, and then their peaks.
        peaks: The position of the peak, for the parameters whose peak was sampled.
        sparse: The parameters that were left out because their gradients are sparse.
    """

    indices: list[list[int]]
    vectors: list[Tensor]
    peaks: Mapping[int, Tensor]
    sparse: list[int]


class EditCheck:
    """Checks what a script does to its gradients. Parameters are identified by their indices in the buckets.

    Attributes:
        has_seen_edit: Whether this rank's gradients may have changed since `watch`.
    """

    def __init__(self, buckets: Buckets, ranks: CollectiveChecks) -> None:
        self._buckets = buckets
        self._ranks = ranks
        parameters = buckets.parameters
        self._sizes = [parameter.numel() for parameter in parameters]
        self._lengths = np.minimum(self._sizes, LENGTH)
        self._is_copied = [p.dim() == 1 and p.numel() <= MAX_COPIED_LENGTH for p in parameters]
        self._longest_strides = np.maximum(1, (np.array(self._sizes, int) - 1) // (LENGTH - 1))
        self._checked = [index for index, size in enumerate(self._sizes) if size]
        self._versioned = [(index, parameters[index]) for index in self._checked]
        self._is_on_host = not any(map(accelerator.is_on_device, parameters))
        limits = [torch.finfo(parameter.dtype) for parameter in parameters]
        self._tolerances = ROUNDINGS * np.array([[max(limit.eps, 2**-23)] for limit in limits])
        self._tiny = np.array([[limit.tiny] for limit in limits])
        self._steps = 0
        # Nothing is known of the script before its first step.
        self._edited = set(self._checked)
        self._alert_until = 0
        self._largest_addition = 0.0
        self.forget()

    def check_only_shards(self, wholes: Mapping[int, Tensor]) -> None:
        """Check only these parameters, which are the shards of the given ones."""
        self._checked = [index for index in self._checked if index in wholes]
        self._edited.intersection_update(wholes)
        # A write to a sharded gradient does not count in the version of its local part, or the other way round.
        self._versioned = [
            (index, p) for index in self._checked for p in (self._buckets.parameters[index], wholes[index])
        ]

    @property
    def is_checked_step(self) -> bool:
        """Whether all ranks compare values in this step."""
        return is_checked(self._steps)

    def forget(self) -> None:
        """Stop watching the gradients."""
        self.has_seen_edit = False
        self._before: Sample | None = None
        self._mean: Sample | None = None
        self._versions: set[tuple[int, int, int]] = set()
        self._samples_again = False

    def end_step(self) -> None:
        """Count a step, on all ranks together."""
        self.forget()
        self._steps += 1
        if self._steps > self._alert_until:
            self._edited = set()

    @torch.no_grad()
    def watch(self, has_fingerprints: bool, is_due: bool = False) -> None:
        """Sample the gradients after a backward pass.

        Args:
            has_fingerprints: Whether the reducer notices every change.
            is_due: Whether to compare values in main memory even if no version counter changes.
        """
        self.forget()
        # This fails if parameters have been resized or moved. The step then replaces the buckets and this object.
        with suppress(RuntimeError):
            self._before = self._take(self._find_peaks())
        # Reading a sample waits for a GPU. Versions cost no wait, and also show a clamp that has changed nothing yet.
        self._samples_again = not has_fingerprints and ((is_due and self._is_on_host) or bool(self._edited))
        if self._edited or self.is_checked_step or not has_fingerprints:
            self._versions = self._read_versions()

    def look(self, changed: Iterable[int]) -> None:
        """Set `has_seen_edit`, given the gradients whose fingerprints have changed."""
        before = self._before
        if before is None:
            return
        edited = set(changed).intersection(self._checked)
        if self._versions:
            edited |= {index for index, _, _ in self._versions ^ self._read_versions()}
        if self._samples_again and not is_same(before, after := self._take(before.peaks)):
            edited |= set(np.flatnonzero((self._read(before) != self._read(after)).any(1)).tolist())
        if edited:
            self.has_seen_edit = True
            self._edited = edited if self._steps == 0 else self._edited | edited
            self._alert_until = self._steps + ALERT_STEPS

    def find_harmful_edit(self) -> Tensor | None:
        """Return a parameter whose edit does not carry over to the mean. All ranks call this, and agree."""
        old, new = self._read_edit()
        lowest, highest = factor_bounds(old, new, self._tolerances * abs(new) + self._tiny)
        removed = np.where(new == 0, np.nan_to_num(abs(old), nan=np.inf), 0)
        values = np.where(np.isfinite(new), new, 0)
        # The peaks lie at other positions on each rank, so they count only for the factor.
        signed = np.hstack([values[:, :LENGTH], -values[:, :LENGTH]])
        if not new.any():
            signed[:] = -np.inf
        maxima = self._maxima(np.column_stack([lowest, -highest, removed[:, :LENGTH], signed]))
        lowest, negated_highest, removed, tops, negated_bottoms = np.hsplit(maxima, np.cumsum([1, 1, LENGTH, LENGTH]))
        smallest_factor = np.maximum(np.maximum(lowest, negated_highest), 0)
        with np.errstate(all="ignore"):
            # A small entry may become zero through the factor alone.
            is_masked = removed * smallest_factor > self._tiny
        is_kept = np.maximum(tops, negated_bottoms) > 0
        # Equal gradients are their own mean. The script, or a second optimizer, may have averaged them already.
        differs = (tops > -negated_bottoms).any(1, keepdims=True)
        is_wrong = differs & ((lowest > -negated_highest) | (is_masked & is_kept))
        if is_wrong.any():
            is_wrong &= ~self._are_affine(old[:, :LENGTH], new[:, :LENGTH])
        return self._first_of(is_wrong)

    @np.errstate(all="ignore")
    def _are_affine(self, old: np.ndarray, new: np.ndarray) -> np.ndarray:
        """Return for each row whether all ranks have added the same term, or have used the same factor per entry."""
        errors = self._tolerances * abs(new) + self._tiny
        own_lowest, own_highest = factor_bounds(old, new, errors)
        # A rank without gradients has no say, and neither has an entry that has overflowed.
        is_known = np.isfinite(old) & np.isfinite(new) & new.any()
        ratios = np.where(old == 0, np.where(new == 0, np.nan, np.inf), new / old)
        margins = np.where(old == 0, 0, errors / abs(old))
        varies = np.broadcast_to((own_lowest > own_highest)[:, None], old.shape)
        parts = np.stack([ratios - margins, -ratios - margins, old, -old, new, -new, varies, old != new])
        maxima = self._maxima(np.where(is_known & ~np.isnan(parts), parts, -np.inf))
        lowest, negated_highest, *extremes, varies, has_changed = maxima
        has_common_factors = ((lowest <= -negated_highest) & (lowest < np.inf)).all(1, keepdims=True)
        lowest, highest = slope_bounds(np.stack(extremes[:2]), np.stack(extremes[2:]), self._tolerances)
        only_adds = (lowest <= 1) & (highest >= 1) & (has_changed > 0).any(1, keepdims=True)
        # If each rank has one factor, that is all there is to explain.
        return only_adds | ((varies > 0).any(1, keepdims=True) & (has_common_factors | (lowest <= highest)))

    def find_own_clipping(self, loss_scale: float) -> Tensor | None:
        """Return a parameter whose gradient no common factor, mask and added term explain, on all ranks together.

        Args:
            loss_scale: This rank's gradients have been divided by it since `watch`.
        """
        old, new = self._read_edit()
        is_finite = np.isfinite(old) & np.isfinite(new)
        old = np.where(is_finite, old / loss_scale, 0)
        new = np.where(is_finite, new, 0)
        errors = (self._tolerances + FACTOR_TOLERANCE) * abs(new) + self._tiny
        lowest, highest = factor_bounds(old, new, errors)
        # Clipping moves each entry toward zero, and never beyond it.
        outward = abs(new - new.clip(np.minimum(old, 0), np.maximum(old, 0)))
        addition = outward[lowest > highest].max(initial=self._largest_addition)
        (self._largest_addition,) = self._maxima(np.array([addition]))
        errors += ADDITION_MARGIN * self._largest_addition
        lowest, highest = factor_bounds(old, np.where(old == 0, 0, new), errors)
        lowest, negated_highest = np.hsplit(self._maxima(np.column_stack([lowest, -highest])), 2)
        return self._first_of(lowest > -negated_highest)

    def _read_edit(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the sampled entries as `watch` has found them, and as they are now."""
        if self._before is None:
            zeros = np.zeros((len(self._sizes), LENGTH + 1))
            return zeros, zeros
        after = self._take(self._before.peaks)
        new = self._read(after)
        # A rank may discard its batch by resetting all gradients.
        old = self._read(self._before) if new.any() else new
        old[after.sparse] = 0
        new[self._before.sparse] = 0
        return old, new

    def find_unequal_mean(self) -> Tensor | None:
        """Return a parameter whose gradient differs by more than rounding. All ranks call this, and agree."""
        own = np.nan_to_num(self._read(self._take({})), posinf=0, neginf=0)
        highest, negated_lowest = self._maxima(np.stack([own, -own]))
        tolerances = np.maximum(self._tolerances, NORM_TOLERANCE) * np.maximum(highest, negated_lowest)
        return self._first_of(highest + negated_lowest > tolerances + self._tiny)

    def watch_mean(self) -> None:
        """Sample a mean that has just been written."""
        self._mean = self._take({})

    def has_replaced_mean(self) -> bool:
        """Return whether signs have changed since `watch_mean`, which clipping, scaling and masking never do."""
        if self._mean is None:
            return False
        return bool((np.sign(self._read(self._mean)) * np.sign(self._read(self._take({}))) < 0).any())

    def _maxima(self, values: np.ndarray) -> np.ndarray:
        values = np.ascontiguousarray(values)
        request = start_allreduce(self._ranks.comm, values, MPI.MAX)
        self._ranks.wait(request.Test, "average its gradients (optimizer.step)")
        return values

    def _first_of(self, is_wrong: np.ndarray) -> Tensor | None:
        indices = np.flatnonzero(is_wrong.any(1))
        return self._buckets.parameters[indices[0]] if len(indices) else None

    def _read_versions(self) -> set[tuple[int, int, int]]:
        return {(index, id(grad), version_of(grad)) for index, p in self._versioned if (grad := p.grad) is not None}

    def _dense_gradients(self, indices: Iterable[int]) -> tuple[dict[int, Tensor], list[int]]:
        """Return the dense gradients in the order of the buckets, and the indices of the sparse ones."""
        buckets = self._buckets
        gradients = {index: gradient for index in indices if (gradient := buckets.parameters[index].grad) is not None}
        present = list(gradients)
        sparse = []
        for index in [present[place] for place in buckets.find_unplanned(present, list(gradients.values()))]:
            if gradients[index].is_sparse:
                sparse.append(index)
                del gradients[index]
            else:
                gradients[index] = buckets.in_order(index, gradients[index])
        return gradients, sparse

    def _find_peaks(self) -> dict[int, Tensor]:
        gradients, _ = self._dense_gradients(self._edited)
        return {index: flatten(gradient).abs().argmax(0, keepdim=True) for index, gradient in gradients.items()}

    @torch.no_grad()
    def _take(self, peaks: Mapping[int, Tensor]) -> Sample:
        gradients, sparse = self._dense_gradients(self._checked)
        sample = Sample([], [], peaks, sparse)
        for members in self._buckets.members:
            copied = [index for index in members if self._is_copied[index] and index in gradients]
            viewed = [index for index in members if not self._is_copied[index] and index in gradients]
            indices = copied + viewed
            if not indices:
                continue
            entries = [gradients[index] for index in copied]
            if viewed:
                lengths = self._lengths[viewed].tolist()
                strides = strides_for(self._longest_strides[viewed], self._steps).tolist()
                for index, length, stride in zip(viewed, lengths, strides, strict=True):
                    entries.append(gradients[index].as_strided((length,), (stride,)))
            entries += [flatten(gradients[index]).index_select(0, peaks[index]) for index in indices if index in peaks]
            sample.indices.append(indices)
            sample.vectors.append(torch.cat(entries))
        return sample

    def _read(self, sample: Sample) -> np.ndarray:
        """Return a row for each parameter, with zeros for missing entries. This waits for a GPU."""
        rows = np.zeros((len(self._sizes), LENGTH + 1))
        # The layout of each parameter's entries in its vector.
        lengths = np.where(self._is_copied, self._sizes, self._lengths)
        strides = np.where(self._is_copied, strides_for(self._longest_strides, self._steps), 1)
        for indices, vector in zip(sample.indices, sample.vectors, strict=True):
            values = vector.cpu().real.double().numpy()
            ends = lengths[indices].cumsum()
            places, columns = np.nonzero(np.arange(LENGTH) < self._lengths[indices, None])
            owners = np.array(indices)[places]
            rows[owners, columns] = values[ends[places] - lengths[owners] + columns * strides[owners]]
            rows[[index for index in indices if index in sample.peaks], LENGTH] = values[ends[-1] :]
        return rows


def flatten(gradient: Tensor) -> Tensor:
    """Return the entries of a gradient without gaps, in the order of its memory."""
    return gradient.as_strided((gradient.numel(),), (1,))


def strides_for(longest: np.ndarray, step: int) -> np.ndarray:
    """Return the distances between the sampled entries. They span at least seven eighths of a large gradient."""
    return longest - step * 7919 % (longest // 8 + 1)


def is_same(first: Sample, second: Sample) -> bool:
    return first.indices == second.indices and all(map(torch.equal, first.vectors, second.vectors))


def slope_bounds(old: np.ndarray, new: np.ndarray, tolerances: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the bounds of the factor by which an edit has changed the distances between the ranks' rows.

    An added term leaves these distances alone. Each argument has the maxima over ranks, and the negated minima.
    """
    old_errors, new_errors = (2 * tolerances * extremes.max(0) for extremes in (old, new))
    old_range, new_range = old.sum(0), new.sum(0)
    lowest = (new_range - new_errors) / (old_range + old_errors)
    highest = (new_range + new_errors) / np.maximum(old_range - old_errors, 0)
    # An entry that is the same on all ranks is its own mean.
    differs = new_range > 0
    lower = np.fmax.reduce(lowest, axis=1, where=differs, initial=-np.inf, keepdims=True)
    upper = np.fmin.reduce(highest, axis=1, where=differs, initial=np.inf, keepdims=True)
    # Any edit of a single entry has some slope, so there only 1 counts.
    is_single = differs.sum(1, keepdims=True) < 2
    return np.where(is_single, np.maximum(lower, 1), lower), np.where(is_single, np.minimum(upper, 1), upper)


@np.errstate(all="ignore")
def factor_bounds(old: np.ndarray, new: np.ndarray, errors: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the bounds of the factors that turn each old row into the new one, where that is finite and not zero.

    If there is no such factor, the lower bound exceeds the upper one.
    """
    is_kept = np.isfinite(new) & (new != 0)
    is_possible = np.isfinite(old) & (old != 0)
    lowest = np.where(is_possible, new / old - errors / abs(old), np.inf)
    highest = np.where(is_possible, new / old + errors / abs(old), -np.inf)
    lower = np.fmax.reduce(lowest, axis=1, where=is_kept, initial=-np.inf)
    upper = np.fmin.reduce(highest, axis=1, where=is_kept, initial=np.inf)
    return lower, upper
