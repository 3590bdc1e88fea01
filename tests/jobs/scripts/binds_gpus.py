"""Runs PyTorch's own NCCL backend on `cuda_runtime.c`, and checks which GPUs it uses. Values mean nothing here.

Arguments: the compiled library, and the number of GPUs that a rank sees. The four ranks are two nodes of two. They are
numbered node by node, and then as by `--map-by node`.
"""

import ctypes
import os
import sys

runtime = ctypes.CDLL(sys.argv[1], ctypes.RTLD_GLOBAL)
runtime.stand_in_log.restype = ctypes.c_char_p
VISIBLE = int(sys.argv[2])
ctypes.c_int.in_dll(runtime, "stand_in_devices").value = VISIBLE
# New memory then holds zeros, so that the ranks agree on whatever a kernel should have computed.
os.environ["PYTORCH_NO_CUDA_MEMORY_CACHING"] = "1"

import pytest
import torch
import torch.distributed as dist
from mpi4py import MPI
from torch import nn
from torch.distributed.fsdp import fully_shard

import hvd_gossip.torch as hvd
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.ddp import Int4State
from hvd_gossip.graphs.topologies import lattices
from hvd_gossip.mixing.kernels import segments
from hvd_gossip.utils import accelerator, torch_internals


class Scale(nn.Module):
    """A model that needs no cuBLAS."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(4099, device=device))

    def forward(self, x):
        return (self.weight * x).sum()


def take_calls():
    """Return NCCL's calls since the last time, after checking that no other GPU has been used."""
    calls = [line.split() for line in runtime.stand_in_log().decode().splitlines()]
    runtime.stand_in_clear_log()
    assert {call[1] for call in calls} == {str(device.index)}, calls
    assert runtime.stand_in_contexts() == 1 << device.index
    return calls


def count_created():
    return sum(call[0] == "create" for call in take_calls())


def train(model, **options):
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), transport="nccl", **options)
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.ones((), device=device)).backward()
        optimizer.step()


def check_optimizer(comm, communicators, **options):
    hvd.init(comm)
    train(Scale(), **options)
    hvd.shutdown()
    calls = take_calls()
    names = [call[0] for call in calls]
    assert names.count("create") == names.count("destroy") == communicators, calls
    priorities = [int(call[-1]) for call in calls if call[0] not in ("create", "destroy")]
    assert max(priorities) < 0, "a transfer on a stream with a low priority"


def check_stall_report():
    is_stuck = ctypes.c_int.in_dll(runtime, "stand_in_is_stuck")
    name = dist.group.WORLD.group_name
    before = torch_internals.count_collectives()[name]
    values = torch.zeros(4, device=device)
    is_stuck.value = True
    dist.all_reduce(values)
    unfinished = torch_internals.unfinished_collectives()
    is_stuck.value = False
    assert unfinished == [("all_reduce", name)]
    assert torch_internals.count_collectives()[name] == before + 1


def check_hook():
    state = Int4State()
    parameters = list(Scale().parameters())
    for _ in range(2):
        state.average(torch.zeros_like(parameters[0]), parameters).wait()
    assert count_created() == 2


def check_device_mesh(comm):
    hvd.init(comm)
    mesh = hvd.init_device_mesh(2)
    assert "LOCAL_RANK" not in os.environ
    check_stall_report()
    # The older backend connects a group only when it is used.
    for group in mesh.get_all_groups():
        dist.all_reduce(torch.zeros(4, device=device), group=group)
    assert count_created() == 3
    check_hook()
    train(fully_shard(Scale(), mesh=mesh["shard"]))
    assert count_created() == 1
    hvd.shutdown()
    dist.destroy_process_group()
    assert count_created() == 0


def check_init_process_group(comm):
    hvd.init(comm)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(accelerator, "identify", lambda _: "the only GPU")
        with pytest.raises(ValueError, match="^2 ranks share a GPU, .* or pass device_type='cpu'"):
            hvd.init_process_group()
    # A launcher may have set this variable to something else.
    os.environ["LOCAL_RANK"] = "3"
    hvd.init_process_group()
    dist.all_reduce(torch.zeros(4, device=device))
    assert count_created() == 1
    dist.group.WORLD.bound_device_id = torch.device("cuda", 3)
    with pytest.raises(ValueError, match="^torch.distributed is bound to cuda:3, but this rank's GPU is cuda:0"):
        hvd.init_device_mesh(2)
    dist.destroy_process_group()


# No kernel runs, so neither trial could succeed.
TorchGroup._try_out = lambda _: None
segments.has_triton = lambda _: False
# A ring then counts as a dense lattice. Its blocks of two ranks get a communicator if they span nodes.
lattices.MIN_DEGREE = 2
lattices.MAX_MERGED_BLOCKS = 1

by_slot = MPI.COMM_WORLD
local_rank = by_slot.rank % 2
by_node = by_slot.Split(key=local_rank)
ctypes.c_int.in_dll(runtime, "stand_in_first_device").value = local_rank if VISIBLE == 1 else 0
device = torch.device("cuda", local_rank % VISIBLE)
for comm in (by_slot, by_node):
    check_optimizer(comm, 3)
    check_optimizer(comm, 1, algorithm="dpsgd", graph="one_peer_exponential")
    check_optimizer(comm, 2 if comm is by_node else 1, algorithm="dpsgd", graph="ring")
check_device_mesh(by_node)
check_init_process_group(by_node)
print("bound", flush=True)
