"""The extension that the manual builds, and the example methods."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from code_blocks import examples

from hvd_gossip.train import extension

METHODS = Path(__file__).parents[1] / "mpi_scripts" / "examples" / "methods"
FILES = ("relay_sgd.py", "deep_squeeze.py", "consensus_control.py", "clipped_gossip.py")
SINGLE_NEIGHBORS = [{"algorithm": name, "graph": "binary_tree"} for name in ("clipped", "relay_sgd")]
"""Methods that see single neighbors, and may be sharded."""


def manual_code() -> str:
    """Return the file that grows on the page."""
    return "\n\n".join(examples("extending.rst"))


@contextmanager
def registered() -> Iterator[None]:
    """Register the methods of the manual and of the examples, and afterwards remove all new names."""
    before = {kind: dict(table) for kind, table in extension.TABLES.items()}
    for code in (manual_code(), *((METHODS / name).read_text() for name in FILES)):
        exec(code, {"__name__": "example"})
    try:
        yield
    finally:
        for kind, table in extension.TABLES.items():
            table.clear()
            table.update(before[kind])
