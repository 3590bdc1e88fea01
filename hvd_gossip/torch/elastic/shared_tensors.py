"""Stores a tensor once for all ranks and commits of a host that have the same values.

Each tensor is a file, which a common folder lists under the fingerprint of its values. A commit has a folder of hard
links to these files, so the file system counts their users. Ranks need no messages for this, which matters because a
rank may have joined or died.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import torch
from torch import Tensor

from hvd_gossip.mean_gradients.edits import read_fingerprints, take_fingerprints
from hvd_gossip.membership.commits import SHARED, forget_unused
from hvd_gossip.utils.tensors import as_array, contiguous_values

__all__ = ["is_worth_sharing", "map_file", "store"]

MIN_BYTES = 1 << 16


def is_worth_sharing(tensor: Tensor) -> bool:
    """Return whether a tensor has a fingerprint, and is large enough for a file of its own."""
    return tensor.itemsize > 1 and tensor.nbytes >= MIN_BYTES


def store(tensors: Sequence[Tensor], links: Path) -> list[Tensor]:
    """Let a folder hold these tensors in place of its earlier ones, and return the bytes of its files."""
    common = links.with_name(SHARED)
    for folder in (common, links):
        folder.mkdir(mode=0o700, exist_ok=True)
    for path in links.iterdir():
        path.unlink()
    forget_unused(links.parent)
    paths = [links / f"{index:08}" for index in range(len(tensors))]
    for tensor, number, path in zip(tensors, read_fingerprints(take_fingerprints(tensors)), paths, strict=True):
        link_to(common / f"{path.name}-{tensor.nbytes}-{number % 2**64:x}", path)
    # The ranks share the work, since each first skips what another one is writing.
    for flags in (fcntl.LOCK_EX | fcntl.LOCK_NB, fcntl.LOCK_EX):
        for tensor, path in zip(tensors, paths, strict=True):
            with suppress(BlockingIOError):
                fill(path, tensor, flags)
    return list(map(map_file, paths))


def link_to(source: Path, path: Path) -> None:
    """Link to a file, which is created empty if no rank has it."""
    while not path.exists():
        source.touch(mode=0o600)
        # Another rank may just have found it unused.
        with suppress(FileNotFoundError):
            os.link(source, path)


def fill(path: Path, tensor: Tensor, flags: int) -> None:
    """Write a file unless it is complete, which its size shows."""
    with path.open("r+b") as file:
        fcntl.flock(file, flags)
        if path.stat().st_size != tensor.nbytes:
            file.write(as_array(contiguous_values(tensor).cpu().view(-1).view(torch.uint8)).data)


def map_file(path: Path) -> Tensor:
    """Return the bytes of a file without a copy. They stay readable after it has been removed."""
    return torch.from_file(str(path), shared=False, size=path.stat().st_size, dtype=torch.uint8, device="cpu")
