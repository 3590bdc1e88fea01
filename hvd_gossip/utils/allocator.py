"""The allocator of the C library, for a process that takes the same step again and again."""

from __future__ import annotations

import ctypes
import os
import platform

__all__ = ["keep_freed_memory"]

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
MAX_REUSED_BYTES, MAX_IDLE_BYTES = 256 << 20, 1 << 30
"""Larger blocks, and more free memory, go back to the system as before."""


def keep_freed_memory() -> None:
    """Let glibc reuse the memory of one step in the next, unless the user has set its thresholds.

    PyTorch allocates activations and gradients anew in each pass. By default glibc returns large blocks to the system,
    which has to clear every page of them again. This changes the whole process, so only commands call it.
    """
    is_set = {"MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_"} & os.environ.keys()
    if platform.libc_ver()[0] != "glibc" or is_set or "glibc.malloc" in os.environ.get("GLIBC_TUNABLES", ""):
        return
    mallopt = ctypes.CDLL(None).mallopt
    # Before 2.35, glibc takes 32 MiB at most.
    if mallopt(M_MMAP_THRESHOLD, MAX_REUSED_BYTES) or mallopt(M_MMAP_THRESHOLD, 32 << 20):
        mallopt(M_TRIM_THRESHOLD, MAX_IDLE_BYTES)
