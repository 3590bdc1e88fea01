"""What all operations share: submission, handles, and tensors on their way to main memory and back.

An operation checks its arguments and returns a `Plan`. `run` and `start` give it to the coordinator of a process set,
which lets it act once all ranks ask for the same. Where there is a grouped form, the plan is that of a list, and the
operation on one tensor is that on a list of one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives.coordinator import Handle
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, coordinator_of
from hvd_gossip.comm.runtime.progress_thread import result_of
from hvd_gossip.torch.compression import compress
from hvd_gossip.torch.sharded.mesh import is_sharded
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.tensors import contiguous_values

__all__ = [
    "capture",
    "check_dense",
    "check_list",
    "check_rows",
    "deliver",
    "describe",
    "describe_rows",
    "of_one",
    "overwrite",
    "plan_each",
    "poll",
    "run",
    "start",
    "synchronize",
    "unexpanded",
    "with_compression",
]


def run(process_set: ProcessSet, kind: str, name: str | None, prepare: Callable[[], Plan]) -> Any:
    """Return the result of an operation of all ranks of a set; an error on one rank is raised on all.

    Args:
        process_set: the ranks.
        kind: the operation in one word.
        name: the same on all ranks.
        prepare: check the arguments.
    """
    coordinator = coordinator_of(process_set)
    return coordinator.wait(coordinator.submit(kind, name, prepare))


def start(process_set: ProcessSet, kind: str, name: str | None, prepare: Callable[[], Plan]) -> Handle:
    """Start an operation in the background, and return its handle; arguments as for `run`.

    Tensors must not change until then.

    Raises:
        ValueError: the arguments are wrong; other ranks learn of it when they synchronize.
    """
    coordinator = coordinator_of(process_set)
    operation = coordinator.submit(kind, name, prepare)
    coordinator.start(operation)
    if operation.cause is not None:
        raise operation.cause
    return Handle(operation, coordinator)


def poll(handle: Handle) -> bool:
    """Return whether an asynchronous operation has finished, so that `synchronize` will not block."""
    return check_handle(handle).done()


def synchronize(handle: Handle) -> Tensor:
    """Wait for an asynchronous operation to finish, and return its result or raise its error."""
    return result_of(check_handle(handle))


def check_handle(handle: Any) -> Handle:
    """Return a handle.

    Raises:
        ValueError: it is something else.
    """
    if not isinstance(handle, Handle):
        raise ValueError(f"Expected a handle returned by an _async or _nonblocking operation, but got {handle!r}.")
    return handle


def plan_each(
    text: str, tensors: Sequence[Tensor], exchange: Callable[[Any, Tensor], Tensor], in_place: bool = False
) -> Plan:
    """Return the plan that calls `exchange(comm, values)` for each tensor, and delivers the results."""
    values = [capture(tensor) for tensor in tensors]

    def finish(results: Sequence[Tensor]) -> tuple[Tensor, ...]:
        return tuple(deliver(result, tensor, in_place) for result, tensor in zip(results, tensors, strict=True))

    def act(comm: Any) -> list[Tensor]:
        return [exchange(comm, value()) for value in values]

    return Plan(text, act, accelerator.handed_over(finish, tensors))


def of_one(plan: Plan) -> Plan:
    """Return the plan for a list of one tensor with this tensor's result in place of a list."""
    return plan._replace(finish=lambda results: plan.finish(results)[0])


def with_compression(
    compression: Any, tensors: Sequence[Tensor], function: Callable[..., Any], *arguments: Any
) -> list[Tensor]:
    """Return the decompressed results of `function(*arguments, *compressed tensors)`."""
    pairs = [compress(compression, tensor) for tensor in check_list(tensors)]
    results = function(*arguments, *[sent for sent, _ in pairs])
    return [restore(result) for (_, restore), result in zip(pairs, results, strict=True)]


def check_list(tensors: Any) -> Sequence[Any]:
    """Return a list of tensors.

    Raises:
        ValueError: it is something else.
    """
    if not isinstance(tensors, Sequence) or not tensors:
        raise ValueError(f"tensors must be a non-empty list of tensors, but got {type(tensors).__name__}.")
    return tensors


def check_dense(tensor: Any, in_place: bool = False) -> None:
    """Check that this is a tensor with values in memory.

    Raises:
        ValueError: it is something else, or is to be written in place though some of its elements share memory.
    """
    if not isinstance(tensor, Tensor):
        raise ValueError(f"Expected a tensor, but got {type(tensor).__name__}.")
    if is_sharded(tensor):
        raise ValueError("Expected a plain tensor, but got a DTensor. Use to_local() or full_tensor().")
    if tensor.is_nested:
        raise ValueError("Expected a dense tensor, but got a nested tensor. Use unbind() or to_padded_tensor().")
    if tensor.layout != torch.strided or tensor.is_quantized or tensor.device.type == "meta":
        kind = "quantized" if tensor.is_quantized else f"{tensor.layout} on {tensor.device.type}"
        raise ValueError(f"Expected a dense tensor, but got one that is {kind}. Use to_dense() or dequantize().")
    if in_place and unexpanded(tensor).numel() < tensor.numel():
        raise ValueError(
            "Cannot write in place to an expanded tensor, whose elements share memory. Use clone() or the "
            "out-of-place operation."
        )


def check_rows(tensor: Any) -> None:
    """Check that this is a tensor with values in memory and a first dimension.

    Raises:
        ValueError: it is something else.
    """
    check_dense(tensor)
    if tensor.dim() == 0:
        raise ValueError("Expected a tensor with a first dimension, but got a scalar. Use tensor.reshape(1).")


def describe(tensor: Tensor) -> str:
    """Return dtype and shape of a tensor in words, which are the same on all ranks."""
    return f"{str(tensor.dtype).removeprefix('torch.')} of shape {tuple(tensor.shape)}"


def describe_rows(tensor: Tensor) -> str:
    """Return dtype and shape of the rows of a tensor in words; ranks may have different numbers of rows."""
    return f"{str(tensor.dtype).removeprefix('torch.')}, rows of shape {tuple(tensor.shape[1:])}"


def unexpanded(tensor: Tensor) -> Tensor:
    """Return a view that can be written, of one slice of each expanded dimension; other tensors as they are."""
    if tensor.layout != torch.strided or 0 not in tensor.stride():
        return tensor
    return tensor[tuple(slice(None if step else 1) for step in tensor.stride())]


def capture(tensor: Tensor) -> Callable[[], Tensor]:
    """Return a function that gives the tensor's values in main memory, contiguous; they may be the tensor itself."""
    values = contiguous_values(tensor)
    if accelerator.has_streams(values):
        return accelerator.handed_over(values.cpu, [values])
    on_host = values.to("cpu")
    return lambda: on_host


def deliver(values: Tensor, tensor: Tensor, in_place: bool) -> Tensor:
    """Return values on the device of a tensor, or write them into it and return it."""
    if not in_place:
        return values.to(tensor.device, copy=values.data_ptr() == tensor.data_ptr())
    # Autograd does not see this, as in Horovod: gradients and parameters are written between two passes.
    overwrite(tensor.data, values)
    return tensor


def overwrite(tensor: Tensor, values: Tensor) -> None:
    """Copy values into a tensor that needs no gradient, also from a thread that is not in the caller's mode."""
    if tensor.is_inference():
        with torch.inference_mode():
            tensor.copy_(values)
    else:
        tensor.copy_(values)
