"""The network of this host."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

__all__ = ["has_rdma", "is_fork_safe", "rdma_devices"]

RDMA_DEVICES = ("/sys/class/infiniband", "/sys/class/cxi")
"""Where Linux lists network devices with remote direct memory access."""


def rdma_devices() -> list[str]:
    """Return the names of this host's network devices with remote direct memory access."""
    return sorted(path.name for folder in RDMA_DEVICES if Path(folder).is_dir() for path in Path(folder).iterdir())


def has_rdma() -> bool:
    """Return whether this host has such a device."""
    return bool(rdma_devices())


def is_fork_safe() -> bool:
    """Return whether a process that uses InfiniBand may fork, as workers of data loaders do."""
    if any(name in os.environ for name in ("RDMAV_FORK_SAFE", "IBV_FORK_SAFE")):
        return True
    try:
        # 0 means that neither the kernel nor the library protects the memory of the parent process.
        return bool(ctypes.CDLL("libibverbs.so.1").ibv_is_fork_initialized())
    except OSError, AttributeError:
        return False
