"""Makes this process rank 0 of a cluster, for the package and for torch.distributed.

Only the calls that would reach other ranks are replaced. The package takes the paths that it takes with NCCL.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch.distributed as dist
from mpi4py import MPI

from emulation.network import Cluster, Group
from hvd_gossip.comm.runtime import job, launcher, world
from hvd_gossip.comm.transport import choice, script_group, subgroups, torch_group, transfer_watch


class Communicator(MPI.Intracomm):
    """An MPI communicator whose ranks all say the same. Messages go to this process, and cost the host real calls."""

    _size: int
    _local_size: int

    def __new__(cls, size: int, local_size: int) -> Any:
        """Return a communicator of this many ranks, of which `local_size` share a node."""
        self = super().__new__(cls, MPI.COMM_SELF.Dup())
        self._size = size
        self._local_size = local_size
        return self

    def __init__(self, size: int, local_size: int) -> None:
        pass

    def Get_size(self) -> int:
        return self._size

    def Dup(self, *_: object, **__: object) -> Communicator:
        return Communicator(self._size, self._local_size)

    def Split_type(self, *_: object, **__: object) -> Communicator:
        return Communicator(self._local_size, self._local_size)

    def allgather(self, value: Any) -> list[Any]:
        return [value] * self._size

    def gather(self, value: Any, root: int = 0) -> list[Any]:
        return [value] * self._size

    def Iallreduce(self, sent: Any, values: np.ndarray, op: MPI.Op = MPI.SUM) -> MPI.Request:
        if op == MPI.SUM:
            values *= self._size
        return super().Iallreduce(sent, values, op)

    def isend(self, *_: object) -> MPI.Request:
        return MPI.REQUEST_NULL

    def Send_init(self, values: np.ndarray, peer: int, tag: int) -> MPI.Prequest:
        return super().Send_init(values, 0, tag=peer)

    def Recv_init(self, values: np.ndarray, peer: int, tag: int) -> MPI.Prequest:
        return super().Recv_init(values, 0, tag=peer)


def nothing(*_: object) -> None:
    """Stand in for a check or a watch that needs other processes."""


def become_rank_0(cluster: Cluster) -> None:
    """Replace the other ranks for the rest of this process. Call this before `hvd.init` and `start_default_group`."""
    os.environ[torch_group.LAUNCH_ORDER] = "1"
    nodes = [rank - rank % cluster.gpus_per_node for rank in range(cluster.size)]
    replace_mpi(cluster, nodes)
    replace_nccl(cluster)
    replace_script_group(nodes)


def replace_mpi(cluster: Cluster, nodes: Sequence[int]) -> None:
    """Let `hvd.init` find the ranks of the cluster."""
    adopt = world.World.adopt

    def adopt_with_nodes(self: world.World, comm: Communicator) -> None:
        adopt(self, comm)
        self.node_of = tuple(nodes)
        self.cross_size = cluster.nodes

    job._comm = Communicator(cluster.size, cluster.gpus_per_node)
    world.World.adopt = adopt_with_nodes
    world.check_placement = nothing
    world.inspect_stalls = nothing
    launcher.check_size = nothing
    transfer_watch.Deadline.start = nothing


def replace_nccl(cluster: Cluster) -> None:
    """Give the package emulated process groups, also for tensors on a CPU."""
    torch_group.create = lambda *_: Group(cluster, range(cluster.size))
    subgroups.Subgroups._create = lambda _, members, *__: Group(cluster, members)
    torch_group.rendezvous = lambda _, connect: connect(dist.HashStore())
    torch_group.missing_support = nothing
    torch_group.TorchGroup._try_out = nothing
    choice.TransportChoice._unfit_for_nccl = nothing


def replace_script_group(nodes: Sequence[int]) -> None:
    """Let the hook find the nodes of the cluster."""
    initialize = script_group.ScriptGroup.__init__

    def initialize_with_nodes(self: script_group.ScriptGroup, *arguments: Any) -> None:
        initialize(self, *arguments)
        self.nodes = list(nodes)
        self.spans_nodes = nodes[-1] > 0

    script_group.ScriptGroup.__init__ = initialize_with_nodes
    script_group.ScriptGroup.allgather = lambda _, value: [value] * len(nodes)
    script_group.store_and_timeout = lambda *_: (dist.HashStore(), None)
    dist.get_backend_config = lambda *_: "cuda:nccl,cpu:nccl"


def start_default_group(cluster: Cluster) -> None:
    """Start the default process group, as a DDP script does."""
    members = range(cluster.size)
    dist.Backend.register_backend("emulated", lambda *_: Group(cluster, members), devices=["cuda", "cpu"])
    dist.init_process_group("emulated", rank=0, world_size=cluster.size, store=dist.HashStore())
