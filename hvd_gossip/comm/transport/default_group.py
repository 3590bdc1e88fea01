"""The default process group of torch.distributed, started from the ranks of MPI."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import psutil
import torch
import torch.distributed as dist

from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.torch_group import keep_launch_order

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

    Raises:
        ValueError: on every rank, when the nodes have no address at which they can reach each other.
    """
    world.check_same("whether torch.distributed is initialized", dist.is_initialized())
    if dist.is_initialized():
        return None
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
    dist.init_process_group(backend, store=store, rank=world.rank, world_size=world.size)
    return host, port


@contextmanager
def connecting_on_demand() -> Iterator[None]:
    """Let the Gloo groups that are created inside connect two ranks only when they first exchange something.

    Otherwise each rank opens a socket to every other one.
    """
    is_set = LAZY_GLOO in os.environ
    os.environ.setdefault(LAZY_GLOO, "1")
    try:
        yield
    finally:
        # The transport "gloo" needs its connections at once, because its store is shared only while it starts.
        if not is_set:
            del os.environ[LAZY_GLOO]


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
