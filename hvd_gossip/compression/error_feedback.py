"""Error feedback: what a compressor leaves out of one vector is added to the next."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from hvd_gossip.compression.base import Compressor, check_vector, copy_saturating, empty_vector
from hvd_gossip.compression.registry import compressor
from hvd_gossip.mixing.dtypes import accumulation_dtype

__all__ = ["ErrorFeedback"]


class ErrorFeedback:
    """A compressor C with a residual e that accumulates the compression error.

    Each call computes `p = x + e`, sends C(p) and sets `e <- p - C(p)`, starting from e = 0. No information is lost:
    `sum_t x_t = sum_t C(p_t) + e` holds at all times, up to rounding.

    Use one instance per buffer, because all vectors must have the same length and dtype. For 16-bit vectors, the
    residual is stored in float32 and includes the error of rounding p to 16 bits. A NaN or an infinity stays in the
    residual permanently.

    Args:
        spec: a compressor or its spec string. It must be a contraction, otherwise e grows without bound.

    Attributes:
        compressor: the compressor C. Its `decode` method computes C(p) from the result of `encode`.
        residual: the residual e of shape `[d]`, or None before the first call to `encode`.

    Raises:
        ValueError: the name, an option or a value is unknown, or the compressor is not a contraction.

    Example:
        >>> feedback, decoded = ErrorFeedback("top_k:fraction=0.5"), torch.empty(2)
        >>> x = torch.tensor([1.0, 3.0])
        >>> [feedback.compressor.decode(feedback.encode(x, seed), decoded, seed).tolist() for seed in range(2)]
        [[0.0, 3.0], [0.0, 3.0]]
        >>> feedback.residual.tolist()
        [2.0, 0.0]

    Source: Karimireddy, Rebjock, Stich and Jaggi, Error Feedback Fixes SignSGD and other Gradient Compression Schemes
    (2019), arXiv:1901.09847.
    """

    def __init__(self, spec: str | Compressor) -> None:
        self.compressor = compressor(spec)
        if not self.compressor.is_contraction:
            raise ValueError(
                f"error feedback requires a compressor that is a contraction, but got {spec!r}. Its residual would "
                "grow without bound."
            )
        self.residual: Tensor | None = None

    def encode(self, x: Tensor, seed: int) -> Tensor:
        """Return the payload of x + e and update e. If an error is raised, e is left unchanged.

        Args:
            x: a vector of shape `[d]` that `Compressor.encode` accepts. It is not modified.
            seed: the seed for `Compressor.encode`.

        Returns:
            A uint8 vector of `compressor.nbytes(d, x.dtype)` bytes.

        Raises:
            ValueError: `Compressor.encode` rejects x or the seed, or the length or dtype of x does not match the
                residual.
        """
        check_vector(x)
        corrected = self._residual_for(x) + x.detach()
        rounded = corrected
        if corrected.dtype != x.dtype:
            rounded = copy_saturating(empty_vector(len(x), x.dtype), corrected)
        payload = self.compressor.encode(rounded, seed)
        self.residual = corrected.sub_(self.compressor.decode(payload, empty_vector(len(x), x.dtype), seed))
        return payload

    def _residual_for(self, x: Tensor) -> Tensor:
        """Return the residual, zeros before the first vector, after checking that x fits it."""
        dtype = accumulation_dtype(x.dtype)
        residual = torch.zeros(len(x), dtype=dtype, device="cpu") if self.residual is None else self.residual
        if (len(residual), residual.dtype) != (len(x), dtype):
            raise ValueError(
                f"expected {len(residual)} entries to match the residual in {residual.dtype}, but got {len(x)} "
                f"entries of {x.dtype}. Use one ErrorFeedback for each buffer."
            )
        return residual

    def state_dict(self) -> dict[str, Tensor]:
        """Return a copy of the state: `{"residual": e}`, or an empty dict before the first vector."""
        return {} if self.residual is None else {"residual": self.residual.clone()}

    def load_state_dict(self, state_dict: Mapping[str, Tensor]) -> None:
        """Restore the state from a copy of the tensors in `state_dict`.

        Args:
            state_dict: the result of an earlier call to `state_dict`.

        Raises:
            ValueError: there are unknown keys, or the residual is not a vector.
        """
        if set(state_dict) - {"residual"}:
            raise ValueError(
                f"state_dict must be empty or have only the key 'residual', but got keys {sorted(state_dict)}."
            )
        residual = state_dict.get("residual")
        if residual is not None:
            check_vector(residual)
        self.residual = None if residual is None else residual.clone()
