"""Keeps the script's `torch.autocast` away from our own arithmetic.

Autocast rounds products, widens sums, and on CPUs refuses to join tensors of the other 16-bit dtype. It belongs to a
thread, so it never applies to our background threads, and turning it off affects no other thread.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

__all__ = ["with_script_autocast", "without_autocast"]

DEVICE_TYPES = ("cpu", "cuda")


class _Suspended(threading.local):
    device_types: tuple[str, ...] = ()


_suspended = _Suspended()


@contextmanager
def without_autocast() -> Iterator[None]:
    """Turn autocast off in a block, or in a function that this decorates."""
    outer = _suspended.device_types
    enabled = tuple(filter(torch.is_autocast_enabled, DEVICE_TYPES))
    _suspended.device_types = outer + enabled
    _set_enabled(enabled, False)
    try:
        yield
    finally:
        _set_enabled(enabled, True)
        _suspended.device_types = outer


def with_script_autocast[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Inside `without_autocast`, return a function of the script so that it runs as if the script had called it.

    Example:
        >>> with torch.autocast("cpu"), without_autocast():
        ...     torch.is_autocast_enabled("cpu"), with_script_autocast(torch.is_autocast_enabled)("cpu")
        (False, True)
    """
    suspended = _suspended.device_types
    if not suspended:
        return function

    def run(*arguments: P.args, **keywords: P.kwargs) -> T:
        # An optimizer calls its closure, so these functions nest.
        disabled = tuple(name for name in suspended if not torch.is_autocast_enabled(name))
        _set_enabled(disabled, True)
        try:
            return function(*arguments, **keywords)
        finally:
            _set_enabled(disabled, False)

    return run


def _set_enabled(device_types: tuple[str, ...], is_enabled: bool) -> None:
    for name in device_types:
        torch.set_autocast_enabled(name, is_enabled)
