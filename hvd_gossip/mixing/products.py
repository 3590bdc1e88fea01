"""Products at the full precision of their dtype, whatever the script has chosen for its model.

Autocast rounds the factors of a product to 16 bits, and so do TF32 and oneDNN's bfloat16 mode. That suits a forward
pass, but replicas often differ by less than this rounding. Autocast belongs to a thread, so we turn it off. The other
settings belong to the process, and changing them would reach the script's other threads. Where they apply, we compute
in float64 instead, which no setting affects.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.utils.autocast import without_autocast

__all__ = ["add_product_", "matmul", "vecdot"]

BLOCK_VALUES = 1 << 22
"""The most values of a matrix that are converted to float64 at a time."""


def matmul(a: Tensor, b: Tensor, out: Tensor | None = None) -> Tensor:
    """Return the product of two matrices, of which the first may be sparse.

    Example:
        >>> with torch.autocast("cpu"):
        ...     matmul(torch.tensor([[1.0, 1.0]]), torch.tensor([[1024.0], [1.0]]))
        tensor([[1025.]])
    """
    if not rounds_factors(a):
        with without_autocast():
            return torch.mm(a, b, out=out)
    result = b.new_empty(len(a), b.shape[1]) if out is None else out
    for block, product in wide_products(result, a, b):
        block.copy_(product)
    return result


def add_product_(matrix: Tensor, a: Tensor, b: Tensor, alpha: float) -> None:
    """Add `alpha * a @ b` to a matrix in place."""
    if not rounds_factors(a):
        # Autocast leaves operations in place alone.
        matrix.addmm_(a, b, alpha=alpha)
        return
    for block, product in wide_products(matrix, a, b):
        block.add_(product, alpha=alpha)


def vecdot(a: Tensor, b: Tensor) -> Tensor:
    """Return the dot products along the last dimension. TF32 does not apply to them."""
    with without_autocast():
        return torch.linalg.vecdot(a, b)


def rounds_factors(matrix: Tensor) -> bool:
    """Return whether the settings of the process let PyTorch round this matrix in a product."""
    if matrix.dtype not in (torch.float32, torch.complex64) or matrix.layout != torch.strided:
        return False
    backend: Any = {"cpu": torch.backends.mkldnn, "cuda": torch.backends.cuda}.get(matrix.device.type)
    # This also reflects the older settings, whose own getters raise an error once a script has used the newer ones.
    return backend is not None and backend.matmul.fp32_precision not in ("ieee", "none")


def wide_products(result: Tensor, a: Tensor, b: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield views of the blocks of `result`, each with its part of `a @ b` in double precision."""
    dtype = torch.promote_types(a.dtype, torch.float64)
    inner = max(1, len(b))
    height = max(1, min(len(a), BLOCK_VALUES // inner))
    width = max(1, BLOCK_VALUES // max(inner, height))
    for rows, results in zip(a.split(height), result.split(height), strict=True):
        wide_rows = rows.to(dtype)
        for columns, block in zip(b.split(width, dim=1), results.split(width, dim=1), strict=True):
            yield block, torch.mm(wide_rows, columns.to(dtype))
