"""Data-parallel PyTorch training on MPI machines, with 4-bit mean gradients or gossip.

Importing this package starts no MPI, no Horovod and no CUDA: `hvd_gossip.torch` is what a training script imports,
`hvd_gossip.graphs` is pure mathematics.
"""

from importlib import import_module
from typing import Any

__all__ = ["GRAPHS", "__version__"]


def __getattr__(name: str) -> Any:
    # The version may ask git, and graphs bring numpy: an import of the package must wait for neither.
    if name == "__version__":
        return import_module("hvd_gossip.utils.version").version()
    if name in ("GRAPHS", "graphs"):
        graphs = import_module("hvd_gossip.graphs")
        return graphs.GRAPHS if name == "GRAPHS" else graphs
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
