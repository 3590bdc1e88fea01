"""Makes this process rank 0 of a cluster, for the package and for torch.distributed.

Only the calls that would reach other ranks are replaced. The package takes the paths that it takes with NCCL.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from emulation.control import Communicator, Request
from emulation.network import Cluster, Group
from hvd_gossip.comm.runtime import job, launcher, mpi, world
from hvd_gossip.comm.transport import choice, script_group, subgroups, torch_group, transfer_watch


def nothing(*_: object) -> None:
    """Stand in for a check or a watch that needs other processes."""


def become_rank_0(cluster: Cluster) -> None:
    """Replace the other ranks for the rest of this process. Call this before `hvd.init` and `start_default_group`."""
    os.environ[torch_group.LAUNCH_ORDER] = "1"
    nodes = [rank - rank % cluster.gpus_per_node for rank in range(cluster.size)]
    replace_mpi(cluster, nodes)
    replace_nccl(cluster)
    replace_script_group(cluster, nodes)


def replace_mpi(cluster: Cluster, nodes: Sequence[int]) -> None:
    """Let `hvd.init` find the ranks of the cluster."""
    adopt = world.World.adopt

    def adopt_with_nodes(self: world.World, comm: Communicator) -> None:
        adopt(self, comm)
        self.node_of = tuple(nodes)
        self.cross_size = cluster.nodes

    job._comm = Communicator(cluster.size, cluster.gpus_per_node)
    mpi.Request = Request
    mpi.Prequest = Request
    mpi.with_large_objects = lambda comm: comm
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


def replace_script_group(cluster: Cluster, nodes: Sequence[int]) -> None:
    """Let the hook find the nodes of the cluster."""
    initialize = script_group.ScriptGroup.__init__

    def initialize_with_nodes(self: script_group.ScriptGroup, *arguments: Any) -> None:
        initialize(self, *arguments)
        self.nodes = list(nodes)
        self.spans_nodes = nodes[-1] > 0

    def allgather(self: script_group.ScriptGroup, value: Any) -> list[Any]:
        # PyTorch gathers the sizes of objects and then their bytes, and the host waits for both.
        for _ in range(2):
            byte = torch.zeros(1, dtype=torch.uint8, device=cluster.device)
            Group(cluster, range(cluster.size)).allreduce([byte]).wait()
            byte.item()
        return [value] * cluster.size

    script_group.ScriptGroup.__init__ = initialize_with_nodes
    script_group.ScriptGroup.allgather = allgather
    script_group.store_and_timeout = lambda *_: (dist.HashStore(), None)
    dist.get_backend_config = lambda *_: "cuda:nccl,cpu:nccl"


def start_default_group(cluster: Cluster) -> None:
    """Start the default process group, as a DDP script does."""
    members = range(cluster.size)
    dist.Backend.register_backend("emulated", lambda *_: Group(cluster, members), devices=["cuda", "cpu"])
    dist.init_process_group("emulated", rank=0, world_size=cluster.size, store=dist.HashStore())
