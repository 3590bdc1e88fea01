"""Keeps a forked child, such as a data loader's worker, from collecting the garbage of its parent.

A dropped optimizer leaves events, pinned tensors and process groups in reference cycles until Python next collects
them. A child cannot use its parent's CUDA context, and aborts if it frees such an object. So the child freezes all
objects that it inherits, and collects only its own.
"""

from __future__ import annotations

import gc
import os
import threading
from functools import cache

__all__ = ["freeze_in_children"]

_forking = threading.local()


@cache
def freeze_in_children() -> None:
    """Let the children that are forked from now on freeze the objects that they inherit."""
    os.register_at_fork(before=_pause_collector, after_in_parent=_resume_collector, after_in_child=_freeze_inherited)


def _pause_collector() -> None:
    # Other handlers run before ours in the child, and any allocation of theirs could start a collection.
    _forking.was_enabled = gc.isenabled()
    gc.disable()


def _resume_collector() -> None:
    if _forking.was_enabled:
        gc.enable()


def _freeze_inherited() -> None:
    gc.freeze()
    _resume_collector()
