"""The exchange of gradients, for algorithms that average or transform them."""

from __future__ import annotations

from collections.abc import Callable

import torch

from hvd_gossip.mixing.base import Buffers
from hvd_gossip.mixing.flat_buffers import FlatGradients
from hvd_gossip.torch.engine.mixing.buffers import ParameterBuffers
from hvd_gossip.torch.engine.non_finite import SharedOverflow

__all__ = ["GradientExchange"]


class GradientExchange:
    """Gathers the gradients in flat buffers, lets an algorithm replace them, and gives them back to the parameters.

    Args:
        buffers: hold the parameters.
        scale: the factor of exchanged gradients, which is n for a sum and otherwise 1.

    Attributes:
        shared_overflow: lets ranks that step with the same gradient skip the same steps.
    """

    def __init__(self, buffers: ParameterBuffers, scale: int) -> None:
        self._buffers = buffers
        self._parameters = buffers.parameters
        self._scale = scale
        self._flat: FlatGradients | None = None
        self.shared_overflow = SharedOverflow()

    def reset(self) -> None:
        """Drop the buffers, because the parameters have changed."""
        self._flat = None

    def discard(self) -> None:
        """Remove this rank's gradients, so that it contributes zeros."""
        for parameter in self._parameters.find_trained():
            parameter.grad = None

    def run(self, transform: Callable[[Buffers], None], is_shared: bool, overflow: bool) -> None:
        """Replace the gradients.

        Args:
            transform: changes the flat gradients in place.
            is_shared: whether the result is a mean that several ranks step with.
            overflow: whether the `GradScaler` of this rank has found an overflow.
        """
        if self._flat is None:
            self._flat = self._buffers.flat.build_gradients()
        parameters = self._parameters.tensors if is_shared else []
        with_graph = [(p, p.grad) for p in parameters if p.grad is not None and p.grad.requires_grad]
        buffers = self._flat.gather()
        self.shared_overflow.before_average(buffers, overflow)
        transform(buffers if is_shared else self._flat.values)
        if self._scale != 1:
            torch._foreach_mul_(buffers, self._scale)
        if is_shared:
            self.shared_overflow.after_average(buffers)
        self._flat.scatter(is_shared)
        # Optimizers such as AdaHessian differentiate the gradients of `backward(create_graph=True)` again.
        for parameter, gradient in with_graph:
            assert parameter.grad is not None
            if parameter.grad is not gradient:
                gradient.data = parameter.grad
                parameter.grad = gradient
