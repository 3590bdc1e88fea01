"""A forked child gets parameters of its own, also where those of its rank lie in shared memory."""

from __future__ import annotations

import ctypes
import mmap
import os
from weakref import WeakKeyDictionary

__all__ = ["drop_copies", "keep_private"]

MREMAP_MAYMOVE_FIXED = 3

# Python's own mappings cannot be put in the place of others.
_libc = ctypes.CDLL(None)
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
_libc.mmap.restype = ctypes.c_ssize_t
_libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
_libc.memcmp.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t]


class Copy:
    """A private copy of shared memory; the workers of a data loader, forked one after the other, get the same pages."""

    def __init__(self, address: int, size: int) -> None:
        self._original, self._size, self._address = address, size, 0

    def update(self) -> None:
        """Make the copy equal to the shared memory."""
        if self._address <= 0:
            access, kind = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
            self._address = _libc.mmap(None, self._size, access, kind, -1, 0)
        if self._address <= 0:
            raise MemoryError(
                f"Could not allocate {self._size:,} bytes for a forked child, so it shares the parameters of its rank."
            )
        if _libc.memcmp(self._address, self._original, self._size):
            ctypes.memmove(self._address, self._original, self._size)

    def install(self) -> None:
        """Put the copy in the place of the shared memory."""
        if self._address > 0:
            source, target = ctypes.c_void_p(self._address), ctypes.c_void_p(self._original)
            _libc.mremap(source, ctypes.c_size_t(self._size), ctypes.c_size_t(self._size), MREMAP_MAYMOVE_FIXED, target)
            self._address = 0

    def drop(self) -> None:
        """Give the copy's memory back."""
        if self._address > 0:
            _libc.munmap(self._address, self._size)
            self._address = 0


_shared: WeakKeyDictionary[mmap.mmap, Copy] = WeakKeyDictionary()
_made: set[Copy] = set()


def keep_private(memory: mmap.mmap, address: int) -> None:
    """Let children that are forked from now on have a copy of shared memory, which begins at this address."""
    _shared[memory] = Copy(address, len(memory))


def drop_copies() -> None:
    """Free what was copied for children; they keep theirs."""
    while _made:
        _made.pop().drop()


def before_fork() -> None:
    """Copy in the parent, which may change its parameters before the child runs."""
    for _memory, copy in list(_shared.items()):
        _made.add(copy)
        copy.update()


def in_child() -> None:
    """Leave the shared memory to the ranks."""
    for _memory, copy in list(_shared.items()):
        copy.install()
    _shared.clear()


os.register_at_fork(before=before_fork, after_in_child=in_child)
