"""The description of the machine that belongs to a published time."""

from __future__ import annotations

from datetime import date

import torch

from hvd_gossip.utils.cores import processor_name, usable_cores


def machine() -> str:
    """Return the date, the processor and the version of PyTorch."""
    return f"{date.today()}, {usable_cores()} cores of {processor_name()}, torch {torch.__version__}"
