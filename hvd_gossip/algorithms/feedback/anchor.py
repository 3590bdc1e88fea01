"""Few-bit averages: the replicas share an anchor a, and send their rounded differences from it.

`q_i = round(x_i - a)`,  `m = round(mean_i q_i + e)`,  `a <- a + m`,  `x_i <- x_i + m - q_i`

What is rounded away from a difference stays in its replica, and e keeps what is rounded away from the mean. Both are
sent later, so the mean of the replicas is preserved up to e. A delayed average needs only the packed q_i. The ranks of
a node first take their exact mean, and then count as one replica. `hvd_gossip.compression.few_bits` has the format.

Rounding errors are in proportion to the differences. So a replica whose parameters jump, because the script has loaded
weights, stays out of the averages and reports the jump with its next measurement. All replicas then take exact
averages, each of which restarts the anchor, until a measurement reports no more jumps.

Source: Koloskova et al., Decentralized Stochastic Optimization and Gossip Algorithms with Compressed Communication
(2019), arXiv:1902.00340, for compressed differences from a public copy.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import pairwise, repeat
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback.averages import Averages
from hvd_gossip.algorithms.feedback.controller import Plan
from hvd_gossip.compression import few_bits
from hvd_gossip.compression.few_bits import PackedDifferences, Source
from hvd_gossip.graphs.families.group_cycle import ALL_RANKS, WITHIN_NODES
from hvd_gossip.migrations.few_bits import upgrade_anchor
from hvd_gossip.mixing.base import Buffers, Mixer, copies, set_partition
from hvd_gossip.mixing.dtypes import accumulation_dtype, real_rows
from hvd_gossip.mixing.kernels.segments import BLOCK, spans_of
from hvd_gossip.mixing.kernels.tensor_lists import elementwise
from hvd_gossip.mixing.kernels.updates import Corrections, sum_blocks
from hvd_gossip.mixing.layout import Slot
from hvd_gossip.mixing.packed_means import Leftovers
from hvd_gossip.mixing.work import Work
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.accelerator import HostCopy

__all__ = ["AnchoredAverages"]

JUMP = 10.0
"""A write is a jump if it moves a block so many times further than the last step has moved it, or a typical block."""


class Delayed(NamedTuple):
    """An average that has been started. Its work returns the packed mean."""

    own: Buffers
    bits: int
    work: Work


class Jumps:
    """Notices writes between two steps that are much larger than a step, without waiting for a GPU.

    Attributes:
        has_jumped: for each local replica, whether it had jumped when this step began.
    """

    has_jumped: Tensor

    def __init__(self, state: Mapping[str, Any] | None = None) -> None:
        self._sums: list[Tensor] = list(state["sums"]) if state else []
        self._limits: list[Tensor] = list(state["limits"]) if state else []
        self._jumps: Tensor | None = state["jumps"] if state else None

    def begin_step(self, x: Buffers) -> None:
        """Compare x with what the last step has left."""
        sums = [sum_blocks(as_matrix(buffer)) for buffer in x]
        jumps = sums[0].new_zeros(sums[0].shape[0], dtype=torch.bool)
        if self._jumps is not None:
            jumps |= self._jumps.to(jumps.device)
        for now, before, limit in zip(sums, self._sums, self._limits, strict=False):
            is_calm = (now - before.to(now.device)).abs_() <= limit.to(now.device)
            jumps |= ~is_calm.all(dim=1).to(jumps.device)
        self.has_jumped = self._jumps = jumps
        self._sums = sums

    def end_step(self, x: Buffers) -> None:
        """Remember x as the step leaves it, and how far the step has moved it."""
        sums = [sum_blocks(as_matrix(buffer)) for buffer in x]
        moves = [(now - before).abs_() for now, before in zip(sums, self._sums, strict=True)]
        self._limits = [move.clamp_(min=move.mean(dim=1, keepdim=True)).mul_(JUMP) for move in moves]
        self._sums = sums

    def forgive(self) -> None:
        """Let all replicas take part from the next step on. This step still reports its jumps."""
        self._jumps = None

    def state_dict(self) -> dict[str, Any]:
        """Return what the constructor takes."""
        return {"sums": list(self._sums), "limits": list(self._limits), "jumps": self._jumps}


class Places:
    """The places of the parameters in flat buffers. They are found once for each layout.

    Attributes:
        key: The slots and the buffers' addresses, shapes and dtypes for which the places hold.
        spans: For each buffer, the lengths of the parts that must begin a new block.
        parameter_spans: Finer spans with the same blocks, each of which holds one parameter.
        lengths: The length of each float32 parameter of a single replica, by its address.
    """

    def __init__(self, slots: Sequence[Slot], x: Buffers) -> None:
        self.key = self.key_of(slots, x)
        slots = [slot for slot in slots if slot.shape.numel()]
        offsets = [sorted(slot.offset for slot in slots if slot.buffer == index) for index in range(len(x))]
        self.spans = list(map(find_spans, offsets, x, repeat(False)))
        self.parameter_spans = list(map(find_spans, offsets, x, repeat(True)))
        slots = [slot for slot in slots if x[slot.buffer].dtype == torch.float32 and x[slot.buffer].dim() == 1]
        self.lengths = {x[slot.buffer].data_ptr() + 4 * slot.offset: slot.shape.numel() for slot in slots}

    @staticmethod
    def key_of(slots: Sequence[Slot], x: Buffers) -> tuple[Any, ...]:
        """Return everything that the places depend on."""
        return list(slots), [(buffer.data_ptr(), buffer.shape, buffer.dtype) for buffer in x]


def find_spans(offsets: Sequence[int], buffer: Tensor, splits_all: bool) -> list[int]:
    """Return the lengths of the spans of a buffer whose parameters begin at these offsets."""
    width = 2 if buffer.is_complex() else 1
    bounds = [0]
    for offset in offsets:
        length = width * offset - bounds[-1]
        if length % BLOCK or (splits_all and length):
            bounds.append(width * offset)
    bounds.append(width * buffer.shape[-1])
    return [end - begin for begin, end in pairwise(bounds)]


class AnchoredAverages(Averages):
    """Few-bit averages of all replicas.

    Args:
        nodes: the node of each replica, or nothing if each replica counts as a node.

    Attributes:
        vectors: a, for each buffer. They are equal on all ranks, and empty until the first exact average.
        spans: for each buffer, the lengths of the parts that begin a new block. No block holds two parameters, whose
            learning rates may be far apart.
        sizes: those of the format, for the blocks of each buffer.
        restarts: the number of exact averages.
        leftovers: e, for the slices that this process sums.
        delayed: the average that the last step has left to the next one, or None.
    """

    def __init__(self, nodes: tuple[int, ...]) -> None:
        self._nodes = nodes
        self._places = Places((), ())
        self.restarts = 0
        self.delayed: Delayed | None = None
        self.reset()

    def reset(self) -> None:
        if self.delayed:
            self.delayed.work.discard()
        self.delayed = None
        self.vectors: list[Tensor] = []
        self.spans: list[list[int]] = []
        self.sizes: list[Tensor] = []
        self.leftovers: Leftovers = {}
        self._has_long_slices = True
        self._aligned_blocks = PackedDifferences.aligned_blocks
        self._corrections: Corrections | None = None
        self._lengths: dict[int, int] = {}
        self._wants_exact = False
        self._jumps = Jumps()
        self._checksum = 0
        self._checksums: dict[int, list[HostCopy]] = {}

    @property
    def checksum(self) -> int:
        return 2 * self._checksum + self.is_exact

    @property
    def has_rounded(self) -> bool:
        return bool(self.vectors)

    @property
    def is_exact(self) -> bool:
        """Whether the next average is an exact one."""
        return self._wants_exact or not self.vectors

    def begin_step(self, x: Buffers) -> None:
        kinds = [(as_matrix(buffer).shape[1], anchor_dtype(buffer)) for buffer in x]
        if self.vectors and kinds != [(vector.shape[0], vector.dtype) for vector in self.vectors]:
            self.reset()
        if self.vectors:
            self._place(x)
        self._jumps.begin_step(x)
        self._corrections = None
        # In the spans of the first format, parameters share blocks.
        places = self._places_in(x)
        self._lengths = places.lengths if self.spans == places.spans else {}

    def _places_in(self, x: Buffers) -> Places:
        if self._places.key != Places.key_of(self.slots, x):
            self._places = Places(self.slots, x)
        return self._places

    def adopt(self, corrections: Corrections) -> np.ndarray:
        self._corrections = None
        parameters, _, momenta, squares, factors = corrections
        if not self._lengths or (not self.delayed and (self.is_exact or self._nodes)):
            return factors
        lengths = np.array(list(map(self._lengths.get, parameters.addresses.tolist(), repeat(-1))))
        is_dense = elementwise(parameters.forms, momenta.forms, squares.forms).rows == 1
        is_adopted = factors != 0
        _, others = few_bits.KERNELS.split(parameters, is_adopted, is_dense & (lengths == parameters.forms.lengths))
        is_adopted[others] = False
        if True in is_adopted:
            self._corrections = corrections._replace(factors=np.where(is_adopted, factors, 0.0))
        return np.where(is_adopted, 0.0, factors)

    def _place(self, x: Buffers) -> None:
        """Create missing sizes, and move what a checkpoint has loaded on another device."""
        self.vectors = [vector.to(buffer.device) for vector, buffer in zip(self.vectors, x, strict=True)]
        sizes = self.sizes or [
            few_bits.new_sizes(BLOCK * spans_of(tuple(spans)).blocks, buffer.device)
            for spans, buffer in zip(self.spans, x, strict=True)
        ]
        self.sizes = [vector.to(buffer.device) for vector, buffer in zip(sizes, x, strict=True)]

    def end_step(self, x: Buffers) -> None:
        self._jumps.end_step(x)

    def finish(self, x: Buffers, plan: Plan, mixer: Mixer) -> None:
        # The last average may have been an exact one, or may have been lost.
        if delayed := self.delayed:
            self.delayed = None
            self._apply(x, delayed)
        self._corrections = None

    def prepare(self, plan: Plan, mixer: Mixer) -> bool:
        has_exact_part = plan.averages and (self.is_exact or bool(self._nodes))
        if has_exact_part:
            set_partition(mixer, 0, ALL_RANKS if self.is_exact else WITHIN_NODES)
        return has_exact_part or plan.averages_now

    def start(self, x: Buffers, plan: Plan, mixer: Mixer) -> None:
        assert plan.bits
        if self.is_exact or self._nodes:
            mixer.mix(x)
        if self.is_exact:
            self.restart(x)
            return
        own = [few_bits.new_packed(as_matrix(x[0]).shape[0], sizes, plan.bits).squeeze(0) for sizes in self.sizes]
        packed = PackedDifferences(own, plan.bits, self.sizes, self._nodes, self.leftovers)
        packed.allows_long_slices = self._has_long_slices
        packed.aligned_blocks = self._aligned_blocks
        packed.pack_from([partial(few_bits.pack, source, plan.bits) for source in self._sources(x, own, self.spans)])
        has_jumped = self._jumps.has_jumped
        # Reading the flags would wait for a GPU.
        if accelerator.is_on_device(has_jumped) or has_jumped.any():
            for matrix in map(as_matrix, packed.vectors):
                matrix.mul_((~has_jumped).to(matrix)[:, None])
        average = Delayed(own, plan.bits, mixer.start_packed(packed, plan.is_delayed))
        if plan.is_delayed:
            self.delayed = average
        else:
            self._apply(x, average)

    def restart(self, x: Buffers) -> None:
        """Take replicas that have just been averaged exactly as the anchor."""
        self.vectors = []
        with torch.inference_mode(False):
            for buffer in x:
                vector = as_matrix(buffer)[0].to(anchor_dtype(buffer), copy=True)
                self.vectors.append(vector.nan_to_num_(0.0, math.inf, -math.inf))
        spans = self._places_in(x).spans
        if spans != self.spans:
            self.spans = spans
            self.sizes = []
        self._place(x)
        self.restarts += 1
        self.leftovers = {}
        self._has_long_slices = True
        self._aligned_blocks = PackedDifferences.aligned_blocks
        self._jumps.forgive()

    def _sources(self, x: Buffers, own: Buffers, all_spans: list[list[int]]) -> list[Source]:
        """Return the source of each buffer."""
        return [
            Source(as_matrix(buffer), as_matrix(sent.to(buffer.device)), sizes, vector, spans_of(tuple(spans)))
            for buffer, sent, sizes, vector, spans in zip(x, own, self.sizes, self.vectors, all_spans, strict=True)
        ]

    def _apply(self, x: Buffers, average: Delayed) -> None:
        means = average.work.wait()
        spans = self._places_in(x).parameter_spans if self._corrections else self.spans
        for source, mean in zip(self._sources(x, average.own, spans), means, strict=True):
            takes_part = ~self._jumps.has_jumped.to(source.values.device)
            few_bits.apply_mean(source, mean.to(takes_part.device), average.bits, takes_part, self._corrections)
        self._corrections = None

    def report(self, step: int) -> Tensor:
        # The sums are read only when the measurement has arrived, so that the host need not wait for a GPU.
        sums = [checked_part(vector, step).view(torch.int32).sum(dtype=torch.int32) for vector in self.vectors]
        self._checksums[step] = [HostCopy(total.view(1)) for total in sums]
        return self._jumps.has_jumped.sum()

    def receive(self, step: int, mean: float) -> None:
        self._wants_exact = bool(mean > 0)
        self._checksum = sum(int(total.values().numpy()[0]) for total in self._checksums.pop(step, ()))

    def state_dict(self) -> dict[str, Any]:
        if not self.vectors:
            return {"anchor": None}
        delayed = None
        if self.delayed:
            own, bits, work = self.delayed
            delayed = {"own": list(own), "bits": bits, "mean": list(work.wait())}
        anchor = {
            "format": few_bits.STORED_FORMAT,
            "vectors": copies(self.vectors),
            "spans": self.spans,
            "sizes": copies(self.sizes),
            "restarts": self.restarts,
            "leftovers": [[list(key), values.clone()] for key, values in self.leftovers.items()],
            "has_long_slices": self._has_long_slices,
            "aligned_blocks": self._aligned_blocks,
            "delayed": delayed,
            "wants_exact": self._wants_exact,
        }
        return {"anchor": anchor | self._jumps.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not state.get("anchor"):
            return
        anchor = upgrade_anchor(state["anchor"])
        self.vectors = copies(anchor["vectors"])
        self.spans = anchor["spans"]
        self.sizes = copies(anchor["sizes"])
        self.restarts = anchor["restarts"]
        self.leftovers = {tuple(key): values.clone() for key, values in anchor["leftovers"]}
        self._has_long_slices = anchor["has_long_slices"]
        self._aligned_blocks = anchor["aligned_blocks"]
        if delayed := anchor["delayed"]:
            own, mean = delayed["own"], delayed["mean"]
            if delayed["bits"] is None:
                own = list(map(pack_again, own, self.sizes))
                mean = list(map(pack_again, mean, self.sizes))
            self.delayed = Delayed(own, delayed["bits"] or few_bits.MAX_BITS, Work(own, mean))
        self._wants_exact = anchor["wants_exact"]
        self._jumps = Jumps(anchor)


def checked_part(vector: Tensor, step: int) -> Tensor:
    """Return the part of an anchor that the ranks compare in a step. An eighth of a long one saves most of a pass."""
    # Measurements come at even intervals, so the step itself would select only some of the parts.
    index = zlib.crc32(str(step).encode()) % 8
    return vector.chunk(8)[index] if vector.shape[0] > 1 << 20 else vector


def pack_again(differences: Tensor, sizes: Tensor) -> Tensor:
    """Pack the differences that a checkpoint of an earlier format holds."""
    matrix = torch.atleast_2d(differences).to(sizes.device)
    packed = few_bits.new_packed(len(matrix), sizes, few_bits.MAX_BITS)
    few_bits.pack(Source(matrix, packed, sizes), few_bits.MAX_BITS)
    return packed.squeeze(0)


def anchor_dtype(buffer: Tensor) -> torch.dtype:
    return accumulation_dtype(buffer.dtype.to_real())


def as_matrix(buffer: Tensor) -> Tensor:
    """Return the real numbers of a buffer, with a row for each local replica."""
    rows = real_rows(buffer)
    return rows if rows.ndim > 1 else rows[None]
