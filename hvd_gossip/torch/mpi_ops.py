"""What scripts and PyTorch-Ignite take from `horovod.torch.mpi_ops`; all of it is in `hvd_gossip.torch`."""

from __future__ import annotations

import sys
from typing import Any


def __getattr__(name: str) -> Any:
    # With the package's `__path__`, this module would count as a package too.
    if name.startswith("__") and name != "__all__":
        raise AttributeError(name)
    return getattr(sys.modules["hvd_gossip.torch"], name)
