"""Training algorithms, one paper to a file, each written once against the Mixer protocol."""

from __future__ import annotations

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer
from hvd_gossip.algorithms.registry import ALGORITHMS, algorithm
from hvd_gossip.algorithms.requirements import Capabilities, Requirements
from hvd_gossip.algorithms.solo import Solo
from hvd_gossip.mixing.base import Buffers, Mixer

__all__ = [
    "ALGORITHMS",
    "Algorithm",
    "Buffers",
    "Capabilities",
    "LocalOptimizer",
    "Mixer",
    "Requirements",
    "Solo",
    "algorithm",
]
