"""Named ranges for `torch.profiler`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import ParamSpec, TypeVar

__all__ = ["profiled"]

P = ParamSpec("P")
T = TypeVar("T")


def profiled(name: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Return a decorator that shows each call of a function as the range `hvd_gossip::NAME` in a profile."""
    label = f"hvd_gossip::{name}"

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            # Some commands must not import PyTorch, and `record_function` takes microseconds even without a profiler.
            profiler = sys.modules.get("torch.autograd.profiler")
            if profiler is None or not profiler._is_profiler_enabled:
                return function(*args, **kwargs)
            with profiler.record_function(label):
                return function(*args, **kwargs)

        return call

    return decorate
