"""A graph given by its mixing matrix."""

from __future__ import annotations

import hashlib
from collections.abc import Hashable

import numpy as np
import scipy

from hvd_gossip.graphs.topologies.base import Row, Topology
from hvd_gossip.graphs.topologies.rounding import undo_rounding

__all__ = ["MatrixTopology"]


class MatrixTopology(Topology):
    """A graph given by its mixing matrix W.

    Args:
        name: a name for the graph.
        matrix: W, anything that scipy converts to a CSR array of shape [n, n]; finite, not negative, rows sum to 1.
            Weights that miss this sum because they were rounded, as 0.333 or in float32, are corrected.
        key: the edge key of another topology that has the same edges (default: a digest of the edges).

    Raises:
        ValueError: the matrix is not square, has a negative or non-finite weight, or a row that does not sum to 1.

    Example:
        >>> MatrixTopology("pair", [[0.5, 0.5], [0.5, 0.5]]).row(0).sources.tolist()
        [1]
    """

    def __init__(
        self, name: str, matrix: scipy.sparse.sparray | np.ndarray | list[list[float]], key: Hashable | None = None
    ) -> None:
        weights = scipy.sparse.csr_array(matrix)
        if weights.dtype.kind not in "biuf":
            raise ValueError(f"graph {name!r}: got weights of type {weights.dtype}, expected real numbers")
        self._matrix = scipy.sparse.csr_array(weights, dtype=np.float64, copy=True)
        super().__init__(name, self._matrix.shape[0])
        self._check()
        self._correct_sums()
        self._matrix.sum_duplicates()
        self._matrix.sort_indices()
        self._matrix.eliminate_zeros()
        self._columns: scipy.sparse.csc_array | None = None
        self._key = key

    def _check(self) -> None:
        if self._matrix.shape != (self.n, self.n):
            raise ValueError(f"graph {self.name!r}: got a matrix of shape {self._matrix.shape}, expected a square one")
        if not np.all(np.isfinite(self._matrix.data)) or np.any(self._matrix.data < 0):
            raise ValueError(f"graph {self.name!r}: weights must be finite and not negative")

    def _correct_sums(self) -> None:
        sums = self._matrix.sum(axis=1)
        worst = int(np.argmax(np.abs(sums - 1)))
        if abs(sums[worst] - 1) <= 1e-12 * self.n:
            return
        corrected = undo_rounding(self._matrix, np.ones(self.n, dtype=bool))
        if corrected is None:
            raise ValueError(
                f"graph {self.name!r}: row {worst} sums to {float(sums[worst])!r}, expected 1; W[i, j] is the weight "
                "that i gives to what it receives from j"
            )
        self._matrix = corrected

    def row(self, rank: int) -> Row:
        self.check_rank(rank)
        if self._columns is None:
            self._columns = self._matrix.tocsc()
        begin, end = self._matrix.indptr[rank : rank + 2]
        sources = self._matrix.indices[begin:end].astype(np.int64)
        weights = self._matrix.data[begin:end]
        others = sources != rank
        begin, end = self._columns.indptr[rank : rank + 2]
        destinations = np.sort(self._columns.indices[begin:end].astype(np.int64))
        self_weight = float(weights[~others].sum())
        return Row(self_weight, sources[others], weights[others], destinations[destinations != rank])

    @property
    def edge_key(self) -> Hashable:
        if self._key is not None:
            return self._key
        # Self-weights are no edges, so the diagonal must not enter the key.
        edges = self._matrix.tocoo()
        pairs = np.stack(edges.coords).astype("<i8")[:, edges.row != edges.col]
        digest = hashlib.blake2b(pairs.tobytes(), digest_size=16)
        return (self.n, digest.hexdigest())

    def fingerprint(self) -> bytes:
        digest = hashlib.blake2b(super().fingerprint(), digest_size=16)
        for part in (self._matrix.indptr, self._matrix.indices):
            digest.update(part.astype("<i8").tobytes())
        digest.update(self._matrix.data.astype("<f8").tobytes())
        return digest.digest()

    def max_nnz(self) -> int:
        return int(self._matrix.nnz)

    def matrix(self) -> scipy.sparse.csr_array:
        return self._matrix.copy()
