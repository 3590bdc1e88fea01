"""The mean of the gradients, which is taken during the backward pass as far as the script allows.

The backward pass never waits, and never changes `.grad`: it sends copies, in the hope that they are final. The step
checks that they were. If any rank has changed its gradients since, all ranks discard the mean and take it again. So
overlap changes no result, whatever the script does between two steps.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, digest
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.bit_vote import Vote
from hvd_gossip.mean_gradients.buckets import Buckets, Fingerprint, fingerprint, read_fingerprints
from hvd_gossip.mean_gradients.exchange import BucketMean, Network
from hvd_gossip.mean_gradients.rounds import Rounds

__all__ = ["Reducer"]

BUCKET_PART = 0.2
"""The part of the gradients in a bucket. The last one travels after the backward pass."""
UNCHECKED = -2
"""The fingerprint of a copy that is sent at once. If the ranks have to vote again, it counts as outdated."""
MAX_PAUSE = 256
"""The most rounds without overlap after one that had to be repeated."""
REORDERED_EVERY = 128
"""After so many rounds, and after the first, the buckets are sorted by the order in which they were filled."""


class Reducer:
    """Averages the gradients of some parameters. All ranks create it together.

    Args:
        world: the ranks.
        parameters: by their positions in the optimizer.
        network: carries the gradients.

    Attributes:
        buckets: the copies of the gradients.
        rounds: sends them.
        loaded: a state for the next round.
    """

    def __init__(self, world: World, parameters: Mapping[int, Tensor], network: Network) -> None:
        self._place = [world.rank, world.size]
        self._network = network
        # Between the processors of one node, an exchange is only more computation.
        self._gains_by_overlap = not (network.is_local and all(p.is_cpu for p in parameters.values()))
        self.buckets = Buckets(list(parameters.values()), BUCKET_PART if self._gains_by_overlap else 1.0)
        self._positions = digest(list(parameters)) % 2**32
        self.rounds = Rounds(world, network)
        self._means = [BucketMean(network) for _ in self.buckets.all]
        self._order = list(range(len(self._means)))
        self._indices = {id(parameter): index for index, parameter in enumerate(parameters.values())}
        self._passes: Counter[int] = Counter()
        self._last_passes: Counter[int] = Counter()
        self._arrivals: dict[int, None] = {}
        self._copied: dict[int, Fingerprint] = {}
        self._sent_buckets = 0
        self._round_count = 0
        # The first step may still find that a loaded state continues with another method.
        self._paused_rounds = 1
        self._next_pause = 1
        # Ranks whose tags are equal have learned their sizes from the same means.
        self._tag: int | None = None
        self._age = 0
        self.loaded: Mapping[str, Any] | None = None

    @torch.no_grad()
    def add_gradient(self, parameter: Tensor, passes_per_step: int) -> None:
        """Take a gradient from a backward pass, and send the buckets that it completes if no more passes are due."""
        index = self._indices.get(id(parameter))
        if index is None or not self._gains_by_overlap:
            return
        self._passes[index] += 1
        self._arrivals.pop(index, None)
        self._arrivals[index] = None
        is_last = self._passes[index] == max(passes_per_step, self._last_passes[index])
        may_overlap = not self._paused_rounds and self.loaded is None and self.rounds.can_overlap
        if not (is_last and may_overlap and self.buckets.fits(index)) or index in self._copied:
            return
        self._open()
        self._copied[index] = self.buckets.copy_with_fingerprint(index)
        while self._sent_buckets < len(self._order):
            members = self.buckets.all[self._order[self._sent_buckets]].members
            if not all(member in self._copied for member in members):
                break
            self.rounds.send_next()
            self._sent_buckets += 1

    def _open(self, uses_sizes: bool = True) -> None:
        if self.rounds.is_open:
            return
        if self.loaded is not None:
            self._load(self.loaded)
            self.loaded = None
        buckets = [(self._means[number], self.buckets.values_of(self.buckets.all[number])) for number in self._order]
        self.rounds.open(buckets, self._tag if uses_sizes else None)

    def start(self) -> bool:
        """Send the rest of the gradients. Return whether those that were copied earlier are still the same."""
        earlier = dict(self._copied)
        self._open()
        self._copy_rest()
        self.rounds.send_rest()
        now = [fingerprint(self.buckets.parameters[index].grad) for index in earlier]
        numbers = read_fingerprints([*earlier.values(), *now])
        return numbers[: len(now)] == numbers[len(now) :]

    def _copy_rest(self) -> None:
        for index in range(len(self.buckets.parameters)):
            if index not in self._copied:
                self.buckets.copy_in(index)
                self._copied[index] = UNCHECKED

    def finish(self, vote: Vote, ranks: CollectiveChecks, factor: float) -> None:
        """Replace the gradients by their mean times a factor, on all ranks together.

        Args:
            vote: says whether any rank's copies are "outdated". Its bits are those of `kinds`.
            ranks: for small exchanges in the main thread.
            factor: is n for a sum.
        """
        self._complete_round()
        if vote.any("outdated"):
            self._paused_rounds = self._next_pause + 1
            self._next_pause = min(4 * self._next_pause, MAX_PAUSE)
            self._complete_round()
        elif not self._paused_rounds:
            self._next_pause = max(1, self._next_pause // 2)
        self._paused_rounds = max(0, self._paused_rounds - 1)
        self._commit(vote)
        if factor != 1:
            torch._foreach_mul_(self.buckets.buffers, factor)
        self._write_mean(vote)
        if self._round_count % REORDERED_EVERY == 0 and len(self._order) > 1:
            self._reorder(ranks)
        self._round_count += 1
        self._last_passes = self._passes
        self._passes = Counter()
        self._arrivals = {}

    def average_again(self, vote: Vote) -> None:
        """Average means that the ranks have edited. A second rounding to 4 bits would mislead sizes and errors."""
        self._open(uses_sizes=False)
        self._complete_round()
        self._write_mean(vote)

    def _write_mean(self, vote: Vote) -> None:
        kinds = vote.any_bits()
        self.buckets.write_mean(kinds[::2], kinds[1::2])

    def drop_errors(self) -> None:
        """Forget what was rounded away, because it belongs to a discarded gradient or to another loss scale."""
        for mean in self._means:
            mean.errors = {}

    def kinds(self) -> list[bool]:
        """Return two bits for each parameter: whether it has a dense gradient, and whether it has a sparse one."""
        bits = []
        for parameter in self.buckets.parameters:
            gradient = parameter.grad
            is_sparse = gradient is not None and gradient.is_sparse
            bits += [gradient is not None and not is_sparse, is_sparse]
        return bits

    def _complete_round(self) -> None:
        self._open()
        self._copy_rest()
        self.rounds.finish()
        self._copied = {}
        self._sent_buckets = 0

    def _commit(self, vote: Vote) -> None:
        if self._network.packed_depth is None:
            return
        for mean in self._means:
            mean.commit(self._age)
        self._age = self._age + 1 if self.rounds.has_sizes else 0
        if self.rounds.has_sizes:
            self._tag = zlib.crc32(vote.message.tobytes(), self._tag or 0)
        elif all(bool(buffer.isfinite().all()) for buffer in self.buckets.buffers):
            self._tag = digest(read_fingerprints(list(map(fingerprint, self.buckets.buffers)))) % 2**32
        else:
            self._tag = None

    def _reorder(self, ranks: CollectiveChecks) -> None:
        """Parameter groups and unused parameters may keep the last buckets of a buffer from being filled first."""
        positions = np.full(len(self.buckets.parameters), len(self.buckets.parameters))
        positions[list(self._arrivals)] = np.arange(len(self._arrivals))
        ends = [int(positions[bucket.members].max(initial=0)) for bucket in self.buckets.all]
        totals = ranks.allreduce_sum(ends, "compare the order of its gradients (optimizer.step)")
        self._order.sort(key=totals.__getitem__)

    # Checkpoints

    def state_dict(self) -> Mapping[str, Any]:
        """Return the sizes and the errors of this rank's slice, or nothing while there are none."""
        if self.loaded is not None:
            return self.loaded
        if self._tag is None:
            return {}
        return {
            "format": 1,
            "tag": self._tag,
            "age": self._age,
            "slice": self._slice(),
            "rank": self._place,
            "buckets": [mean.state_dict() for mean in self._means],
        }

    def _slice(self) -> list[int]:
        """Return numbers that identify the values for which this rank keeps sizes."""
        group = self._network.teams[0].group
        share = [group.place, group.owners] if self._network.has_node_stage else [0, 1]
        return [self._positions, *share, *(number for bucket in self.buckets.all for number in bucket[:3])]

    def _load(self, state: Mapping[str, Any]) -> None:
        """Take a state. If it does not fit some rank, all ranks learn the sizes anew."""
        fits = state.get("format") == 1 and list(state["slice"]) == self._slice()
        self._tag = state["tag"] if fits else None
        if fits:
            self._age = state["age"]
            for mean, entry in zip(self._means, state["buckets"], strict=True):
                mean.load_state_dict(entry, is_own=list(state["rank"]) == self._place)
