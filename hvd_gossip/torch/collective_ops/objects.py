"""Python objects from one rank to all, and from all to all."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set, place_of
from hvd_gossip.comm.runtime import mpi as MPI
from hvd_gossip.torch.collective_ops.allgather import plan_allgather
from hvd_gossip.torch.collective_ops.submission import run
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.torch_internals import STORAGE_LOADER, load_storage

__all__ = ["allgather_object", "broadcast_object", "broadcast_to", "load_object"]


def broadcast_object(
    obj: Any = None, root_rank: int = 0, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Any:
    """Return the Python object of `root_rank` on all ranks.

    Tensors on the root's GPU arrive on each rank's current GPU.

    Args:
        obj: Any picklable object. Only the root needs to pass it.
        root_rank: The global `hvd.rank()` of the rank that sends.
        name: The name of the operation, identical on all ranks. Unnamed operations are matched by call order.
        process_set: The ranks that take part.

    Raises:
        ValueError: On every rank, if the roots differ between ranks, the root does not exist, a rank has called `join`,
            or the object cannot be pickled.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.broadcast_object({"epoch": 3})
        {'epoch': 3}
    """
    return broadcast_to(accelerator.current_device, obj, root_rank, name, process_set)


def broadcast_to(
    device: Callable[[], torch.device],
    obj: Any,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Do `broadcast_object`; `device` returns where the tensors of another rank's GPU go, if there are any."""

    def prepare() -> Plan:
        root = place_of("root_rank", root_rank, process_set)
        data = dump(obj) if root == process_set.rank() else b""
        text = f"hvd.broadcast_object from root_rank = {root_rank}"
        return Plan(text, lambda comm: MPI.with_large_objects(comm).bcast(data, root))

    data = run(process_set, "broadcast_object", name, prepare)
    is_own = place_of("root_rank", root_rank, process_set) == process_set.rank()
    return pickle.loads(data) if is_own else Arrival(data, device).load()


def allgather_object(obj: Any, name: str | None = None, process_set: ProcessSet = global_process_set) -> list[Any]:
    """Gather a Python object from every rank into a list, in rank order.

    Tensors on the GPUs of other ranks arrive on this rank's current GPU.

    Args:
        obj: Any picklable object.
        name: The name of the operation, identical on all ranks. Unnamed operations are matched by call order.
        process_set: The ranks that take part.

    Raises:
        ValueError: On every rank, if a rank has called `join`, or an object cannot be pickled.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.allgather_object({"rank": hvd.rank()})[0]
        {'rank': 0}
    """

    def prepare() -> Plan:
        data = torch.frombuffer(bytearray(dump(obj)), dtype=torch.uint8)
        return plan_allgather("allgather_object", [data, torch.tensor([len(data)], device="cpu")])

    gathered: Tensor
    gathered, lengths = run(process_set, "allgather_object", name, prepare)
    parts = [part.numpy() for part in gathered.split(lengths.tolist())]
    return [pickle.loads(part) if rank == process_set.rank() else load_object(part) for rank, part in enumerate(parts)]


class Arrival(pickle.Unpickler):
    """Loads the object of another rank; pickle would put its tensors on the GPU with the number that they had there.

    Args:
        data: its bytes.
        device: returns where they go instead; it is not called for objects without them, since it may start CUDA.
    """

    def __init__(self, data: Any, device: Callable[[], torch.device]) -> None:
        super().__init__(io.BytesIO(data))
        self._device = device

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == STORAGE_LOADER:
            return partial(load_storage, map_location=self._place)
        return super().find_class(module, name)

    def _place(self, storage: Any, location: str) -> Any:
        return storage.to(device=self._device()) if location.startswith("cuda") else None


def load_object(data: Any) -> Any:
    """Return a pickled object, whose GPU tensors arrive on this rank's GPU."""
    return Arrival(data, accelerator.current_device).load()


def dump(obj: Any) -> bytes:
    """Return an object as bytes.

    Raises:
        ValueError: pickle does not take it.
    """
    try:
        return pickle.dumps(obj)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise ValueError(
            f"The object cannot be pickled ({error}). Replace lambdas and local functions with functions defined at "
            "module level, and remove open files and locks."
        ) from error
