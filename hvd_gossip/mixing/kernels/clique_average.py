"""The arithmetic of a group average, where each member computes one slice of the result for all members."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Hashable, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.graphs import Topology
from hvd_gossip.graphs.topologies.derived import Partition
from hvd_gossip.mixing.dtypes import accumulation_dtype, sent_dtype
from hvd_gossip.mixing.kernels.compiled_mean import CompiledMeans
from hvd_gossip.mixing.kernels.updates import subtract
from hvd_gossip.mixing.kernels.weighted_average import WeightedAverage, WeightedMean, rounded, weighted_average

__all__ = ["CliqueAverage", "MeanInPlace", "WireFormat", "returned_dtype"]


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
            dtype: the real dtype of the members' vectors.
        """

    def receiver(self, out: Tensor, results: Tensor, length: int) -> Tensor:
        """Return the vector in which the results of all owners arrive, unless the format works in place."""
        return results.new_empty(length)

    def apply(self, out: Tensor, own: Tensor, result: Tensor) -> None:
        """Write the average of a member's own values, given what the owners have returned; `out` may be `own`."""
        if result is not out:
            out.copy_(result)


class MeanInPlace(WireFormat):
    """Values travel unchanged, and their mean arrives where they were. See `CliqueAverage` for the same arithmetic.

    Args:
        weights: of the members.
        place: the index of this rank among them.
    """

    is_in_place = True

    def __init__(self, weights: Sequence[float], place: int) -> None:
        self._mean = WeightedMean(weights)
        self._place = place

    def reduce(self, own: Tensor, parts: Tensor, dtype: torch.dtype) -> Tensor:
        terms = list(parts.unbind())
        spare = terms[self._place]
        terms[self._place] = own
        if self._place < 2:
            # The first step of the running mean reads the own values before it writes them.
            self._mean.compute(own, terms)
        else:
            self._mean.compute(spare, terms)
            own.copy_(spare)
        return own


def returned_dtype(topology: Topology, dtype: torch.dtype, compression: torch.dtype | None) -> torch.dtype:
    """Return the dtype in which the owner of a slice returns its results to the members of its clique."""
    sent = sent_dtype(dtype, compression)
    if sent == dtype.to_real() or isinstance(topology, Partition):
        return sent
    # Unrounded corrections give the same bits as an exchange of whole vectors.
    return accumulation_dtype(dtype.to_real())


class CliqueAverage(WireFormat):
    """The wire format of a clique: floating-point numbers, which may be rounded to 16 bits.

    In a `Partition` the owner takes one mean for all. In other graphs it computes the row of each member as that member
    would, so that results do not depend on the transport. With a compression Q it returns the corrections
    `sum_j W[i, j] (Q(x_j) - Q(x_i))`, which the members add: a rounded mean would swallow small updates.

    Args:
        topology: W, which has cliques.
        replica: a member of the clique.
        compression: the dtype that exchanged values are rounded to, or None.

    Attributes:
        members: the replicas of the clique, in ascending order.
        place: the index of `replica` among them.
        weights: of the members in a `Partition`, and otherwise None.
    """

    def __init__(self, topology: Topology, replica: int, compression: torch.dtype | None) -> None:
        assert topology.cliques
        self.members: list[int] = topology.cliques.members(replica).tolist()
        self.place = self.members.index(replica)
        self._topology = topology
        self._compression = compression
        self.weights = topology.weights[self.members].tolist() if isinstance(topology, Partition) else None
        self._mean = WeightedMean(self.weights) if self.weights else None
        self._rows: dict[Hashable, CompiledMeans | list[WeightedAverage]] = {}

    def returned_dtype(self, dtype: torch.dtype) -> torch.dtype:
        """Return the dtype of the results for vectors of `dtype`."""
        return returned_dtype(self._topology, dtype, self._compression)

    def encode(self, values: Tensor) -> Tensor:
        return rounded(values, sent_dtype(values.dtype, self._compression))

    def reduce(self, own: Tensor, parts: Tensor, dtype: torch.dtype) -> Tensor:
        parts[self.place].copy_(own)
        return self._compute(parts, dtype)

    def _compute(self, parts: Tensor, dtype: torch.dtype) -> Tensor:
        if self._mean is None:
            return self._compute_rows(parts, dtype)
        terms = parts.to(dtype)
        mean = terms.new_empty(terms.shape[1])
        self._mean.compute(mean, terms.unbind())
        if parts.dtype == dtype:
            return mean
        corrections = subtract(mean, terms, out=terms)
        return rounded(corrections.view(-1), parts.dtype).view(parts.shape)

    def apply(self, out: Tensor, own: Tensor, result: Tensor) -> None:
        if sent_dtype(own.dtype, self._compression) == own.dtype:
            out.copy_(result)
        else:
            torch.add(own, result, out=out)

    def mix_in_memory(self, vectors: Sequence[Tensor], outs: Mapping[int, Tensor]) -> None:
        """Do all steps at once in a `Partition` whose vectors this rank can read.

        Args:
            vectors: the real values of each member.
            outs: where averages are written, by the place of their member; they may be its values.
        """
        assert self._mean
        sent = sent_dtype(vectors[0].dtype, self._compression)
        if sent == vectors[0].dtype:
            results = torch.empty_like(vectors[0])
            self._mean.compute(results, vectors)
        else:
            results = self._compute(torch.stack([rounded(vector, sent) for vector in vectors]), vectors[0].dtype)
        for place, out in outs.items():
            self.apply(out, vectors[place], results if results.dim() == 1 else results[place])

    def _compute_rows(self, parts: Tensor, dtype: torch.dtype) -> Tensor:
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
