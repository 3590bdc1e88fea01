"""Gradients of zeros for parameters that only other ranks have used in a step, as with Horovod.

A rank that skipped such a parameter would keep its part of the mean momentum from moving the model.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.comm.transport.background_means import Mean, RankMeans

__all__ = ["MissingGradients"]


class MissingGradients:
    """Tells all ranks which gradients this one has. Only a rank that lacks a gradient needs the answer.

    Args:
        means: takes the means over all ranks, in the background.
    """

    def __init__(self, means: RankMeans) -> None:
        self._means = means
        self._unread: deque[Mean] = deque(maxlen=16)
        self._is_needed_elsewhere = False
        self._filled: list[Tensor] | None = None

    def fill(self, parameters: Sequence[Tensor], skips: bool = False) -> None:
        """Fill in the missing gradients, unless that has been done in this step. All ranks call this in each step.

        Args:
            parameters: the trained parameters.
            skips: whether this rank takes no step, because its gradients have overflowed.
        """
        if self._filled is not None:
            return
        self._filled = []
        gradients = [None if skips else parameter.grad for parameter in parameters]
        is_present = [gradient is not None for gradient in gradients]
        is_sparse = [gradient is not None and gradient.is_sparse for gradient in gradients]
        mean = self._means.start(np.array(is_present + is_sparse, np.float32).copy)
        self._means.progress()
        self._unread.append(mean)
        is_needed = not skips and not all(is_present)
        # A nonblocking allreduce advances only inside MPI, so the others must not go on computing while a rank waits.
        if is_needed or self._is_needed_elsewhere:
            mean.wait()
        while self._unread and self._unread[0].is_done():
            present, _ = self._unread.popleft().wait().reshape(2, -1)
            self._is_needed_elsewhere = bool((present < 1).any())
        if not is_needed:
            return
        # The mean is NaN if a rank has died, and then nothing is filled in.
        for parameter, present, sparse in zip(parameters, *mean.wait().reshape(2, -1), strict=True):
            if present > 0 and parameter.grad is None:
                parameter.grad = sparse_zeros(parameter) if sparse == present else torch.zeros_like(parameter)
                self._filled.append(parameter)

    def remove(self) -> None:
        """End the step: the script finds the gradients as it has left them."""
        for parameter in self._filled or ():
            parameter.grad = None
        self._filled = None


def sparse_zeros(parameter: Tensor) -> Tensor:
    """Return the sparse gradient of an embedding of which no row was used."""
    indices = parameter.new_empty(1, 0, dtype=torch.int64)
    values = parameter.new_empty(0, *parameter.shape[1:])
    return torch.sparse_coo_tensor(indices, values, parameter.shape, check_invariants=False, device=values.device)
