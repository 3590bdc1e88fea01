"""The GPUs and cores that an experiment's `launch` command asks for."""

from __future__ import annotations

import re

__all__ = ["without_resources"]

RESOURCE_OPTION = re.compile(r"\s+--(gpus[_-]per[_-]rank|cores[_-]per[_-]rank|device)(=|\s+)\w+")


def without_resources(launch: str) -> str:
    """Return a command without its GPUs, cores and device, which may change when an experiment resumes.

    Example:
        >>> without_resources("hvd-gossip launch -n {n} --gpus_per_rank 1 train --device cuda {options}")
        'hvd-gossip launch -n {n} train {options}'
    """
    return RESOURCE_OPTION.sub("", launch)
