"""The options of a benchmark; each has its help, unit and default."""

from __future__ import annotations

from dataclasses import dataclass, field

from jsonargparse.typing import NonNegativeFloat, NonNegativeInt, OpenUnitInterval, PositiveFloat, PositiveInt

from hvd_gossip.utils.limits import Runs

__all__ = ["COMPRESSIONS", "PATHS", "BenchConfig"]

COMPRESSIONS = ("none", "bf16", "fp16")
"""The formats of exchanged parameters. int4 is a format of gradients, which `default:compression=int4` measures."""
PATHS = ("shared", "messages", "gloo")
"""How parameters reach neighbors: through shared memory on the same node, as MPI's messages, or as Gloo's."""


@dataclass
class BenchConfig:
    """Communication time, step time and time to accuracy, compared with PyTorch, Horovod and MPI."""

    sizes: list[str] = field(default_factory=lambda: ["4KB", "64KB", "1MB", "10MB", "100MB"])
    """Sizes of the float32 buffers to exchange, in bytes. Pass [] to skip them."""
    shapes: list[str] = field(default_factory=list)
    """Also exchange tensors with the parameter shapes of these models: resnet50."""
    graphs: list[str] = field(default_factory=lambda: ["ring", "random_ring", "one_peer_exponential"])
    """Graphs to measure, as NAME:option=value,…; a graph that changes with the epoch stays in epoch 0."""
    paths: list[str] = field(default_factory=lambda: list(PATHS[:2]))
    """Transports to measure: shared (shared memory within a node), messages (MPI messages), gloo."""
    compressions: list[str] = field(default_factory=lambda: ["none"])
    """Precisions in which parameters are sent: none, bf16, fp16."""
    model: str | None = None
    """Also time a full training step of this model on random images, e.g. mlp. With task, the model to train."""
    batch_size: PositiveInt = 32
    """Batch size per rank."""
    seconds: PositiveFloat = 10.0
    """Time budget in seconds per size (at least five turns), or per method with a task that has no steps."""
    latency: NonNegativeFloat = 0.0
    """Message latency between neighbors in seconds, used for the theoretical estimate."""
    bandwidth: NonNegativeFloat = 0.0
    """Link bandwidth in bytes per second in each direction, used for the theoretical estimate; 0 omits the estimate."""
    json: str | None = None
    """JSON file to write all times to."""
    plot: str | None = None
    """PNG file to plot the times to."""
    task: str | None = None
    """Measure time to accuracy on this task, given as a name or a Python file as in train."""
    folder: str | None = None
    """Folder with the task's data."""
    target: float | None = None
    """Target value of the task's metric, such as 0.86 (default: the task's target, or full accuracy with steps)."""
    lr: PositiveFloat | None = None
    """Learning rate of all methods, or its peak with steps (default: that of the task's recipe for one replica)."""
    seeds: Runs = 1
    """Number of consecutive seeds to train each method with."""
    methods: list[str] = field(default_factory=list)
    """Methods to train: parts of their names, as in [DDP,fit_to_link], or KIND:option=value,… (default: all)."""
    periods: list[PositiveInt] = field(default_factory=lambda: [25])
    """Steps between averages for PyTorch's local SGD and the periodic methods. Each value is measured separately."""
    dirichlet: PositiveFloat | None = None
    """Dirichlet concentration for non-IID data, e.g. 0.1, so that ranks must communicate to learn the task."""
    slow_rank: PositiveFloat = 1.0
    """Make rank 0 a straggler on the task: it sleeps so that its computation takes this many times as long."""
    seed: NonNegativeInt = 1
    """The first seed."""
    low_ranks: list[PositiveInt] = field(default_factory=lambda: [4])
    """Matrix approximation ranks for PowerSGD. Each value is measured separately."""
    validation: OpenUnitInterval | None = None
    """Fraction of the training set to hold out and evaluate on instead of the test set, for tuning."""
    steps: list[PositiveInt] = field(default_factory=list)
    """Lengths of complete schedules with warmup and cosine decay. Each method takes the shortest one that reaches the
    target. By default the learning rate is constant, and training stops at the target."""
    step_seconds: PositiveFloat | None = None
    """Pad the forward and backward passes of the task with sleep to this mean length, to emulate hosts with GPUs."""
    step_spread: NonNegativeFloat = 0.0
    """Standard deviation of that length as a fraction of its mean, e.g. 0.2."""
