"""Start and end, ranks, and what this package is built with, under Horovod's names."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable
from typing import Any

from hvd_gossip.comm.collectives import timeline
from hvd_gossip.comm.collectives.process_set import ProcessSet, add_process_sets, prepare_global_set
from hvd_gossip.comm.runtime import children, ports, world
from hvd_gossip.comm.runtime.progress_thread import is_allowed
from hvd_gossip.comm.transport import horovod
from hvd_gossip.comm.transport.torch_group import keep_launch_order
from hvd_gossip.torch.engine.registry import finish_exchanges
from hvd_gossip.torch.neighbor_ops.topology import operations, set_topology
from hvd_gossip.torch.replacements import warn_of_variables

__all__ = [
    "ccl_built",
    "cross_rank",
    "cross_size",
    "cuda_built",
    "ddl_built",
    "gloo_built",
    "gloo_enabled",
    "horovod_built",
    "init",
    "is_homogeneous",
    "is_initialized",
    "local_rank",
    "local_size",
    "mpi_built",
    "mpi_enabled",
    "mpi_threads_supported",
    "nccl_built",
    "rank",
    "rocm_built",
    "shutdown",
    "size",
    "start_timeline",
    "stop_timeline",
]

ports.close_early()


def init(
    comm: Any = None,
    process_sets: Any = None,
    on_failure: str = "abort",
    *,
    topology_fn: Callable[[int], Any] | None = None,
    is_weighted: bool | None = None,
) -> None:
    """Initialize hvd_gossip. Every rank of the communicator must call this function.

    By default, an uncaught exception on any rank ends the whole job from then on.

    In a `multiprocessing` child of a rank, such as a data loader worker, this function starts nothing. With or without
    it, `rank`, `size` and their relatives return the rank's values there, and collective operations raise an error.

    Args:
        comm: An mpi4py communicator, which is duplicated, or a list of ranks. Default: all processes of the job.
        process_sets: A list of `ProcessSet` objects to register. "dynamic" is accepted for compatibility with Horovod.
        on_failure: "continue" enables fault tolerance: when a rank dies, the others keep training, and `rank()` and
            `size()` change.
        topology_fn: As in BlueFog, a function that takes the number of ranks and returns the graph for `set_topology`.
        is_weighted: Passed to `set_topology`.

    Raises:
        RuntimeError: If the launcher started several processes, but MPI sees only one.
        ValueError: If `comm` is not a communicator that contains this process, or MPI does not support the requested
            fault tolerance.
    """
    if on_failure == "replace":
        raise ValueError("on_failure='replace' is only supported by hvd-gossip train. Use 'continue' in a script.")
    if callable(comm):
        raise ValueError("comm must be a communicator, but got a function. To set a graph, call init(topology_fn=...).")
    if children.parent_rank:
        init_child(children.parent_rank, process_sets)
        return
    is_list = isinstance(comm, Iterable) and not hasattr(comm, "Dup")
    if is_list and (ranks := list(comm)):
        world.start_on(ranks, on_failure)
    else:
        world.start(None if is_list else comm, on_failure)
    keep_launch_order()
    complete_horovod_variables()
    prepare_global_set()
    if world.current().recovery is None:
        # All ranks are here now; later one may ask for its neighbors, or two may gossip, without the others.
        operations()
    if process_sets is not None and process_sets != "dynamic":
        add_process_sets(process_sets)
    if topology_fn is not None:
        set_topology(topology_fn(size()), is_weighted)
    if rank() == 0:
        warn_of_variables()


def init_child(parent: children.ParentRank, process_sets: Any) -> None:
    """Let a child that imports the script again ask for the numbers of its rank, also within these process sets."""
    parent.is_freed = False
    if isinstance(process_sets, Iterable):
        for number, process_set in enumerate(process_sets, start=1):
            if isinstance(process_set, ProcessSet) and process_set.ranks is not None:
                process_set.process_set_id = process_set.process_set_id or number


def complete_horovod_variables() -> None:
    """Add the variables that `hvd-gossip launch` cannot know before the ranks have met."""
    if "HOROVOD_RANK" in os.environ:
        os.environ.setdefault("HOROVOD_HOSTNAME", socket.gethostname())
        for name in ("local_size", "cross_rank", "cross_size"):
            os.environ.setdefault(f"HOROVOD_{name.upper()}", str(getattr(world.current(), name)))


def shutdown() -> None:
    """Free the resources that `init` created. MPI stays initialized until the process exits.

    Ranks may call this function at different times. A rank waits at most a second for the others, and keeps answering
    their asynchronous exchanges until they have called it too.

    After the next `init`, wrap your optimizers and register your process sets again.
    """
    if world.started():
        finish_exchanges()
    world.stop()


def is_initialized() -> bool:
    """Return whether `init` has been called since the last `shutdown`."""
    if children.parent_rank:
        return not children.parent_rank.is_freed
    return world.started()


def rank() -> int:
    """Return the rank of this process, from 0 to `size() - 1`."""
    return world.current().rank


def size() -> int:
    """Return the number of processes (the world size). Each process trains one replica."""
    return world.current().size


def local_rank() -> int:
    """Return the rank of this process on its node, from 0 to `local_size() - 1`. Use it to select a GPU."""
    return world.current().local_rank


def local_size() -> int:
    """Return the number of processes on this node."""
    return world.current().local_size


def cross_rank() -> int:
    """Return the index of this node among the nodes that have a process with the same local rank."""
    return world.current().cross_rank


def cross_size() -> int:
    """Return the number of nodes that have a process with the same local rank as this process."""
    return world.current().cross_size


def is_homogeneous() -> bool:
    """Return whether all nodes have the same number of processes."""
    return world.current().is_homogeneous


def start_timeline(file_path: str, mark_cycles: bool = False) -> None:
    """Start recording a timeline of collective operations, until `stop_timeline` is called.

    Rank 0 writes the file. Open it in Perfetto or in Chrome's trace viewer (chrome://tracing).

    Args:
        file_path: The output file. An existing file is overwritten.
        mark_cycles: Whether to also mark the cycles in which the ranks agree on the next operations.

    Raises:
        ValueError: If `init` has not been called.
    """
    if world.current().rank == 0:
        timeline.start(file_path, mark_cycles)


def stop_timeline() -> None:
    """Stop recording the timeline and write its file.

    Raises:
        ValueError: If `init` has not been called.
    """
    world.current()
    timeline.stop()


def mpi_threads_supported() -> bool:
    """Return whether several threads may call MPI at the same time.

    Raises:
        ValueError: If `init` has not been called.
    """
    world.current()
    return is_allowed()


def mpi_built() -> bool:
    """Return True, because hvd_gossip is built on MPI."""
    return True


def mpi_enabled() -> bool:
    """Return True, because hvd_gossip always uses MPI."""
    return True


def nccl_built() -> int:
    """Return 0, because the Horovod-style operations use MPI, even when the optimizer uses NCCL."""
    return 0


def cuda_built() -> bool:
    """Return False, because the Horovod-style operations copy CUDA tensors through main memory."""
    return False


def gloo_built() -> bool:
    """Return False, because the Horovod-style operations do not use Gloo."""
    return False


def gloo_enabled() -> bool:
    """Return False, because ranks are never launched with Gloo."""
    return False


def ccl_built() -> bool:
    """Return False, because hvd_gossip does not use oneCCL."""
    return False


def ddl_built() -> bool:
    """Return False, because hvd_gossip does not use DDL."""
    return False


def rocm_built() -> bool:
    """Return False, because hvd_gossip is not built for ROCm."""
    return False


def horovod_built() -> bool:
    """Return whether Horovod is installed, so that `algorithm="allreduce"` can run on it."""
    return horovod.installed()
