"""The library's messages go through `logging`, under the logger "hvd_gossip".

A script that has not configured `logging` sees messages of level INFO and above on standard error. Once the script has
a handler of its own, on the root logger or on "hvd_gossip", its handlers alone receive the messages.
"""

from __future__ import annotations

import logging
import sys
from contextlib import suppress

__all__ = ["get_logger", "with_prefix"]

PREFIX_ATTRIBUTE = "hvd_gossip_prefix"


class DefaultHandler(logging.Handler):
    """Writes a record to standard error unless the script has a handler for it."""

    def emit(self, record: logging.LogRecord) -> None:
        # Scripts usually configure logging after their imports, so this is decided for each record.
        if self._has_other_handler(logging.getLogger(record.name)) or sys.stderr is None:
            return
        prefix = getattr(record, PREFIX_ATTRIBUTE, "hvd_gossip: ")
        line = f"{prefix}{self.format(record)}\n"
        # A closed stream must not end the training.
        with suppress(OSError, ValueError):
            # A single write keeps the lines of different ranks apart.
            sys.stderr.write(line)
            sys.stderr.flush()

    def _has_other_handler(self, logger: logging.Logger | None) -> bool:
        while logger is not None:
            if any(handler is not self for handler in logger.handlers):
                return True
            logger = logger.parent if logger.propagate else None
        return False


def get_logger(name: str) -> logging.Logger:
    """Return the logger for a module of this package, given its `__name__`."""
    return logging.getLogger(name)


def with_prefix(prefix: str) -> dict[str, str]:
    """Return the `extra` argument for a record that starts with `prefix` on standard error, not with "hvd_gossip: "."""
    return {PREFIX_ATTRIBUTE: prefix}


_package_logger = logging.getLogger("hvd_gossip")
_package_logger.addHandler(DefaultHandler())
# The script may have chosen a level before it imported this package.
if _package_logger.level == logging.NOTSET:
    _package_logger.setLevel(logging.INFO)
