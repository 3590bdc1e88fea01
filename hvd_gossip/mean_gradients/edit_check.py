"""Finds out whether replicas that step with their own gradients have each clipped these by hand.

After its last backward pass, a script may multiply or mask a gradient if all ranks do the same. It may also add terms,
such as a penalty, which differ between replicas as their parameters do. Keeping the gradients to check this would take
a copy of the model. So a rank keeps a small sample of each, at positions that change from step to step, and the ranks
compare samples only if one has seen an edit. Clipping by value may touch only a few entries, so a gradient that was
edited lately also has its *peak* sampled, which is its entry of the largest magnitude.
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

    def forget(self) -> None:
        """Stop watching the gradients."""
        self.has_seen_edit = False
        self._before: Sample | None = None
        self._versions: set[tuple[int, int, int]] = set()
        self._samples_again = False

    def end_step(self) -> None:
        """Count a step, on all ranks together."""
        self.forget()
        self._steps += 1
        if self._steps > self._alert_until:
            self._edited = set()

    @torch.no_grad()
    def watch(self) -> None:
        """Sample the gradients after a backward pass."""
        self.forget()
        # This fails if parameters have been resized or moved. The step then replaces the buckets and this object.
        with suppress(RuntimeError):
            self._before = self._take(self._find_peaks())
        # Reading a sample waits for a GPU. Versions cost no wait, and also show a clamp that has changed nothing yet.
        self._samples_again = self._is_on_host or bool(self._edited)
        self._versions = self._read_versions()

    def look(self) -> None:
        """Set `has_seen_edit`."""
        before = self._before
        if before is None:
            return
        edited = {index for index, _, _ in self._versions ^ self._read_versions()}
        if self._samples_again and not is_same(before, after := self._take(before.peaks)):
            edited |= set(np.flatnonzero((self._read(before) != self._read(after)).any(1)).tolist())
        if edited:
            self.has_seen_edit = True
            self._edited = edited if self._steps == 0 else self._edited | edited
            self._alert_until = self._steps + ALERT_STEPS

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
