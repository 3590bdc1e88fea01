"""How collective operations are submitted: tensors on their way to main memory and back, results and handles."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet
from hvd_gossip.comm.collectives.process_set_table import coordinator_of
from hvd_gossip.torch.neighbor_ops.context import Handle, Pending
from hvd_gossip.torch.neighbor_ops.operands import contiguous_values, overwrite

__all__ = ["capture", "check_list", "deliver", "deliver_all", "of_one", "run", "start"]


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
    return Handle(Pending(coordinator, operation))


def check_list(tensors: Any) -> Sequence[Any]:
    """Return a list of tensors.

    Raises:
        ValueError: it is something else.
    """
    if isinstance(tensors, Tensor) or not isinstance(tensors, Sequence) or not tensors:
        raise ValueError(f"got tensors of type {type(tensors).__name__}: expected a list with a tensor at least")
    return tensors


def capture(tensor: Tensor) -> Callable[[], Tensor]:
    """Return a function that gives the tensor's values in main memory, contiguous; they may be the tensor itself."""
    values = contiguous_values(tensor)
    if not values.is_cuda:
        on_host = values.to("cpu")
        return lambda: on_host
    # The thread that exchanges values waits for those that the device still computes.
    ready = torch.cuda.current_stream(values.device).record_event()

    def fetch() -> Tensor:
        ready.synchronize()
        return values.to("cpu")

    return fetch


def deliver(values: Tensor, tensor: Tensor, in_place: bool) -> Tensor:
    """Return values on the device of a tensor, or write them into it and return it."""
    if not in_place:
        return values.to(tensor.device, copy=values.data_ptr() == tensor.data_ptr())
    # Autograd does not see this, as in Horovod: gradients and parameters are written between two passes.
    overwrite(tensor.data, values)
    return tensor


def deliver_all(tensors: Sequence[Tensor], in_place: bool = False) -> Callable[[Sequence[Tensor]], tuple[Tensor, ...]]:
    """Return a function that applies `deliver` to the values of each of several tensors."""
    return lambda results: tuple(
        deliver(result, tensor, in_place) for result, tensor in zip(results, tensors, strict=True)
    )


def of_one(plan: Plan) -> Plan:
    """Return the plan for a list of one tensor with this tensor's result in place of a list."""
    return plan._replace(finish=lambda results: plan.finish(results)[0])
