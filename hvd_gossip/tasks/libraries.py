"""Optional libraries, which are imported when a task first needs them."""

from __future__ import annotations

import importlib
from types import ModuleType

__all__ = ["require"]


def require(module: str, purpose: str, package: str = "") -> ModuleType:
    """Import a module of an optional library.

    Args:
        module: the full name of the module.
        purpose: what needs the library, as the subject of the error message.
        package: its name for pip, if that is not the name of the module.

    Raises:
        ValueError: the library is not installed, or cannot load its compiled code.
    """
    package = package or module.replace("_", "-")
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise ValueError(f"{purpose} requires {package}. Run: pip install {package}") from error
    except OSError as error:
        raise ValueError(f"{purpose} requires {package}, which cannot be loaded: {error}") from error
