"""Warnings that point to the line of the user's script, however deep in this package and in PyTorch they are found."""

from __future__ import annotations

import sys
import warnings

__all__ = ["warn_user"]

PACKAGES = ("hvd_gossip", "torch", "lightning", "accelerate", "transformers", "contextlib")
"""Whose lines tell a user nothing."""


def warn_user(message: str, category: type[Warning] = UserWarning) -> None:
    """Warn of something in the code that has called these packages."""
    level, frame = 2, sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] in PACKAGES:
        level, frame = level + 1, frame.f_back
    warnings.warn(message, category, stacklevel=level)
