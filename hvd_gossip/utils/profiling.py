"""Named ranges for `torch.profiler`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import wraps
from typing import Any

__all__ = ["is_profiling", "profile_range", "profiled"]

NO_RANGE = nullcontext()


def is_profiling() -> bool:
    """Return whether a profiler is running. This does not import PyTorch, which some commands must not load."""
    profiler = sys.modules.get("torch.autograd.profiler")
    return profiler is not None and profiler._is_profiler_enabled


def profile_range(name: str) -> AbstractContextManager[Any]:
    """Return a context that appears as the range `hvd_gossip::NAME` in a profile."""
    # `record_function` takes microseconds even without a profiler.
    if not is_profiling():
        return NO_RANGE
    return sys.modules["torch.autograd.profiler"].record_function(f"hvd_gossip::{name}")


def profiled[**P, T](name: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Return a decorator that shows each call of a function as the range `hvd_gossip::NAME` in a profile."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            if not is_profiling():
                return function(*args, **kwargs)
            with profile_range(name):
                return function(*args, **kwargs)

        return call

    return decorate
