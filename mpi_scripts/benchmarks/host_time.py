"""Measure the CPU time that one rank's host spends on the exchanges of a step over NCCL, for many nodes.

Transfers and kernels cost nothing here, so this is a lower bound. The calls go through PyTorch's dispatcher to its fake
backend, and the notices go through MPI to this process itself. Run it without a launcher.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from contextlib import ExitStack
from statistics import median
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, patch

import torch
import torch.distributed as dist
from mpi4py import MPI
from torch._C._distributed_c10d import FakeProcessGroup
from torch.testing._internal.distributed.fake_pg import FakeStore

from hvd_gossip.comm.transport import script_group, subgroups, torch_group
from hvd_gossip.comm.transport.batches import BatchBackend
from hvd_gossip.compression import four_bits
from hvd_gossip.ddp.state import PIECE_LENGTH
from hvd_gossip.mean_gradients import buckets, exchange
from hvd_gossip.mean_gradients.reducer import BUCKET_PART
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.utils.torch_internals import register_backend

LAYER = [(2048, 2048), (256, 2048), (256, 2048), (2048, 2048), *[(5632, 2048)] * 3, (2048,), (2048,)]
SHAPES = [(32000, 2048), *LAYER * 22, (2048,), (32000, 2048)]
"""Those of TinyLlama, which has 1.1 billion parameters."""
CPU = torch.device("cpu")


def nothing(*_: object) -> None:
    """Stand for work that takes no time."""


def fake_group(store: Any, rank: int, size: int, *_: object) -> Any:
    """Return a process group that moves no values."""
    group = dist.ProcessGroup(store, rank, size)
    register_backend(group, "custom", CPU, FakeProcessGroup._create_internal(rank, size))
    methods = {name: getattr(group, name) for name in ("rank", "size", "send", "recv", "shutdown")}
    # The fake all-to-all would copy. This collective only receives the same tensors.
    return SimpleNamespace(alltoall=lambda received, sent: group.allreduce_coalesced(received + sent), **methods)


def stub_out(stack: ExitStack, size: int) -> None:
    """Let this process be rank 0 of so many, without kernels and without peers."""
    dist.init_process_group("fake", rank=0, world_size=size, store=FakeStore())
    stack.callback(dist.destroy_process_group)
    kernels = SimpleNamespace(pack=nothing, add_up=nothing, unpack=nothing)
    for owner, name, replacement in [
        (four_bits.KERNELS, "triton", lambda *_: kernels),
        (exchange, "sum_of_rows", lambda rows, _: rows[0]),
        (subgroups, "connect_nccl", fake_group),
        (torch_group, "connect_nccl", fake_group),
        (torch_group, "rendezvous", lambda _, connect: connect(dist.HashStore())),
        (torch_group, "start_batch", nothing),
        (torch_group, "end_batch", lambda *_: SimpleNamespace(wait=nothing)),
        (torch_group.TorchGroup, "_try_out", nothing),
        (dist, "get_backend_config", lambda _: "cpu:nccl"),
        (script_group, "store_and_timeout", lambda *_: (dist.HashStore(), None)),
        (script_group.ScriptGroup, "allgather", lambda _, value: [value]),
    ]:
        stack.enter_context(patch.object(owner, name, replacement))


def create_network(method: str, nodes: list[int], has_collectives: bool) -> exchange.Network:
    """Return the network of the "hook" or of the "optimizer"."""
    comm = SimpleNamespace(
        Get_rank=lambda: 0,
        Get_size=lambda: 1,
        Send_init=lambda row, *_: MPI.COMM_SELF.Send_init(row, 0),
        Recv_init=lambda row, *_: MPI.COMM_SELF.Recv_init(row, 0),
    )
    world = MagicMock(rank=0, size=len(nodes), local_size=1, duplicate=lambda: comm, allgather=lambda value: [value])
    group: torch_group.TorchGroup | script_group.ScriptGroup
    if method == "hook":
        group = script_group.ScriptGroup(None, CPU)
    else:
        group = torch_group.TorchGroup(world, "nccl", torch.empty(0))
    if not has_collectives:
        group.subgroups = None
    return exchange.Network(0, nodes, "auto", BatchBackend(group), Traffic())


def count_buckets(method: str, scale: int) -> int:
    """Return the number of means in a step."""
    # These pages are never touched.
    parameters = [torch.empty(shape) for shape in SHAPES]
    if method == "optimizer":
        return len(buckets.Buckets(parameters, BUCKET_PART, scale).all)
    parameters.reverse()
    assignment, _ = dist._compute_bucket_assignment_by_size(parameters, [1 << 20, 25 << 20])
    return sum(-(-sum(parameters[index].numel() for index in bucket) // PIECE_LENGTH) for bucket in assignment)


def prepare_step(method: str, nodes: list[int], has_collectives: bool) -> Callable[[], float]:
    """Return a function that takes the means of a step, and returns their CPU time in ms."""
    network = create_network(method, nodes, has_collectives)
    count = count_buckets(method, buckets.scale_for(network.peers) if has_collectives else 1)
    values = torch.zeros(len(nodes) * exchange.ALIGNED_BLOCKS * four_bits.BLOCK)
    mean = exchange.BucketMean(network)
    mean.sizes = torch.zeros(len(values) // nodes.count(0), dtype=torch.int16)

    def step() -> float:
        start = time.process_time()
        for _ in range(count):
            mean.run(values, has_sizes=True)
            mean.take(values.detach, age=1)
        return 1000 * (time.process_time() - start)

    return step


def main() -> None:
    """Print the medians of alternating steps."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[2, 8, 32, 128])
    parser.add_argument("--gpus", type=int, default=8, help="per node")
    parser.add_argument("--steps", type=int, default=7)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    print("nodes  method     collectives (ms)  a call per peer and 25 MB (ms)  ratio")
    for count in arguments.nodes:
        nodes = [rank - rank % arguments.gpus for rank in range(count * arguments.gpus)]
        with ExitStack() as stack:
            stub_out(stack, len(nodes))
            for method in ("optimizer", "hook"):
                steps = [prepare_step(method, nodes, has_collectives) for has_collectives in (True, False)]
                turns = [[step() for step in steps] for _ in range(arguments.steps)]
                fast, slow = map(median, zip(*turns, strict=True))
                print(f"{count:5}  {method:9}  {fast:16.0f}  {slow:30.0f}  {fast / slow:5.2f}")


if __name__ == "__main__":
    main()
