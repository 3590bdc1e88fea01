"""The arithmetic of a group average, where each member computes one slice of the result for all members."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Hashable, Sequence
from typing import cast

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.graphs import Topology
from hvd_gossip.graphs.topologies.lattices import Lattice
from hvd_gossip.mixing.dtypes import accumulation_dtype, sent_dtype
from hvd_gossip.mixing.kernels.compiled_mean import CompiledMeans
from hvd_gossip.mixing.kernels.weighted_average import WeightedAverage, rounded, weighted_average
from hvd_gossip.mixing.kernels.window_means import WindowMeans

__all__ = ["BlockAverage", "CliqueAverage", "FloatFormat", "WireFormat", "returned_dtype"]


class WireFormat(ABC):
    """What the members of a group send, how the owner of a slice reduces it, and how they apply the result.

    Attributes:
        is_in_place: whether `reduce` writes into the encoded vector, and the other slices arrive there too. This saves
            a copy. Otherwise an exchange that fails leaves each piece either averaged or unchanged.
        unit: each slice of an encoded vector begins at a multiple of so many values.
    """

    is_in_place = False
    unit = 1

    def encode(self, values: Tensor) -> Tensor:
        """Return the vector that a member sends for a piece of its real values; it is cut into almost equal slices."""
        return values

    @abstractmethod
    def reduce(self, own: Tensor, parts: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the results of all g members for one slice as `[g, length]`, or as `[length]` if they are equal.

        Args:
            own: the owner's encoded slice.
            parts: the encoded slice of each member, `[g, length]`. The owner's row is free for any use.
                A block of a lattice has the rows of its halo above and below.
            dtype: the real dtype of the members' vectors.
        """

    def receiver(self, out: Tensor, results: Tensor, length: int) -> Tensor:
        """Return the vector in which the results of all owners arrive, unless the format works in place."""
        return results.new_empty(length)

    def apply(self, out: Tensor, own: Tensor, result: Tensor) -> None:
        """Write the average of a member's own values, given what the owners have returned; `out` may be `own`."""
        if result is not out:
            out.copy_(result)


def returned_dtype(dtype: torch.dtype, compression: torch.dtype | None) -> torch.dtype:
    """Return the dtype in which the owner of a slice returns its results to the members of its clique."""
    sent = sent_dtype(dtype, compression)
    if sent == dtype.to_real():
        return sent
    # Rounded corrections would not add up to zero, and so would move the mean of the replicas.
    return accumulation_dtype(dtype.to_real())


class FloatFormat(WireFormat):
    """Floating-point numbers, which may be rounded to 16 bits.

    With a compression Q, the owner returns the corrections `sum_j W[i, j] (Q(x_j) - Q(x_i))`, which the members add: a
    rounded mean would swallow small updates.

    Args:
        topology: W.
        members: the replicas of the group, in ascending order.
        replica: one of them.
        compression: the dtype that exchanged values are rounded to, or None.

    Attributes:
        members: as given.
        place: the index of `replica` among them.
    """

    def __init__(self, topology: Topology, members: list[int], replica: int, compression: torch.dtype | None) -> None:
        self.members = members
        self.place = members.index(replica)
        self._topology = topology
        self._compression = compression

    def returned_dtype(self, dtype: torch.dtype) -> torch.dtype:
        """Return the dtype of the results for vectors of `dtype`."""
        return returned_dtype(dtype, self._compression)

    def encode(self, values: Tensor) -> Tensor:
        return rounded(values, sent_dtype(values.dtype, self._compression))

    def apply(self, out: Tensor, own: Tensor, result: Tensor) -> None:
        if sent_dtype(own.dtype, self._compression) == own.dtype:
            super().apply(out, own, result)
        else:
            torch.add(own, result, out=out)


class BlockAverage(FloatFormat):
    """The wire format of a block of a dense lattice, whose owner computes the means of sliding windows.

    Args:
        topology: W, which is a dense lattice.
        members: the replicas of the block, which are consecutive.
        replica: one of them.
        compression: as for `FloatFormat`.
        keeps_pieces: whether an exchange that fails has to leave each piece either averaged or unchanged.
    """

    def __init__(
        self, topology: Topology, members: list[int], replica: int, compression: torch.dtype | None, keeps_pieces: bool
    ) -> None:
        super().__init__(topology, members, replica, compression)
        self._means = WindowMeans(cast("Lattice", topology.lattice), members[0], len(members))
        self._keeps_pieces = keeps_pieces

    def reduce(self, own: Tensor, parts: Tensor, dtype: torch.dtype) -> Tensor:
        rows_above = self._means.lattice.before if len(parts) > len(self.members) else 0
        parts[rows_above + self.place].copy_(own)
        return self._means.compute(parts, dtype)

    def receiver(self, out: Tensor, results: Tensor, length: int) -> Tensor:
        is_plain = sent_dtype(out.dtype, self._compression) == out.dtype
        return out if is_plain and not self._keeps_pieces else super().receiver(out, results, length)


class CliqueAverage(FloatFormat):
    """The wire format of a clique.

    The owner computes the row of each member as that member would, so that results do not depend on the transport.

    Args:
        topology: W, which has cliques.
        replica: a member of the clique.
        compression: as for `FloatFormat`.
    """

    def __init__(self, topology: Topology, replica: int, compression: torch.dtype | None) -> None:
        assert topology.cliques
        super().__init__(topology, topology.cliques.members(replica).tolist(), replica, compression)
        self._rows: dict[Hashable, CompiledMeans | list[WeightedAverage]] = {}

    def reduce(self, own: Tensor, parts: Tensor, dtype: torch.dtype) -> Tensor:
        parts[self.place].copy_(own)
        results = torch.empty_like(parts, dtype=dtype)
        if (key := (parts.dtype, dtype, parts.device)) not in self._rows:
            averages = [weighted_average(self._topology.row(member), parts.dtype) for member in self.members]
            is_compiled = all(average.is_compiled(results) for average in averages)
            compression = None if parts.dtype == dtype else parts.dtype
            self._rows[key] = compiled_rows(averages, compression) if is_compiled else averages
        rows = self._rows[key]
        if isinstance(rows, CompiledMeans):
            rows.compute_rows(results, parts)
            return results
        terms = parts.unbind()
        for place, (average, result) in enumerate(zip(rows, results, strict=True)):
            others = terms[:place] + terms[place + 1 :]
            if parts.dtype == dtype:
                average.compute(result, terms[place], others)
            else:
                average.compute_correction(result, terms[place], others)
        return results


def compiled_rows(averages: Sequence[WeightedAverage], compression: torch.dtype | None) -> CompiledMeans:
    """Return the rows of all members for one call of a compiled function; each takes its own term first."""
    numbers: list[float] = []
    terms: list[int] = []
    starts = [0]
    for place, average in enumerate(averages):
        assert average.mean
        order = [place, *range(place), *range(place + 1, len(averages))]
        numbers += average.weights if compression else average.mean.fractions
        terms += order if compression else average.mean.select(order)
        starts.append(len(terms))
    return CompiledMeans(numbers, np.array(starts), np.array(terms), compression)
