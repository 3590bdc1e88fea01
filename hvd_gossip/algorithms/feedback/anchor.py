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

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback.averages import Averages
from hvd_gossip.algorithms.feedback.controller import Plan
from hvd_gossip.graphs.families.group_cycle import ALL_RANKS, WITHIN_NODES
from hvd_gossip.mixing.base import Buffers, Mixer, set_partition
from hvd_gossip.mixing.dtypes import accumulation_dtype, real_rows
from hvd_gossip.mixing.kernels.packed_blocks import BLOCK
from hvd_gossip.mixing.kernels.packed_differences import apply_differences, pack_differences
from hvd_gossip.mixing.packed_means import Leftovers, PackedDifferences
from hvd_gossip.mixing.work import Work

__all__ = ["AnchoredAverages"]

JUMP = 10.0
"""A write is a jump if it moves a value so many times further than the last step has moved it, or a typical value."""


class Delayed(NamedTuple):
    """An average that has been started. Its work returns the packed mean."""

    own: Buffers
    bits: int
    work: Work


class AnchoredAverages(Averages):
    """Few-bit averages of all replicas.

    Args:
        nodes: the node of each replica, or nothing if each replica counts as a node.

    Attributes:
        vectors: a, for each buffer. They are equal on all ranks, and empty until the first exact average.
        restarts: the number of exact averages, which tells whether loaded anchors belong together.
        leftovers: e, for the slices that this process sums.
        delayed: the average that the last step has left to the next one, or None.
        has_jumped: for each local replica, whether it stays out of the averages until the next exact one.
        wants_exact: whether the last measurement has reported a jump.
    """

    has_jumped: Tensor

    def __init__(self, nodes: tuple[int, ...]) -> None:
        self._nodes = nodes
        self.restarts = 0
        self.delayed: Delayed | None = None
        self.reset()

    def reset(self) -> None:
        if self.delayed:
            self.delayed.work.discard()
        self.delayed = None
        self.vectors: list[Tensor] = []
        self.leftovers: Leftovers = {}
        self.wants_exact = False
        self._samples: list[Tensor] = []
        self._limits: list[Tensor] = []
        self._jumps: Tensor | None = None

    @property
    def checksum(self) -> int:
        return self.is_exact

    @property
    def has_rounded(self) -> bool:
        return bool(self.vectors)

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

    def finish(self, x: Buffers, plan: Plan, mixer: Mixer) -> None:
        # The last average may have been an exact one, or may have been lost.
        if delayed := self.delayed:
            self.delayed = None
            self._apply(x, delayed)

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
        own = [pack_differences(real_rows(buffer), a, plan.bits) for buffer, a in zip(x, self.vectors, strict=True)]
        for vector in own:
            vector.mul_(~self.has_jumped.to(vector.device)[..., None])
        packed = PackedDifferences(own, plan.bits, self._nodes, self.leftovers)
        average = Delayed(own, plan.bits, mixer.start_packed(packed, plan.is_delayed))
        if plan.is_delayed:
            self.delayed = average
        else:
            self._apply(x, average)

    def _apply(self, x: Buffers, average: Delayed) -> None:
        for buffer, vector, sent, mean in zip(x, self.vectors, average.own, average.work.wait(), strict=True):
            device = buffer.device
            takes_part = ~self.has_jumped.to(device)
            apply_differences(real_rows(buffer), vector, sent.to(device), mean.to(device), average.bits, takes_part)
        # A checkpoint omits the gaps between the parameters, so they have to stay zero.
        slots = sorted(set(self.slots))
        for slot, following in zip(slots, [*slots[1:], None], strict=True):
            end = following.offset if following and following.buffer == slot.buffer else None
            x[slot.buffer][..., slot.end : end] = 0

    def report(self, step: int) -> Tensor:
        return self.has_jumped.sum()

    def receive(self, step: int, mean: float) -> None:
        self.wants_exact = bool(mean > 0)

    def state_dict(self) -> dict[str, Any]:
        if not self.vectors:
            return {"anchor": None}
        delayed = None
        if self.delayed:
            own, bits, work = self.delayed
            delayed = {"own": list(own), "bits": bits, "mean": list(work.wait())}
        anchor = {
            "vectors": [vector.clone() for vector in self.vectors],
            "restarts": self.restarts,
            "leftovers": [[list(place), values.clone()] for place, values in self.leftovers.items()],
            "delayed": delayed,
            "wants_exact": self.wants_exact,
            "samples": list(self._samples),
            "limits": list(self._limits),
            "jumps": self._jumps,
        }
        return {"anchor": anchor}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not (anchor := state.get("anchor")):
            return
        self.restarts = anchor["restarts"]
        self.vectors = [vector.clone() for vector in anchor["vectors"]]
        self.leftovers = {tuple(place): values.clone() for place, values in anchor["leftovers"]}
        if delayed := anchor["delayed"]:
            means = [mean if mean.dim() == 1 else mean[0] for mean in delayed["mean"]]
            self.delayed = Delayed(delayed["own"], delayed["bits"], Work(delayed["own"], means))
        self.wants_exact = anchor["wants_exact"]
        self._samples = list(anchor["samples"])
        self._limits = list(anchor["limits"])
        self._jumps = anchor["jumps"]


def anchor_dtype(buffer: Tensor) -> torch.dtype:
    return accumulation_dtype(buffer.dtype.to_real())


def sample(x: Buffers) -> list[Tensor]:
    """Return a copy of the first value of each block."""
    return [real_rows(buffer)[..., ::BLOCK].to(anchor_dtype(buffer), copy=True) for buffer in x]
