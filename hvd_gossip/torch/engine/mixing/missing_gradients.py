"""Gradients of zeros for parameters that only other ranks have used in a step, as with Horovod.

A rank that skipped such a parameter would keep its part of the mean momentum from moving the model.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import torch
from torch import Tensor

from hvd_gossip.comm.transport.headers import Header, LateHeaders

__all__ = ["MissingGradients"]


class MissingGradients:
    """Tells all ranks which gradients this one has. Only a rank that lacks a gradient needs the answer."""

    def __init__(self, headers: LateHeaders) -> None:
        self._headers = headers
        self._unread: deque[Header] = deque(maxlen=16)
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
        is_sparse = [gradient is not None and gradient.is_sparse for gradient in gradients]
        is_dense = [gradient is not None and not sparse for gradient, sparse in zip(gradients, is_sparse, strict=True)]
        is_needed = not skips and any(gradient is None for gradient in gradients)
        # A nonblocking allreduce advances only inside MPI, so the others must not go on computing while a rank waits.
        waits = is_needed or self._is_needed_elsewhere
        header = self._headers.send({"is_needed": is_needed}, {}, is_dense + is_sparse, waits=waits)
        if header is None:
            return
        self._unread.append(header)
        while self._unread and self._unread[0].has_arrived:
            self._is_needed_elsewhere = self._unread.popleft().any("is_needed")
        if not is_needed:
            return
        bits = header.bits()
        for parameter, dense, sparse in zip(parameters, bits, bits[len(parameters) :], strict=False):
            if (dense or sparse) and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter) if dense else sparse_zeros(parameter)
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
