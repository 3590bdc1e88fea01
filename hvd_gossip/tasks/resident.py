"""Datasets that are kept in the memory of a GPU, which then reads and augments many batches at once."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.tasks.datasets import Augment

__all__ = ["Draws", "ResidentReader", "resident_reader"]

type Draws = Iterable[tuple[int, torch.Generator]]
"""The length of each batch, and the generator from which its augmentation draws."""
type ResidentReader = Callable[[Tensor, Draws], tuple[Tensor, Tensor]]
"""Takes the indices of consecutive batches in main memory, and returns their joined inputs and targets on the GPU."""


def resident_reader(samples: Any, augment: Augment | None, device: torch.device) -> ResidentReader | None:
    """Copy samples to a GPU, if they offer a reader there that gives exactly the batches of `fetch_augmented`."""
    # A subclass or a wrapper may read its samples in another way than the class whose method it inherits.
    if "resident_reader" not in vars(type(samples)):
        return None
    reader: ResidentReader | None = samples.resident_reader(augment, device)
    return reader
