"""Python objects from one rank to all, and from all to all."""

from __future__ import annotations

import pickle
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.collectives import exchanges
from hvd_gossip.comm.collectives.operation import Plan
from hvd_gossip.comm.collectives.process_set import ProcessSet, global_process_set, place_of
from hvd_gossip.torch.collective_ops.allgather import plan_allgather
from hvd_gossip.torch.collective_ops.submission import run

__all__ = ["allgather_object", "broadcast_object"]


def broadcast_object(
    obj: Any = None, root_rank: int = 0, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Any:
    """Return the object of rank `root_rank` on every rank.

    Args:
        obj: any object that pickle takes; other ranks than the root may leave it out.
        root_rank: whose object it is, by `hvd.rank()` there.
        name: the same on all ranks; operations without a name are matched by their order.
        process_set: the ranks.

    Raises:
        ValueError: on every rank, when roots differ between ranks, there is no such root, a rank has joined, or pickle
            does not take the object.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.broadcast_object({"epoch": 3})
        {'epoch': 3}
    """

    def prepare() -> Plan:
        root = place_of("root_rank", root_rank, process_set)
        data = dump(obj) if root == process_set.rank() else b""
        text = f"hvd.broadcast_object from root_rank = {root_rank}"
        return Plan(text, lambda comm: exchanges.broadcast_buffer(comm, data, root), pickle.loads)

    return run(process_set, "broadcast_object", name, prepare)


def allgather_object(obj: Any, name: str | None = None, process_set: ProcessSet = global_process_set) -> list[Any]:
    """Return the objects of all ranks, by rank.

    Args:
        obj: any object that pickle takes.
        name: the same on all ranks; operations without a name are matched by their order.
        process_set: the ranks.

    Raises:
        ValueError: on every rank, when one has joined, or pickle does not take an object.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> hvd.allgather_object({"rank": hvd.rank()})[0]
        {'rank': 0}
    """

    def prepare() -> Plan:
        data = torch.frombuffer(bytearray(dump(obj)), dtype=torch.uint8)
        return plan_allgather("allgather_object", [data, torch.tensor([len(data)])])

    gathered: Tensor
    gathered, lengths = run(process_set, "allgather_object", name, prepare)
    return [pickle.loads(part.numpy()) for part in gathered.split(lengths.tolist())]


def dump(obj: Any) -> bytes:
    """Return an object as bytes.

    Raises:
        ValueError: pickle does not take it.
    """
    try:
        return pickle.dumps(obj)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise ValueError(
            f"got an object that pickle cannot send ({error}): use a function defined at module level instead of a "
            "lambda or a local function, and leave out open files and locks"
        ) from error
