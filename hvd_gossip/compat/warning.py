"""The one warning that an old spelling gets."""

from __future__ import annotations

from functools import cache

from hvd_gossip.utils.user_warning import warn_user

__all__ = ["KEEPS_WORKING", "warn_renamed"]

KEEPS_WORKING = "the old spelling keeps working"


@cache
def warn_renamed(old: str, new: str) -> None:
    """Tell, once in a process, what something is called now."""
    warn_user(f"{old} is now {new}; {KEEPS_WORKING}", FutureWarning)
