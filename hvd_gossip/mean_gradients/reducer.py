"""The mean of the gradients, which is taken during the backward pass as far as the script allows.

The hooks of a pass never change `.grad`: they send copies, in the hope that these are final. If any rank has changed
its gradients by the time the mean is needed, all ranks discard it and take it again. So overlap changes no result.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, digest
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.compression.base import all_finite
from hvd_gossip.mean_gradients.buckets import MAX_BUCKET_LENGTH, Bucket, Buckets, Destination, scale_for
from hvd_gossip.mean_gradients.edits import WatchedGradients
from hvd_gossip.mean_gradients.exchange import BucketMean, RankNetwork
from hvd_gossip.mean_gradients.stamps import Stamps
from hvd_gossip.utils import accelerator

__all__ = ["Receiver", "Reducer"]

BUCKET_PART = 0.2
"""The part of the gradients in a bucket. The last one travels after the backward pass."""
PACKED_MIN_SCALE = 8
"""The shortest bucket in 4 bits has so many times the values of an exact one, and about as many bytes."""
MAX_PAUSE = 256
"""The most rounds without overlap after one that had to be repeated."""
REORDERED_EVERY = 128
"""After so many rounds, and after the first, the buckets are sorted by the order in which they were filled."""

Receiver = Callable[[int], None]
"""Is called with the `id` of each parameter as soon as a backward pass has accumulated its gradient."""


class Sender(Protocol):
    """What a reducer uses of `Rounds`, which describes these members."""

    @property
    def is_open(self) -> bool: ...
    @property
    def can_overlap(self) -> bool: ...
    @property
    def has_sizes(self) -> bool: ...
    @property
    def has_begun(self) -> bool: ...
    @property
    def next_bucket(self) -> Bucket | None: ...
    def open(self, buckets: Sequence[tuple[Bucket, BucketMean]], tag: int | None, is_in_hook: bool) -> None: ...
    def send_next(self) -> None: ...
    def send_rest(self) -> None: ...
    def finish(self) -> None: ...


class Reducer[SenderT: Sender]:
    """Averages the gradients of some parameters. All ranks create it together.

    Args:
        world: The ranks.
        parameters: The parameters, by their positions in the optimizer.
        network: Carries the gradients.
        create_rounds: Returns the object that sends the buckets.
        part: The fraction of the gradients in one bucket (default: a fraction that suits the network).
        min_scale: See `Buckets`.

    Attributes:
        buckets: The buckets in which the gradients are sent.
        rounds: Sends the buckets.
        loaded: A loaded state that takes effect in the next round.
    """

    def __init__(
        self,
        world: World,
        parameters: Mapping[int, Tensor],
        network: RankNetwork,
        create_rounds: Callable[[Buckets], SenderT],
        part: float | None = None,
        min_scale: float = 1.0,
    ) -> None:
        self._place = [world.rank, world.size]
        self._network = network
        # Between the processors of one node, an exchange is only more computation.
        self._gains_by_overlap = not (network.is_local and all(p.is_cpu for p in parameters.values()))
        part = part or (BUCKET_PART if self._gains_by_overlap else 1.0)
        scale = scale_for(network.peers, network.backend.is_nccl)
        if network.packed_depth is not None:
            min_scale *= PACKED_MIN_SCALE
        self.buckets = Buckets(list(parameters.values()), part, scale, min_scale)
        self._positions = digest(list(parameters)) % 2**32
        self.rounds = create_rounds(self.buckets)
        self._create_means()
        self._indices = {id(parameter): index for index, parameter in enumerate(parameters.values())}
        self._gpus = [p.device if accelerator.has_streams(p) else None for p in parameters.values()]
        self._writers = accelerator.Writers()
        self._passes_per_step = 1
        self._passes = [0] * len(parameters)
        self._last_passes = [0] * len(parameters)
        # The number of gradients so far, and its value when each parameter got its latest one.
        self._arrival_count = 0
        self._arrivals: dict[int, int] = {}
        self._overlaps = False
        # The parameters with a final gradient, and the members of the next bucket without one.
        self._complete: dict[int, None] = {}
        self._missing: dict[int, None] = {}
        self._watched = WatchedGradients(self.buckets.parameters)
        self._stamps: list[Stamps] = []
        self._ends_with_mean = False
        self._is_outdated = False
        self._round_count = 0
        # The first step may still find that a loaded state continues with another method.
        self._paused_rounds = 1
        self._next_pause = 1
        # Ranks whose tags are equal have learned their sizes from the same means.
        self._tag: int | None = None
        self._age = 0
        self.loaded: Mapping[str, Any] | None = None

    def _create_means(self) -> None:
        self._means = [BucketMean(self._network) for _ in self.buckets.all]
        self._order = list(range(len(self._means)))
        self._earlier_errors: list[dict[str, Tensor]] | None = None

    def begin_pass(self, passes_per_step: int, may_overlap: bool = True) -> Receiver:
        """Return the function that takes the gradients of a backward pass."""
        self._passes_per_step = passes_per_step
        self._overlaps = may_overlap and self._may_overlap()
        return self.add_gradient

    def add_gradient(self, key: int) -> None:
        """Take a gradient from a backward pass, and send the buckets that it completes if no more passes are due."""
        # Most gradients complete no bucket. They cost only operators here, which are faster than method calls.
        if key not in self._indices:
            return
        index = self._indices[key]
        self._passes[index] += 1
        self._arrival_count += 1
        self._arrivals[index] = self._arrival_count
        if index in self._watched.indices:
            self.forget_gradients()
        last = self._last_passes[index]
        if self._passes[index] != (last if last > self._passes_per_step else self._passes_per_step):
            return
        self._complete[index] = None
        if self._overlaps and (gpu := self._gpus[index]) is not None:
            self._writers.add_current(gpu)
        if index in self._missing:
            del self._missing[index]
        if self._overlaps and not self._missing and self._may_overlap() and self.buckets.fits(index):
            # A hook runs on the stream of its own gradient, and the rest of the bucket may come from other streams.
            with self._writers.reading():
                self._send_complete_buckets(self.buckets.parameters[index])

    def _may_overlap(self) -> bool:
        return self._gains_by_overlap and not self._paused_rounds and self.loaded is None and self.rounds.can_overlap

    def _send_complete_buckets(self, parameter: Tensor) -> None:
        self._open(is_in_hook=True)
        if not self.rounds.can_overlap:
            self._overlaps = False
            return
        is_last_on_cpu = len(self._complete) == len(self._indices) and parameter.is_cpu
        if is_last_on_cpu and (self._ends_with_mean or parameter.numel() > MAX_BUCKET_LENGTH):
            # No computation is left to overlap with. Later, the rest needs no check, and a large embedding no copy.
            return
        while bucket := self.rounds.next_bucket:
            self._missing = {member: None for member in bucket.members if member not in self._complete}
            if self._missing or not bucket.fits():
                break
            self.rounds.send_next()
            self._watched.add(bucket.members)
            if self._ends_with_mean:
                self._stamps.append(Stamps(bucket.parameters))
        self.buckets.end_gathering()

    def check_edits(self, is_enabled: bool) -> None:
        """Choose between two rounds whether the gradients are checked for edits after their backward pass."""
        self._watched.compares = is_enabled

    def check_only_versions(self) -> None:
        """Read no values to find edits, because the script cannot run between a pass and its mean."""
        self.check_edits(False)
        self._ends_with_mean = True

    def _has_new_versions(self) -> bool:
        """Return whether a callback of the pass, or the script after a failed pass, has written a sent gradient."""
        return any(stamps.have_changed for stamps in self._stamps)

    def forget_gradients(self) -> None:
        """Note that the gradients so far are not final, which is no mistake of the script."""
        self._is_outdated |= self.rounds.has_begun
        self._watched.clear()
        self._stamps = []

    def _open(self, uses_sizes: bool = True, is_in_hook: bool = False) -> None:
        if self.rounds.is_open:
            return
        if self.loaded is not None:
            self._load(self.loaded)
            self.loaded = None
        buckets = [(self.buckets.all[number], self._means[number]) for number in self._order]
        self.rounds.open(buckets, self._tag if uses_sizes else None, is_in_hook)

    def start(self) -> bool:
        """Send the rest of the gradients. Return whether those that were sent earlier are still the same."""
        self._open()
        self.rounds.send_rest()
        is_outdated = self._is_outdated or self._watched.have_changed() or self._has_new_versions()
        # Nothing watches the rest, so it counts as outdated if the ranks have to vote again.
        self.forget_gradients()
        return not is_outdated

    def complete(self, is_outdated: bool) -> None:
        """Take the mean on all ranks together, and once more if the copies of any rank were outdated."""
        self._complete_round()
        if is_outdated:
            self._paused_rounds = self._next_pause + 1
            self._next_pause = min(4 * self._next_pause, MAX_PAUSE)
            self._complete_round()
        elif not self._paused_rounds:
            self._next_pause = max(1, self._next_pause // 2)
        self._paused_rounds = max(0, self._paused_rounds - 1)

    def unpacked_means(self) -> list[Tensor]:
        """Return the means of the buckets that are not packed, between `complete` and `commit`."""
        return [mean.values for mean in self._means if mean.values is not None]

    def commit(
        self,
        kinds: Sequence[bool],
        checksum: int,
        ranks: CollectiveChecks | None,
        factor: float,
        may_undo: bool = False,
    ) -> None:
        """Replace the gradients by that mean times a factor, and let the state continue from it.

        Args:
            kinds: the bits of `kinds` that any rank has set.
            checksum: is the same on all ranks, and tells this step from those of other runs.
            ranks: for small exchanges in the main thread, or None if each rank may send its buckets in its own order.
            factor: is n for a sum.
            may_undo: whether the script may still discard this mean. `keep_errors` or `undo_errors` then has to follow.
        """
        if may_undo and self._earlier_errors is None:
            self._earlier_errors = [mean.errors for mean in self._means]
        self._continue_from_mean(kinds, checksum, factor)
        if self._round_count % REORDERED_EVERY == 0 and len(self._order) > 1:
            self._reorder(ranks)
        self._round_count += 1
        self._last_passes = self._passes
        self._passes = [0] * len(self._passes)
        self._arrivals = {}

    def _continue_from_mean(
        self, kinds: Sequence[bool], checksum: int, factor: float, receivers: Sequence[Tensor] = ()
    ) -> None:
        is_packed = self._network.packed_depth is not None
        if is_packed and not self.rounds.has_sizes:
            self._tag = first_tag(self.unpacked_means())
        self._write_means(kinds, self._age, factor, receivers)
        self._age = self._age + 1 if self.rounds.has_sizes else 0
        if self.rounds.has_sizes:
            self._tag = zlib.crc32(checksum.to_bytes(4, "little"), self._tag or 0)

    def open(self) -> None:
        """Open a round outside a backward pass. If `receive_late` takes it, no pass may be passed on until then."""
        self._open()

    def receive_late(self, receivers: Sequence[Tensor], kinds: Sequence[bool], checksum: int, factor: float) -> None:
        """Do `complete` and `commit`, but give the mean to copies of the parameters. A rank may call this alone."""
        self._complete_round()
        self._continue_from_mean(kinds, checksum, factor, receivers)

    def average_again(self, kinds: Sequence[bool]) -> None:
        """Average means that the ranks have edited. A second rounding to 4 bits would mislead sizes and errors."""
        self._open(uses_sizes=False)
        self._complete_round()
        self._write_means(kinds, age=None)

    def _write_means(
        self, kinds: Sequence[bool], age: int | None, factor: float = 1, receivers: Sequence[Tensor] = ()
    ) -> None:
        destination = Destination(self.buckets, kinds[::2], kinds[1::2], receivers, follows_pass=any(self._passes))
        for bucket, mean in zip(self.buckets.all, self._means, strict=True):
            target = destination.direct_target(bucket) if mean.values is None else None
            values = mean.take(partial(self.buckets.memory_for, bucket) if target is None else target.detach, age)
            if factor != 1:
                values.mul_(factor)
            if target is None:
                destination.write(bucket, values)
        destination.close()

    def drop_errors(self) -> None:
        """Forget what was rounded away, because it belongs to another loss scale."""
        self._earlier_errors = None
        for mean in self._means:
            mean.errors = {}

    def keep_errors(self) -> None:
        """Note that a step has used the last means."""
        self._earlier_errors = None

    def undo_errors(self) -> None:
        """Return to the errors of the last step, because the script has discarded the means since then."""
        for mean, errors in zip(self._means, self._earlier_errors or (), strict=False):
            mean.errors = errors
        self._earlier_errors = None

    def kinds(self) -> list[bool]:
        """Return two bits for each parameter: whether it has a dense gradient, and whether it has a sparse one."""
        gradients = [parameter.grad for parameter in self.buckets.parameters]
        bits = [False] * (2 * len(gradients))
        bits[::2] = [gradient is not None and not gradient.is_sparse for gradient in gradients]
        if not all(bits[::2]):
            bits[1::2] = [gradient is not None and gradient.is_sparse for gradient in gradients]
        return bits

    def _complete_round(self) -> None:
        self._open()
        self.rounds.finish()
        self._complete = {}
        self._missing = {}
        self._writers.clear()
        self._watched.clear()
        self._stamps = []
        self._is_outdated = False

    def _reorder(self, ranks: CollectiveChecks | None) -> None:
        """Parameter groups and unused parameters may keep the last buckets of a buffer from being filled first."""
        positions = np.full(len(self.buckets.parameters), len(self.buckets.parameters))
        positions[sorted(self._arrivals, key=self._arrivals.__getitem__)] = np.arange(len(self._arrivals))
        ends = [int(positions[bucket.members].max(initial=0)) for bucket in self.buckets.all]
        totals = ranks.allreduce_sum(ends, "compare the order of its gradients (optimizer.step)") if ranks else ends
        self._order.sort(key=totals.__getitem__)

    # Checkpoints

    def state_dict(self) -> Mapping[str, Any]:
        """Return the sizes and the errors of this rank's slice, or nothing while there are none."""
        if self.loaded is not None:
            return self.loaded
        if self._tag is None:
            return {}
        buckets = [mean.state_dict() for mean in self._means]
        # A resumed job lacks the gradients that no step has used.
        for bucket, errors in zip(buckets, self._earlier_errors or (), strict=False):
            bucket["errors"] = errors
        return {
            "format": 1,
            "tag": self._tag,
            "age": self._age,
            "slice": self._slice(),
            "rank": self._place,
            "buckets": buckets,
        }

    def adopt_loaded_buckets(self, world: World) -> None:
        """Cut the buckets as they were cut in the loaded state. All ranks call this before the first round."""
        state = self.loaded or {}
        has_same_ranks = "rank" in state and state["rank"][1] == world.size
        bounds = state["slice"][3:] if has_same_ranks else []
        stored = list(zip(bounds[::3], bounds[1::3], bounds[2::3], strict=True))
        ranges = stored if self.buckets.can_cut(stored) else self.buckets.ranges
        if world.is_same(ranges, "compare its buckets (optimizer.step)") and ranges != self.buckets.ranges:
            self.buckets.cut(ranges)
            self._create_means()

    def _slice(self) -> list[int]:
        """Return numbers that identify the values for which this rank keeps sizes."""
        return [self._positions, *self._network.share, *chain.from_iterable(self.buckets.ranges)]

    def _load(self, state: Mapping[str, Any]) -> None:
        """Take a state. If it does not fit some rank, all ranks learn the sizes anew."""
        fits = state.get("format") == 1 and list(state["slice"]) == self._slice()
        self._tag = state["tag"] if fits else None
        self._earlier_errors = None
        if fits:
            self._age = state["age"]
            for mean, entry in zip(self._means, state["buckets"], strict=True):
                mean.load_state_dict(entry, is_own=list(state["rank"]) == self._place)


def first_tag(means: Sequence[Tensor]) -> int | None:
    """Return the tag of the sizes that some means suggest, or None unless they are finite. This waits for a GPU."""
    if not all(map(all_finite, means)):
        return None
    # Unlike fingerprints, these sums are the same on all devices.
    return digest([int(mean.view(torch.int32).sum(dtype=torch.int32)) for mean in means]) % 2**32
