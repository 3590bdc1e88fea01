"""The default process group of torch.distributed, started from the ranks of MPI."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import psutil
import torch
import torch.distributed as dist

from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.torch_group import find_shared_gpu, keep_launch_order, nccl_host
from hvd_gossip.utils import accelerator

__all__ = ["BACKENDS", "choose_device", "connecting_on_demand", "start_default_group"]

LAZY_GLOO = "TORCH_GLOO_LAZY_INIT"
BACKENDS = {"cpu": "gloo", "cuda": "cpu:gloo,cuda:nccl"}


def choose_device(world: World, device_type: str | None) -> str:
    """Return the type of device that all ranks use, and make this rank's GPU the current one.

    Raises:
        ValueError: on every rank, when it is unknown, is not available, or differs between ranks.
    """
    chosen = device_type or ("cuda" if torch.cuda.is_available() else "cpu")

    def check() -> None:
        if chosen not in tuple(BACKENDS):
            raise ValueError(f"device_type must be 'cpu' or 'cuda', but got {chosen!r}.")
        if chosen == "cuda" and not torch.cuda.is_available():
            raise ValueError("device_type is 'cuda', but PyTorch sees no CUDA device.")

    world.run_collectively(check)
    world.check_same("device_type", chosen)
    if chosen == "cuda":
        torch.cuda.set_device(world.local_rank % torch.cuda.device_count())
    return chosen


def start_default_group(world: World, backend: str) -> tuple[str, int] | None:
    """Start torch.distributed on all ranks and return the address of its store, unless it is running.

    NCCL is bound to the current GPU, and so are the groups and device meshes that are created later.

    Raises:
        ValueError: on every rank, when the nodes have no address at which they can reach each other, when ranks share
            a GPU, or when the running group is bound to another one.
    """
    device = accelerator.current_device() if "nccl" in backend else None
    world.check_same("whether torch.distributed is initialized", dist.is_initialized())
    if dist.is_initialized():
        world.run_collectively(lambda: check_bound_to(device))
        return None
    if device:
        check_not_shared(world, device)
    keep_launch_order()
    is_one_machine = not world.spans_machines
    host = "127.0.0.1" if is_one_machine else world.run_collectively(own_address)
    if not is_one_machine and any(world.allgather(host.startswith("127."))):
        raise collective_error(
            "A host name does not resolve to an address that other nodes can reach. Set GLOO_SOCKET_IFNAME to the "
            "name of the network interface."
        )
    store = None
    if world.rank == 0:
        # The socket listens on this address alone, and before its port is announced, so nobody else can take it.
        server = socket.create_server((host, 0))
        port = server.getsockname()[1]
        store = dist.TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=server.detach())
    host, port = world.bcast((host, store.port) if store else None)
    if is_one_machine:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    store = store or dist.TCPStore(host, port, is_master=False)
    # From PyTorch 2.16 on, NCCL connects at once on the GPU that this variable names. `device_id` would do that too,
    # but lets the older backend split its group for a mesh, which crashes if that group was not the process's first.
    with setting("LOCAL_RANK", str(device.index)) if device else nullcontext():
        dist.init_process_group(backend, store=store, rank=world.rank, world_size=world.size)
    return host, port


def check_bound_to(device: torch.device | None) -> None:
    """Refuse a default group that cannot carry the tensors of this rank's GPU."""
    bound = dist.group.WORLD and dist.group.WORLD.bound_device_id
    if device and bound and bound != device:
        raise ValueError(
            f"torch.distributed is bound to {bound}, but this rank's GPU is {device}. Start it with "
            "hvd.init_process_group(), or pass that GPU to init_process_group as device_id."
        )


def check_not_shared(world: World, device: torch.device) -> None:
    """Refuse ranks that share a GPU, on all ranks together."""
    gpu = accelerator.identify(device) if world.local_size > 1 else None
    seats = world.allgather((nccl_host() or world.node_of[world.rank], gpu))
    if reason := find_shared_gpu(seats):
        raise collective_error(f"{reason}, or pass device_type='cpu'.")


@contextmanager
def setting(variable: str, value: str) -> Iterator[None]:
    """Give an environment variable a value inside."""
    earlier = os.environ.get(variable)
    os.environ[variable] = value
    try:
        yield
    finally:
        if earlier is None:
            del os.environ[variable]
        else:
            os.environ[variable] = earlier


def connecting_on_demand() -> AbstractContextManager[None]:
    """Let the Gloo groups that are created inside connect two ranks only when they first exchange something.

    Otherwise each rank opens a socket to every other one.
    """
    # The transport "gloo" needs its connections at once, because its store is shared only while it starts.
    return setting(LAZY_GLOO, os.environ.get(LAZY_GLOO, "1"))


def own_address() -> str:
    """Return the address that Gloo uses: that of the interface it is given, or that of this host's name."""
    if not (interface := os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]):
        try:
            return socket.gethostbyname(socket.gethostname())
        except OSError:
            return "127.0.0.1"
    for address in psutil.net_if_addrs().get(interface, ()):
        if address.family == socket.AF_INET:
            return address.address
    raise ValueError(f"GLOO_SOCKET_IFNAME is {interface!r}, which has no IPv4 address.")
