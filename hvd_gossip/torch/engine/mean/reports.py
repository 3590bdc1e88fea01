"""What the ranks of gossip tell each other in each step. Like the mean, it may be read one step late."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

import numpy as np

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import start_allreduce
from hvd_gossip.comm.transport.headers import Header
from hvd_gossip.torch.engine.plain_loop import Cause

__all__ = ["PURPOSE", "Leader", "OwnReport", "PendingReport", "Report"]

PURPOSE = "average its gradients (optimizer.step)"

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
        excess: Its excess loss.
        decrease: The decrease that its last look-ahead has predicted.
        options: The hyperparameters that all ranks take from it, or as many zeros.
    """

    is_finite: bool
    has_written: bool
    causes: Collection[Cause]
    loaded: int
    update: int
    model: int | None
    kinds: Sequence[bool]
    excess: float
    decrease: float
    options: Sequence[float]


class Report(NamedTuple):
    """What all ranks have said. The losses are means, and `checksum` tells this step from those of other runs."""

    any_is_finite: bool
    any_has_written: bool
    causes: list[Cause]
    all_are_irregular: bool
    loads_differ: bool
    updates_differ: bool
    kinds: Sequence[bool]
    checksum: int
    excess: float
    decrease: float
    options: list[float]


class PendingReport:
    """Starts the exchange of the reports. A rank may wait for it without the others, once these have started it.

    Attributes:
        is_irregular: Whether this rank has reported anything that should make the step block.
    """

    def __init__(self, ranks: CollectiveChecks, own: OwnReport) -> None:
        self._ranks = ranks
        self.is_irregular = own.has_written or bool(own.causes)
        flags: dict[str, Any] = {cause.name: cause in own.causes for cause in Cause}
        flags |= {"finite": own.is_finite, "written": own.has_written, "plain": not self.is_irregular}
        numbers = {"loaded": own.loaded, "update": own.update, "model": own.model}
        self._vote = Header(ranks, flags, numbers, own.kinds)
        self._sums = np.array([own.excess, own.decrease, *own.options], np.float64)
        self._request = start_allreduce(ranks.comm, self._sums, MPI.SUM)
        self.nbytes = self._vote.message.nbytes + self._sums.nbytes

    def wait(self) -> Report:
        """Return the result."""
        self._ranks.wait(lambda: self._vote.is_done() and self._request.Test(), PURPOSE)
        anyone = self._vote.flags()
        differ = self._vote.differences()
        excess, decrease, *options = self._sums.tolist()
        return Report(
            any_is_finite=anyone["finite"],
            any_has_written=anyone["written"],
            causes=[cause for cause in Cause if anyone[cause.name]],
            all_are_irregular=not anyone["plain"],
            loads_differ=differ["loaded"],
            updates_differ=differ["update"] or differ["model"],
            kinds=self._vote.bits(),
            checksum=self._vote.checksum(),
            excess=excess / self._ranks.size,
            decrease=decrease / self._ranks.size,
            options=options,
        )
