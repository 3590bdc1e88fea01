"""The options of a benchmark; each has its help, unit and default."""

from __future__ import annotations

from dataclasses import dataclass, field

from jsonargparse.typing import NonNegativeFloat, NonNegativeInt, OpenUnitInterval, PositiveFloat, PositiveInt

__all__ = ["PATHS", "BenchConfig"]

PATHS = ("shared", "messages", "gloo")
"""How parameters reach neighbors: through shared memory on the same node, as MPI's messages, or as Gloo's."""


@dataclass
class BenchConfig:
    """Times of exchanges, of training steps and to a target, beside those of PyTorch, Horovod and MPI."""

    sizes: list[str] = field(default_factory=lambda: ["4KB", "64KB", "1MB", "10MB", "100MB"])
    """Sizes of the float32 buffers to exchange, in bytes; [] for none."""
    shapes: list[str] = field(default_factory=list)
    """Models whose lists of parameter tensors are exchanged as well: resnet50."""
    graphs: list[str] = field(default_factory=lambda: ["ring", "random_ring", "one_peer_exponential"])
    """Graphs to measure, as NAME:option=value,…"""
    paths: list[str] = field(default_factory=lambda: list(PATHS[:2]))
    """How parameters reach neighbors: shared (memory on the same node), messages (of MPI), gloo."""
    compressions: list[str] = field(default_factory=lambda: ["none"])
    """What parameters are rounded to before they are sent: none, bf16, fp16."""
    model: str | None = None
    """Model whose whole training step is measured as well, on random images, such as mlp; or a model of the task."""
    batch_size: PositiveInt = 32
    """Samples for each rank in that training step."""
    seconds: PositiveFloat = 10.0
    """Time for each size in seconds; every candidate takes at least five turns. With a task, of each method."""
    latency: NonNegativeFloat = 0.0
    """Latency of a message between neighbors in seconds, for a comparison with theory."""
    bandwidth: NonNegativeFloat = 0.0
    """Bandwidth of a link in each direction in bytes per second, for a comparison with theory; 0 for no comparison."""
    json: str | None = None
    """JSON file to write all times to."""
    plot: str | None = None
    """PNG file to plot the times to."""
    task: str | None = None
    """Task that all methods train to its target, a name or a Python file as for train."""
    folder: str | None = None
    """Folder with the data of that task."""
    target: float | None = None
    """Value of its metric to reach, such as 0.86 (default: that of the task)."""
    lr: PositiveFloat | None = None
    """Constant learning rate of all methods on that task (default: that of its recipe for one replica)."""
    seeds: PositiveInt = 1
    """How often the methods train it, each time with the next seed."""
    methods: list[str] = field(default_factory=list)
    """Parts of the names of the methods that train it, as [DDP,fit_to_link] (default: all methods)."""
    periods: list[PositiveInt] = field(default_factory=lambda: [25])
    """Steps from one average to the next, for PyTorch's local SGD and for ours; each is a method of its own."""
    dirichlet: PositiveFloat | None = None
    """Concentration of Dirichlet-skewed shards, e.g. 0.1, with which ranks cannot do without communication."""
    slow_rank: PositiveFloat = 1.0
    """Rank 0 sleeps in each step of that task, so that its computation takes so many times as long."""
    seed: NonNegativeInt = 1
    """The first seed."""
    low_ranks: list[PositiveInt] = field(default_factory=lambda: [4])
    """Ranks of PowerSGD's matrices; each is a method of its own."""
    validation: OpenUnitInterval | None = None
    """Part of the training samples that is held out and evaluated in place of the test set, to choose settings."""
