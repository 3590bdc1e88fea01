"""What the ranks of gossip tell each other in each step. Like the mean, it may be read one step late.

A report has a header with what the host knows, and sums of numbers that a GPU may have yet to compute. In a late step,
the thread of the exchange waits for these, so that the script goes on.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import start_allreduce
from hvd_gossip.comm.transport.headers import Header
from hvd_gossip.mean_gradients.rounds import Rounds
from hvd_gossip.torch.engine.plain_loop import Cause, ClipCall
from hvd_gossip.utils.accelerator import HostCopy

__all__ = ["PURPOSE", "Leader", "OwnReport", "PendingReport", "Report"]

PURPOSE = "average its gradients (optimizer.step)"
CLIPPING_TERMS = 5

type Options = Mapping[tuple[int, str], Any]
"""Hyperparameters, by the index of their group and their name."""


class Leader(NamedTuple):
    """The rank whose hyperparameters late steps use. Schedulers differ for good once a rank has joined.

    Attributes:
        rank: Its number.
        options: The group and the name of each hyperparameter that has differed, and its length if it is a tuple.
    """

    rank: int = 0
    options: tuple[tuple[int, str, int], ...] = ()

    def elect(self, rank: int, by_rank: Sequence[Options]) -> Leader:
        """Return a leader that also covers the real numbers that differ between the ranks now."""
        options = set(self.options)
        for key, value in by_rank[rank].items():
            values = [own.get(key) for own in by_rank]
            if len(set(values)) > 1 and not all(isinstance(other, int) for other in values):
                options.add((*key, len(value) if isinstance(value, tuple) else 0))
        return Leader(rank, tuple(sorted(options)))

    def pack(self, rank: int, own: dict[tuple[int, str], Any]) -> list[float]:
        """Remove the leader's hyperparameters from those of a rank, and return that rank's part of their sum."""
        numbers: list[float] = []
        for index, name, length in self.options:
            value = own.pop((index, name), 0.0)
            numbers += np.broadcast_to(value if rank == self.rank else 0.0, length or 1).tolist()
        return numbers

    def unpack(self, numbers: Sequence[float]) -> Options:
        """Return the hyperparameters in that sum."""
        rest = iter(numbers)
        return {(i, name): tuple(islice(rest, length)) if length else next(rest) for i, name, length in self.options}


def pack_clipping(call: ClipCall | None) -> list[float]:
    """Return a rank's part of the sums from which `unpack_clipping` makes one call for all ranks."""
    if call is None:
        return [0.0] * CLIPPING_TERMS
    return [0, 0, 0, 1, call.limit] if call.norm_type is None else [1, call.limit, call.norm_type, 0, 0]


def unpack_clipping(sums: Sequence[float]) -> ClipCall | None:
    """Return the call of the ranks that have clipped, with their mean limit. One by norm comes before one by value.

    Example:
        >>> unpack_clipping(np.sum([pack_clipping(None), pack_clipping(ClipCall(5.0, 2.0))], axis=0).tolist())
        ClipCall(limit=5.0, norm_type=2.0)
    """
    by_norm, norm_limits, norm_types, by_value, value_limits = sums
    if by_norm:
        return ClipCall(norm_limits / by_norm, norm_types / by_norm)
    return ClipCall(value_limits / by_value, None) if by_value else None


class OwnReport(NamedTuple):
    """What a rank says.

    Attributes:
        is_finite: Whether its gradient is free of overflows.
        has_written: Whether its parameters hold a write of the script, which the common model lacks.
        causes: What was not plain about its step.
        loaded: A fingerprint of the state that it has just loaded, or 0.
        update: A fingerprint of its hyperparameters and its deferred clipping.
        model: A fingerprint of its common model, or None if these are not compared.
        kinds: Its `Reducer.kinds`, if the step may be late.
        unread_write: Whether a GPU has found a write that `has_written` lacks.
        unread_edit: Whether it has found an edit of the gradients that `causes` lacks.
        excess: Its excess loss.
        decrease: The decrease that its last look-ahead has predicted.
        clipping: Its deferred clipping.
        options: The hyperparameters that all ranks take from it, or as many zeros.
    """

    is_finite: bool
    has_written: bool
    causes: Collection[Cause]
    loaded: int
    update: int
    model: int | None
    kinds: Sequence[bool]
    unread_write: Tensor | bool
    unread_edit: Tensor | bool
    excess: Tensor | float
    decrease: Tensor | float
    clipping: ClipCall | None
    options: Sequence[float]


class Report(NamedTuple):
    """What all ranks have said. The losses are means, and `checksum` tells this step from those of other runs."""

    any_is_finite: bool
    any_has_written: bool
    causes: list[Cause]
    updates_differ: bool
    kinds: Sequence[bool]
    checksum: int
    excess: float
    decrease: float
    clipping: ClipCall | None
    options: list[float]


class PendingReport:
    """Starts the exchange of the reports. A rank may wait for it without the others, once these have started it.

    Args:
        ranks: Exchange the headers.
        summing_ranks: The same ranks on another communicator, because a second thread may start the sums.
        own: What this rank says.

    Attributes:
        is_irregular: Whether this rank's header has anything that should make the step block.
        finds_write: Whether `own.unread_write` has turned out true, once the sums have arrived.
    """

    def __init__(self, ranks: CollectiveChecks, summing_ranks: CollectiveChecks, own: OwnReport) -> None:
        self._ranks = ranks
        self._summing_ranks = summing_ranks
        self.is_irregular = own.has_written or bool(own.causes)
        self.finds_write = False
        flags: dict[str, Any] = {cause.name: cause in own.causes for cause in Cause}
        flags |= {"finite": own.is_finite, "written": own.has_written, "plain": not self.is_irregular}
        numbers = {"loaded": own.loaded, "update": own.update, "model": own.model}
        self._vote = Header(ranks, flags, numbers, own.kinds)
        terms = [
            own.unread_write,
            own.unread_edit,
            own.excess,
            own.decrease,
            *pack_clipping(own.clipping),
            *own.options,
        ]
        self._tensors = {index: term for index, term in enumerate(terms) if isinstance(term, Tensor)}
        self._copies = {index: HostCopy(term) for index, term in self._tensors.items()}
        self._sums = np.array([0 if isinstance(term, Tensor) else term for term in terms], np.float64)
        self._test: Callable[[], bool] | None = None
        self._task: Future[Any] | None = None
        self.nbytes = self._vote.message.nbytes + self._sums.nbytes
        if all(copy.has_arrived() for copy in self._copies.values()):
            self._test = self._start_sums()

    def _start_sums(self) -> Callable[[], bool]:
        for index, copy in self._copies.items():
            self._sums[index] = float(copy.values())
        self.finds_write = bool(self._sums[0])
        return start_allreduce(self._summing_ranks.comm, self._sums, MPI.SUM).Test

    def leave_sums_to(self, rounds: Rounds) -> None:
        """Let the thread of a round whose buckets are under way start the sums, if they still wait for a GPU."""
        if self._test is None:
            self._task = rounds.run_after_buckets(self._start_sums, next(iter(self._tensors.values())))
            self._test = self._task.done

    def _read_header(self) -> Header:
        self._ranks.wait(self._vote.is_done, PURPOSE)
        return self._vote

    def are_all_irregular(self) -> bool:
        """Wait for the headers, and return whether `is_irregular` holds on all ranks."""
        return self.is_irregular and not self._read_header().any("plain")

    def do_loads_differ(self) -> bool:
        """Wait for the headers, and return whether the ranks have loaded different states."""
        return self._read_header().differs("loaded")

    def wait(self) -> Report:
        """Return the result."""
        test = self._test = self._test or self._start_sums()
        self._ranks.wait(lambda: self._vote.is_done() and test(), PURPOSE)
        if self._task:
            self._task.result()
        anyone = self._vote.flags()
        differ = self._vote.differences()
        writes, edits, excess, decrease, *rest = self._sums.tolist()
        anyone[Cause.WEIGHTS.name] |= bool(writes)
        anyone[Cause.EDIT.name] |= bool(edits)
        return Report(
            any_is_finite=anyone["finite"],
            any_has_written=anyone["written"] or bool(writes),
            causes=[cause for cause in Cause if anyone[cause.name]],
            updates_differ=differ["update"] or differ["model"],
            kinds=self._vote.bits(),
            checksum=self._vote.checksum(),
            excess=excess / self._ranks.size,
            decrease=decrease / self._ranks.size,
            clipping=unpack_clipping(rest[:CLIPPING_TERMS]),
            options=rest[CLIPPING_TERMS:],
        )
