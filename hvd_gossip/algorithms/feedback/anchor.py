"""Few-bit averages: the replicas share an anchor a, and send their rounded differences from it.

`q_i = round(x_i - a)`,  `m = round(mean_i q_i + e)`,  `a <- a + m`,  `x_i <- x_i + m - q_i`

What is rounded away from a difference stays in its replica, and e keeps what is rounded away from the mean. Both are
sent later, so the mean of the replicas is preserved up to e. A delayed average needs only the packed q_i. The ranks of
a node first take their exact mean, and then count as one replica.

Rounding errors are in proportion to the differences. So a replica whose parameters jump, because the script has loaded
weights, stays out of the averages and reports the jump with its next measurement. All replicas then take exact
averages, each of which restarts the anchor, until a measurement reports no more jumps.

Source: Koloskova et al., Decentralized Stochastic Optimization and Gossip Algorithms with Compressed Communication
(2019), arXiv:1902.00340, for compressed differences from a public copy.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.graphs.families.group_cycle import ALL_RANKS, WITHIN_NODES
from hvd_gossip.mixing.base import Average, Buffers, DelegatingMixer, Mixer, finish_later, set_partition
from hvd_gossip.mixing.dtypes import accumulation_dtype, real_rows
from hvd_gossip.mixing.kernels.packed_blocks import BLOCK
from hvd_gossip.mixing.kernels.packed_differences import apply_differences, pack_differences
from hvd_gossip.mixing.packed_means import Leftovers, PackedDifferences
from hvd_gossip.mixing.work import Work

__all__ = ["Anchor", "AnchoredMixer"]

JUMP = 10.0
"""A write is a jump if it moves a value so many times further than the last step has moved it, or a typical value."""


class Delayed(NamedTuple):
    """An average that has been started. Its work returns the packed mean."""

    own: Buffers
    bits: int
    work: Work


class Anchor:
    """What few-bit averages remember between steps.

    Attributes:
        vectors: a, for each buffer. They are equal on all ranks, and empty until the first exact average.
        restarts: the number of exact averages, which tells whether loaded anchors belong together.
        leftovers: e, for the slices that this process sums.
        delayed: the average that the last step has left to the next one, or None.
        has_jumped: for each local replica, whether it stays out of the averages until the next exact one.
        wants_exact: whether the last measurement has reported a jump.
        gaps: returns the positions between the parameters in each buffer. A checkpoint omits them, so they have to
            stay zero.
    """

    has_jumped: Tensor

    def __init__(self) -> None:
        self.gaps: Callable[[], Sequence[Tensor]] = tuple
        self.restarts = 0
        self.reset()

    def reset(self) -> None:
        """Make the next average an exact one. All ranks do this in the same step, or before they meet."""
        self.vectors: list[Tensor] = []
        self.leftovers: Leftovers = {}
        self.delayed: Delayed | None = None
        self.wants_exact = False
        self._samples: list[Tensor] = []
        self._limits: list[Tensor] = []
        self._jumps: Tensor | None = None

    @property
    def is_exact(self) -> bool:
        """Whether the next average is an exact one."""
        return self.wants_exact or not self.vectors

    def fits(self, x: Buffers) -> bool:
        """Return whether there is an anchor for these buffers."""
        return [(a.numel(), a.dtype) for a in self.vectors] == [(real_rows(b).shape[-1], anchor_dtype(b)) for b in x]

    def begin_step(self, x: Buffers) -> None:
        """Look for jumps since the last step, in one value of each block. The host does not wait for the answer."""
        if self.vectors and not self.fits(x):
            self.reset()
        # A checkpoint may have been loaded on another device.
        self.vectors = [vector.to(buffer.device) for vector, buffer in zip(self.vectors, x, strict=False)]
        samples = sample(x)
        jumps = x[0].new_zeros(x[0].shape[:-1], dtype=torch.bool) if self._jumps is None else self._jumps
        jumps = jumps.to(x[0].device)
        for now, before, limit in zip(samples, self._samples, self._limits, strict=False):
            is_calm = (now - before.to(now.device)).abs_() <= limit.to(now.device)
            jumps = jumps | ~is_calm.all(dim=-1).to(jumps.device)
        self.has_jumped = self._jumps = jumps
        self._samples = samples

    def end_step(self, x: Buffers) -> None:
        """Remember the values that the step leaves, and how far it has moved them."""
        samples = sample(x)
        moves = [(now - before).abs_() for now, before in zip(samples, self._samples, strict=True)]
        self._limits = [JUMP * torch.maximum(move, move.mean(dim=-1, keepdim=True)) for move in moves]
        self._samples = samples

    def restart(self, x: Buffers) -> None:
        """Take replicas that have just been averaged exactly as the anchor."""
        self.vectors = []
        for buffer in map(real_rows, x):
            first = buffer if buffer.dim() == 1 else buffer[0]
            with torch.inference_mode(False):
                self.vectors.append(first.to(anchor_dtype(buffer), copy=True).nan_to_num_(0.0, 0.0, 0.0))
        self.restarts += 1
        self.leftovers = {}
        # This step's measurement still reports `has_jumped`, so that averages stay exact while the jumps go on.
        self._jumps = None

    def state_dict(self) -> dict[str, Any] | None:
        """Return this process's state, after waiting for a delayed average. A rank may call this alone."""
        if not self.vectors:
            return None
        delayed = None
        if self.delayed:
            own, bits, work = self.delayed
            delayed = {"own": list(own), "bits": bits, "mean": list(work.wait())}
        return {
            "vectors": [vector.clone() for vector in self.vectors],
            "restarts": self.restarts,
            "leftovers": [[list(place), values.clone()] for place, values in self.leftovers.items()],
            "delayed": delayed,
            "wants_exact": self.wants_exact,
            "samples": list(self._samples),
            "limits": list(self._limits),
            "jumps": self._jumps,
        }

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Continue where `state_dict` was taken."""
        self.reset()
        self.restarts = state["restarts"] if state else 0
        if not state:
            return
        self.vectors = [vector.clone() for vector in state["vectors"]]
        self.leftovers = {tuple(place): values.clone() for place, values in state["leftovers"]}
        if delayed := state["delayed"]:
            self.delayed = Delayed(delayed["own"], delayed["bits"], Work(delayed["own"], delayed["mean"]))
        self.wants_exact = state["wants_exact"]
        self._samples = list(state["samples"])
        self._limits = list(state["limits"])
        self._jumps = state["jumps"]


class AnchoredMixer(DelegatingMixer):
    """The mixer of one step, whose averages of the parameters are few-bit averages of all replicas.

    Args:
        mixer: carries the averages. Its schedule is a `GroupCycle`.
        anchor: the state.
        bits: of each difference that this step sends.
        nodes: the node of each replica, or nothing if each replica counts as a node.

    Attributes:
        has_exact_part: whether even a delayed average begins with an exact one, of a node or of all replicas.
    """

    def __init__(self, mixer: Mixer, anchor: Anchor, bits: int, nodes: tuple[int, ...]) -> None:
        super().__init__(mixer)
        self._anchor = anchor
        self._bits = bits
        self._nodes = nodes
        self._is_exact = anchor.is_exact
        self.has_exact_part = self._is_exact or bool(nodes)

    def set_partition(self, round: int, level: int) -> None:
        if self.has_exact_part:
            set_partition(self._mixer, 0, ALL_RANKS if self._is_exact else WITHIN_NODES)

    def mix(self, buffers: Buffers) -> None:
        if packed := self._begin(buffers):
            # The mean replaces the packed vectors.
            own = [vector.clone() for vector in packed]
            self._mixer.allreduce_mean(packed)
            self._apply(buffers, own, packed, self._bits)

    def start_early(self, averages: Sequence[Average]) -> None:
        """Start the average that the next step's `finish_delayed` completes."""
        for average in averages:
            if packed := self._begin(average.buffers):
                work = self._mixer.start(Average(packed, is_global=True), [torch.empty_like(v) for v in packed])
                self._anchor.delayed = Delayed(packed, self._bits, work)

    def finish_delayed(self, x: Buffers) -> None:
        """Apply the average that the last step has started, unless that was exact or has been lost."""
        if self._anchor.delayed:
            own, bits, work = self._anchor.delayed
            self._anchor.delayed = None
            finish_later(self._mixer)
            self._apply(x, own, work.wait(), bits)

    def _begin(self, x: Buffers) -> PackedDifferences | None:
        """Take the exact part of an average, and return the differences that remain to be averaged."""
        anchor = self._anchor
        if self.has_exact_part:
            self._mixer.mix(x)
        if self._is_exact:
            anchor.restart(x)
            return None
        packed = [
            pack_differences(real_rows(buffer), a, self._bits) for buffer, a in zip(x, anchor.vectors, strict=True)
        ]
        for vector in packed:
            vector.mul_(~anchor.has_jumped.to(vector.device)[..., None])
        return PackedDifferences(packed, self._bits, self._nodes, anchor.leftovers)

    def _apply(self, x: Buffers, own: Buffers, means: Buffers, bits: int) -> None:
        anchor = self._anchor
        for buffer, vector, sent, mean in zip(x, anchor.vectors, own, means, strict=True):
            device = buffer.device
            common = mean if mean.dim() == 1 else mean[0]
            takes_part = ~anchor.has_jumped.to(device)
            apply_differences(real_rows(buffer), vector, sent.to(device), common.to(device), bits, takes_part)
        for buffer, gaps in zip(x, anchor.gaps(), strict=False):
            buffer.index_fill_(-1, gaps, 0)


def anchor_dtype(buffer: Tensor) -> torch.dtype:
    return accumulation_dtype(buffer.dtype.to_real())


def sample(x: Buffers) -> list[Tensor]:
    """Return a copy of the first value of each block."""
    return [real_rows(buffer)[..., ::BLOCK].to(anchor_dtype(buffer), copy=True) for buffer in x]
