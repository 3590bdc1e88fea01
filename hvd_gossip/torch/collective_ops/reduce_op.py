"""How the values of all ranks become one, under Horovod's names."""

from __future__ import annotations

import math
from typing import Any

from hvd_gossip.comm.collectives.exchanges import Reduction

__all__ = ["Adasum", "Average", "Max", "Min", "Product", "ReduceOp", "Sum", "parse_reduction", "reduction"]


class ReduceOp:
    """A reduction operation, which combines the values of all ranks into one."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __repr__(self) -> str:
        return self.name


Average = ReduceOp("Average")
Sum = ReduceOp("Sum")
Adasum = ReduceOp("Adasum")
Min = ReduceOp("Min")
Max = ReduceOp("Max")
Product = ReduceOp("Product")


def reduction(op: ReduceOp | None, average: bool | None = None) -> ReduceOp:
    """Return the reduction that Horovod's `op` and its older argument `average` mean, for sums and means alone.

    Raises:
        ValueError: both are given, or an operation other than Average and Sum.
    """
    if op is not None and average is not None:
        raise ValueError("`op` cannot be combined with `average`. Pass only `op`.")
    if isinstance(average, ReduceOp | str):
        keyword = "name" if isinstance(average, str) else "op"
        raise ValueError(f"average must be True or False, but got {average!r}. Did you mean {keyword}={average!r}?")
    if op is None:
        return Average if average is None or average else Sum
    if op is Adasum:
        raise ValueError(
            "op must be Average or Sum, but got Adasum. Use op=hvd.Average, and in training multiply the learning "
            "rate by hvd.size()."
        )
    if op not in (Average, Sum):
        raise ValueError(f"op must be Average or Sum, but got {op!r}.")
    return op


def parse_reduction(
    op: ReduceOp | None, average: bool | None = None, prescale_factor: float = 1.0, postscale_factor: float = 1.0
) -> Reduction:
    """Return what `allreduce` does by Horovod's arguments.

    Raises:
        ValueError: both `op` and `average` are given, the operation is none of Horovod's, or a factor is no number.
    """
    name = op.name if average is None and op in (Min, Max, Product) else reduction(op, average).name
    return Reduction(
        name, parse_factor("prescale_factor", prescale_factor), parse_factor("postscale_factor", postscale_factor)
    )


def parse_factor(name: str, value: Any) -> float:
    """Return a factor as a number.

    Raises:
        ValueError: it is none.
    """
    try:
        factor = math.nan if isinstance(value, str | bytes) else float(value)
    except TypeError, ValueError, RuntimeError:
        factor = math.nan
    if math.isnan(factor):
        raise ValueError(f"{name} must be a number, but got {value!r}.")
    return factor
