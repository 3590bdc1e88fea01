"""What the ranks of gossip tell each other in each step. Like the mean, it may be read one step late."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.communicators import start_allreduce
from hvd_gossip.comm.transport.headers import Header

__all__ = ["OwnReport", "PendingReport", "Report"]


class OwnReport(NamedTuple):
    """What a rank says.

    Attributes:
        is_finite: Whether its gradient is free of overflows.
        has_written: Whether its parameters hold a write of the script, which the common model lacks.
        loaded: A fingerprint of the state that it has just loaded, or 0.
        options: A fingerprint of its hyperparameters.
        clipping: A fingerprint of its deferred calls.
        model: A fingerprint of its common model, or None if these are not compared.
        kinds: Its `Reducer.kinds`, if steps may be late.
        excess: Its excess loss.
        loss: The magnitude of its loss.
        norm_ratio: As in `DeferredClipping`.
    """

    is_finite: bool
    has_written: bool
    loaded: int
    options: int
    clipping: int
    model: int | None
    kinds: Sequence[bool]
    excess: float
    loss: float
    norm_ratio: float


class Report(NamedTuple):
    """What all ranks have said. The numbers are means, and `checksum` tells this step from those of other runs."""

    any_is_finite: bool
    any_has_written: bool
    all_have_written: bool
    any_has_loaded: bool
    loads_differ: bool
    clipping_differs: bool
    updates_differ: bool
    kinds: Sequence[bool]
    checksum: int
    excess: float
    loss: float
    norm_ratio: float


class PendingReport:
    """Starts the exchange of the reports. A rank may wait for it without the others, once these have started it."""

    def __init__(self, ranks: CollectiveChecks, own: OwnReport) -> None:
        self._ranks = ranks
        flags = {"finite": own.is_finite, "written": own.has_written, "kept": not own.has_written, "loaded": own.loaded}
        numbers = {"loaded": own.loaded, "options": own.options, "clipping": own.clipping, "model": own.model}
        self._vote = Header(ranks, flags, numbers, own.kinds)
        self._sums = np.array([own.excess, own.loss, own.norm_ratio, own.norm_ratio > 0], np.float64)
        self._request = start_allreduce(ranks.comm, self._sums, MPI.SUM)
        self.nbytes = self._vote.message.nbytes + self._sums.nbytes

    def wait(self) -> Report:
        """Return the result."""
        self._ranks.wait(
            lambda: self._vote.is_done() and self._request.Test(), "average its gradients (optimizer.step)"
        )
        anyone = self._vote.flags()
        differ = self._vote.differences()
        excess, loss, ratio_sum, ratio_count = self._sums.tolist()
        return Report(
            any_is_finite=anyone["finite"],
            any_has_written=anyone["written"],
            all_have_written=not anyone["kept"],
            any_has_loaded=anyone["loaded"],
            loads_differ=differ["loaded"],
            clipping_differs=differ["clipping"],
            updates_differ=differ["options"] or differ["clipping"] or differ["model"],
            kinds=self._vote.bits(),
            checksum=self._vote.checksum(),
            excess=excess / self._ranks.size,
            loss=loss / self._ranks.size,
            norm_ratio=ratio_sum / max(1, ratio_count),
        )
