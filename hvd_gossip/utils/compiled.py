"""The compiled functions of the package, which are there only where it was installed with a compiler."""

from __future__ import annotations

import ctypes
import importlib.util
import warnings
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

__all__ = ["load_library", "loading_problem"]

PACKAGE = Path(__file__).parents[1]

_has_warned = False


def load_library(module: str, mode: int = ctypes.DEFAULT_MODE) -> ctypes.CDLL | None:
    """Return the functions of a compiled module, or None where it was not built or, with one warning, does not load.

    Args:
        module: its full name.
        mode: as for `ctypes.CDLL`; with RTLD_GLOBAL libraries that are loaded later use these functions too.

    Example:
        >>> load_library("hvd_gossip.utils._no_such_module") is None
        True
    """
    global _has_warned
    spec = importlib.util.find_spec(module)
    try:
        return ctypes.CDLL(spec.origin, mode) if spec and spec.origin else None
    except OSError as error:
        if not _has_warned:
            _has_warned = True
            warnings.warn(explain(error), RuntimeWarning, stacklevel=1)
        return None


def loading_problem() -> str | None:
    """Return why a module that was compiled for this Python does not load, or None if all do."""
    try:
        for path in sorted(PACKAGE.rglob(f"*{EXTENSION_SUFFIXES[0]}")):
            ctypes.CDLL(str(path))
    except OSError as error:
        return explain(error)
    return None


def explain(error: OSError) -> str:
    """Return what follows from an error of the loader, such as a C library that is too old, and what to do."""
    return (
        f"compiled parts of hvd_gossip failed to load ({error}), so slower code is used instead. Reinstall the package "
        "from source on this machine."
    )
