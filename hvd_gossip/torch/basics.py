"""Start and end, ranks, and what this package is built with, under Horovod's names."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from hvd_gossip.comm.collectives import timeline
from hvd_gossip.comm.collectives.process_set import add_process_sets, prepare_global_set
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.progress_thread import is_allowed
from hvd_gossip.comm.transport import horovod
from hvd_gossip.torch.neighbor_ops.topology import operations, set_topology
from hvd_gossip.torch.replacements import warn_of_variables
from hvd_gossip.torch.runners import finish_exchanges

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


def init(
    comm: Any = None,
    process_sets: Any = None,
    on_failure: str = "abort",
    *,
    topology_fn: Callable[[int], Any] | None = None,
    is_weighted: bool | None = None,
) -> None:
    """Initialize on all ranks of a communicator; from now on an uncaught error on one rank ends the whole job.

    Args:
        comm: an mpi4py communicator, which is duplicated, or a list of ranks of the job; all processes when left out.
        process_sets: sets of ranks that are made usable, a list of `ProcessSet`; "dynamic" is accepted as Horovod does.
        on_failure: "continue" lets the other ranks train on when one dies; then `rank()` and `size()` change.
        topology_fn: as in BlueFog, returns the graph for `set_topology`, given the number of ranks.
        is_weighted: as for `set_topology`.

    Raises:
        RuntimeError: the launcher started several processes, but MPI sees one.
        ValueError: something else than a communicator of which this process is a part, or MPI cannot go on without a
            rank.
    """
    if on_failure == "replace":
        raise ValueError("on_failure='replace' is only supported by hvd-gossip train. Use 'continue' in a script.")
    if callable(comm):
        raise ValueError("comm must be a communicator, but got a function. To set a graph, call init(topology_fn=...).")
    is_list = isinstance(comm, Iterable) and not hasattr(comm, "Dup")
    if is_list and (ranks := list(comm)):
        world.start_on(ranks, on_failure)
    else:
        world.start(None if is_list else comm, on_failure)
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


def shutdown() -> None:
    """Free what `init` created; MPI stays up until the process ends.

    Optimizers and process sets have to be made distributed and usable anew after the next `init`.
    """
    if world.started():
        finish_exchanges()
    world.stop()


def is_initialized() -> bool:
    """Return whether `init` has been called, and `shutdown` not since."""
    return world.started()


def rank() -> int:
    """Return the rank of this process, 0 to size() - 1."""
    return world.current().rank


def size() -> int:
    """Return the number of processes, one for each replica."""
    return world.current().size


def local_rank() -> int:
    """Return the rank of this process on its node, 0 to local_size() - 1; scripts choose a device by it."""
    return world.current().local_rank


def local_size() -> int:
    """Return the number of processes on this node."""
    return world.current().local_size


def cross_rank() -> int:
    """Return the place of this process's node among the nodes that have a process with this local rank."""
    return world.current().cross_rank


def cross_size() -> int:
    """Return the number of nodes that have a process with this process's local rank."""
    return world.current().cross_size


def is_homogeneous() -> bool:
    """Return whether all nodes have the same number of processes."""
    return world.current().is_homogeneous


def start_timeline(file_path: str, mark_cycles: bool = False) -> None:
    """Record when collective operations take place, until `stop_timeline`; rank 0 writes the file.

    The trace viewer of Chrome (chrome://tracing) and Perfetto show it.

    Args:
        file_path: of the file, which is replaced.
        mark_cycles: whether the moments at which the ranks agree on operations are marked too.

    Raises:
        ValueError: not initialized.
    """
    if world.current().rank == 0:
        timeline.start(file_path, mark_cycles)


def stop_timeline() -> None:
    """Write the file of `start_timeline`.

    Raises:
        ValueError: not initialized.
    """
    world.current()
    timeline.stop()


def mpi_threads_supported() -> bool:
    """Return whether several threads may call MPI at the same time.

    Raises:
        ValueError: not initialized.
    """
    world.current()
    return is_allowed()


def mpi_built() -> bool:
    """Return True: everything here runs on MPI."""
    return True


def mpi_enabled() -> bool:
    """Return True: everything here runs on MPI."""
    return True


def nccl_built() -> int:
    """Return 0: the operations of Horovod run on MPI here, whatever carries gossip."""
    return 0


def cuda_built() -> bool:
    """Return False: the operations of Horovod take tensors of a CUDA device through main memory."""
    return False


def gloo_built() -> bool:
    """Return False: the operations of Horovod do not run on Gloo here."""
    return False


def gloo_enabled() -> bool:
    """Return False: ranks are not started by Gloo here."""
    return False


def ccl_built() -> bool:
    """Return False: nothing here runs on oneCCL."""
    return False


def ddl_built() -> bool:
    """Return False: nothing here runs on DDL."""
    return False


def rocm_built() -> bool:
    """Return False: nothing here is built for ROCm."""
    return False


def horovod_built() -> bool:
    """Return whether Horovod is installed, so that `algorithm="allreduce"` can run on it."""
    return horovod.installed()
