"""Tensors, ranks and weights as neighbor operations take them, with checks."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from numbers import Integral
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.mixing.dtypes import accumulation_dtype, is_inexact

__all__ = [
    "apply_to_vector",
    "check_averageable",
    "check_dense",
    "check_rows",
    "check_writable",
    "contiguous_values",
    "describe",
    "describe_name",
    "describe_rows",
    "one_of",
    "overwrite",
    "parse_rank",
    "parse_scales",
    "parse_weight",
    "parse_weights",
    "unexpanded",
]


def check_dense(tensor: Any) -> None:
    """Check that this is a tensor with values in memory.

    Raises:
        ValueError: it is something else.
    """
    if not isinstance(tensor, Tensor):
        raise ValueError(f"got {type(tensor).__name__}: expected a tensor")
    if tensor.is_nested:
        raise ValueError("got a nested tensor: expected a dense one; use unbind() or to_padded_tensor()")
    if tensor.layout != torch.strided or tensor.is_quantized or tensor.device.type == "meta":
        kind = "quantized" if tensor.is_quantized else f"{tensor.layout} on {tensor.device.type}"
        raise ValueError(f"got a tensor that is {kind}: expected a dense one; use to_dense() or dequantize()")


def check_averageable(tensor: Any, in_place: bool = False) -> None:
    """Check that a tensor can be averaged.

    Raises:
        ValueError: it has no floating-point or complex numbers, or cannot be written in place.
    """
    check_dense(tensor)
    if not is_inexact(tensor):
        raise ValueError(f"got {tensor.dtype}: expected a tensor of floating-point or complex numbers; use float()")
    if in_place:
        check_writable(tensor)


def check_writable(tensor: Tensor) -> None:
    """Check that a tensor can be written in place.

    Raises:
        ValueError: some of its elements share memory.
    """
    if tensor.numel() and any(step == 0 and size > 1 for step, size in zip(tensor.stride(), tensor.shape, strict=True)):
        raise ValueError("got an expanded tensor, whose elements share memory: use clone(), or the form not in place")


def check_rows(tensor: Any) -> None:
    """Check that this is a tensor with values in memory and a first dimension.

    Raises:
        ValueError: it is something else.
    """
    check_dense(tensor)
    if tensor.dim() == 0:
        raise ValueError("got a tensor without a first dimension: use tensor.reshape(1)")


def describe(tensor: Tensor) -> str:
    """Return dtype and shape of a tensor in words, which are the same on all ranks."""
    return f"{str(tensor.dtype).removeprefix('torch.')} of shape {tuple(tensor.shape)}"


def describe_name(name: str | None) -> str:
    """Return the name of an operation as it follows its description; nothing if it has none."""
    return "" if name is None else f", name {name!r}"


def describe_rows(tensor: Tensor) -> str:
    """Return dtype and shape of the rows of a tensor in words; ranks may have different numbers of rows."""
    return f"{str(tensor.dtype).removeprefix('torch.')}, rows of shape {tuple(tensor.shape[1:])}"


def contiguous_values(tensor: Tensor) -> Tensor:
    """Return the tensor's values in contiguous memory; lazy conjugates and negatives are computed."""
    return tensor.detach().resolve_conj().resolve_neg().contiguous()


def unexpanded(tensor: Tensor) -> Tensor:
    """Return a view that can be written, of one slice of each expanded dimension; other tensors as they are."""
    if tensor.layout != torch.strided or 0 not in tensor.stride():
        return tensor
    return tensor[tuple(slice(None if step else 1) for step in tensor.stride())]


def overwrite(tensor: Tensor, values: Tensor) -> None:
    """Copy values into a tensor that needs no gradient, also from a thread that is not in the caller's mode."""
    if tensor.is_inference():
        with torch.inference_mode():
            tensor.copy_(values)
    else:
        tensor.copy_(values)


def apply_to_vector(tensor: Tensor, in_place: bool, function: Callable[[Tensor], None]) -> Tensor:
    """Let a function change a tensor as a flat vector: the tensor itself, or a copy of it; return what was changed."""
    if torch.is_inference_mode_enabled():
        # The function may keep buffers for later calls, which could not write to inference tensors.
        with torch.inference_mode(False):
            return apply_to_vector(tensor, in_place, function)
    out = tensor.detach() if in_place else tensor.detach().clone()
    values = contiguous_values(out)
    if values.element_size() == 1 or values.dtype == torch.complex32:
        # The kernels know neither 8-bit floats nor complex numbers of half precision.
        values = values.to(accumulation_dtype(values.dtype))
    elif values.is_inference():
        values = values.clone()
    function(values.as_strided((values.numel(),), (1,)))
    if values.data_ptr() != out.data_ptr():
        overwrite(out, values)
    return tensor if in_place else out


def one_of(**words: Any) -> Any:
    """Return the value that is given under one of several words for the same thing, or None.

    Raises:
        ValueError: more than one is given.
    """
    given = [word for word, value in words.items() if value is not None]
    if len(given) > 1:
        raise ValueError(f"got both {given[0]} and {given[1]}: give {given[0]} alone")
    return words[given[0]] if given else None


def parse_weight(name: str, value: Any) -> float:
    """Return a weight as a finite number.

    Raises:
        ValueError: it is something else.
    """
    try:
        number = math.nan if isinstance(value, str | bytes | bool) else float(value)
    except (TypeError, ValueError, RuntimeError):
        number = math.nan
    if not math.isfinite(number):
        raise ValueError(f"got {name} = {value!r}: expected a finite number")
    return number


def parse_rank(name: str, value: Any) -> int:
    """Return a rank as an int.

    Raises:
        ValueError: it is no whole number.
    """
    if isinstance(value, bool) or not isinstance(value, Integral):
        raise ValueError(f"got {name} {value!r}: expected the number of a rank")
    return int(value)


def parse_weights(name: str, value: Any) -> dict[int, float]:
    """Return weights by rank.

    Raises:
        ValueError: it is no dictionary of ranks and finite numbers.
    """
    if not isinstance(value, Mapping):
        raise ValueError(f"got {name} = {value!r}: expected a dictionary, rank: weight")
    return {
        parse_rank(f"{name} of rank", rank): parse_weight(f"{name}[{rank!r}]", weight) for rank, weight in value.items()
    }


def parse_scales(name: str, value: Any) -> dict[int, float]:
    """Return weights by rank; those of a list of ranks are 1.

    Raises:
        ValueError: it is neither, or a rank occurs twice.
    """
    if isinstance(value, Mapping):
        return parse_weights(name, value)
    if not isinstance(value, Iterable) or isinstance(value, str | bytes | Tensor):
        raise ValueError(f"got {name} = {value!r}: expected a dictionary, rank: weight, or a list of ranks")
    ranks = [parse_rank(f"{name} with", rank) for rank in value]
    if twice := sorted({rank for rank in ranks if ranks.count(rank) > 1}):
        raise ValueError(f"{name} names rank {twice[0]} twice: name each rank once")
    return dict.fromkeys(ranks, 1.0)
