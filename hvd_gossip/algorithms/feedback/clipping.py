"""Clipping by norm for optimizers such as SGD, whose update is proportional to the gradient.

Allreduce clips the mean gradient. A replica's own gradient is longer, because of its noise, so clipping it shortens the
steps too much. Replicas that average in every step therefore all use the factor that clips their mean gradient. They
find its norm from a *sketch*: each replica adds its values into 1,024 sums, with random signs that all of them share.
The mean of the sketches is the sketch of the mean gradient, and has about its norm.

That factor alone would let one replica with an outlier take a step of n times the limit, which a sparse graph cannot
absorb. So a replica whose gradient is far longer than those of the others clips it further.

Other replicas cannot wait for each other in a step, and get a gain instead. If clipping shrinks their gradients by a
factor c, it is `min(1/c, sqrt(mean_i |g_i|^2 / |mean_i g_i|^2))`, from earlier steps.

Source: Charikar et al., Finding Frequent Items in Data Streams (2002), for the sketch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback.gain import TOLERANCE
from hvd_gossip.graphs.seeds import generator
from hvd_gossip.utils import accelerator

__all__ = ["REPORT_LENGTH", "Clipping", "clip_factor", "common_factors", "report", "sketch"]

SUMS = 1024
"""The length of a sketch. Its norm has a standard error of 2 %."""
REPORT_LENGTH = SUMS + 5
MAX_OWN_NORM = 4
"""A clipped gradient is at most this multiple of the limit, or of the replicas' mean clipped norm if that is larger."""
CHUNK = 1 << 22
"""The number of values that are copied and added up at a time."""
DECAY = 0.9
"""Per step, of the running means. Clipping forgets earlier gradients at once, so this only smooths the estimate."""


def clip_factor(norm: Tensor, limit: float | Tensor) -> Tensor:
    """Return the factor by which `clip_grad_norm_` multiplies a gradient of this norm."""
    return (limit / (norm + 1e-6)).clamp(max=1)


@cache
def signs_on(device: torch.device) -> Tensor:
    """Return random signs, which are the same in all processes."""
    bits = generator("signs of a sketch", 0).randint(2, size=CHUNK, dtype=np.int8)
    with torch.inference_mode(False):
        return accelerator.to_device(torch.from_numpy(2 * bits - 1), device)


def chunks_of(matrices: Sequence[Tensor], start: int) -> Iterator[tuple[list[Tensor], int, int]]:
    """Yield the columns of some matrices in lists that end at multiples of `CHUNK`, with their start and end."""
    pieces: list[Tensor] = []
    end = start
    for matrix in matrices:
        while matrix.shape[1] >= (room := CHUNK - end % CHUNK):
            end += room
            yield [*pieces, matrix[:, :room]], start, end
            matrix = matrix[:, room:]
            pieces = []
            start = end
        pieces.append(matrix)
        end += matrix.shape[1]
    yield pieces, start, end


def sketch(matrices: Sequence[Tensor], dtype: torch.dtype, start: int = 0) -> Tensor:
    """Return the sketches of some replicas, `[replicas, SUMS]`.

    Args:
        matrices: the real values of each gradient, with a row for each replica. They are on one device.
        dtype: the dtype of the sums.
        start: the number of values that precede these, and count as zeros.

    Example:
        >>> round(float(sketch([torch.ones(1, 1_000_000)], torch.float32).norm()), -2)
        1000.0
    """
    rows = len(matrices[0])
    sums = matrices[0].new_zeros(rows, SUMS, dtype=dtype)
    for pieces, first, end in chunks_of(matrices, start):
        index, offset = divmod(first, CHUNK)
        zeros = pieces[0].new_zeros(rows, SUMS)
        values = torch.cat([zeros[:, : first % SUMS], *pieces, zeros[:, : -end % SUMS]], dim=1)
        signs = signs_on(values.device)
        values *= signs.narrow(0, offset - offset % SUMS, values.shape[1])
        own = values.view(rows, values.shape[1] // SUMS, SUMS).sum(dim=1, dtype=dtype)
        if index:
            # Further signs for each chunk keep similar layers from adding up.
            own *= signs.narrow(0, index * SUMS % CHUNK, SUMS)
        sums += own
    return sums


def report(sketches: Tensor, norms: Tensor, limit: float | Tensor) -> Tensor:
    """Return what some replicas contribute to `common_factors`. It is zero for those with a NaN or an infinity.

    Args:
        sketches: the sketches of their gradients before clipping.
        norms: the norms by which these would be clipped, `[replicas]`.
        limit: the largest norm.
    """
    ones = torch.ones_like(norms)
    # Unlike norms, their squares add up over shards and replicas in either order.
    numbers = torch.stack([sketches.square().sum(dim=1), norms.square(), norms, ones * limit, ones], dim=1)
    reports = torch.cat([sketches, numbers], dim=1)
    return reports.where(numbers.isfinite().all(dim=1, keepdim=True), 0)


def common_factors(means: Tensor, norms: Tensor, add_shards: Callable[[Tensor], object] = id) -> Tensor:
    """Return for each replica the factor that clips the mean gradient, or a smaller one for an outlier.

    The sketches only tell how much shorter the mean gradient is than those of the replicas. That ratio also carries
    over to other norms than L2, and to parameters of other optimizers that the script has clipped in the same call.

    Args:
        means: the mean of all replicas' reports, `[rows, REPORT_LENGTH]`.
        norms: the norms of the replicas. They broadcast with the rows.
        add_shards: sums a tensor in place over the ranks that hold the shards of a replica.
    """
    own_square, norm_square, mean_norm, limit, part = means[:, SUMS:].unbind(dim=1)
    squares = torch.stack([means[:, :SUMS].square().sum(dim=1), own_square])
    add_shards(squares)
    norm = (squares[0] / squares[1] * norm_square).sqrt()
    factors = clip_factor(norm, limit / part).nan_to_num(1.0)
    own_limits = MAX_OWN_NORM * torch.maximum(limit, factors * mean_norm) / part
    return torch.fmin(factors, clip_factor(norms, own_limits))


@dataclass
class Clipping:
    """Running means over all replicas.

    Attributes:
        shrinkage: of c.
        noise: of the ratio of the norms, `sqrt(mean_i |g_i|^2 / |mean_i g_i|^2)`.
    """

    shrinkage: float = 1.0
    noise: float = 1.0

    @property
    def gain(self) -> float:
        """The factor for the clipped gradients; 1 if nothing is clipped."""
        gain = min(1 / self.shrinkage, self.noise)
        return gain if gain >= 1 + TOLERANCE else 1.0

    def update(self, shrinkage: float, squares: np.ndarray, steps: int, replicas: int) -> None:
        """Take a measurement into account.

        Args:
            shrinkage: the mean c of the replicas.
            squares: the mean squared norm of their gradients, and the squared norm of the mean gradient.
            steps: the number of steps that the measurement stands for.
            replicas: their number.
        """
        local, mean = squares.tolist()
        weight = 1 - DECAY**steps
        self.shrinkage += weight * (shrinkage - self.shrinkage)
        if mean:
            self.noise += weight * (min(local / mean, replicas) ** 0.5 - self.noise)
