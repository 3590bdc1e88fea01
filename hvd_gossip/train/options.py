"""The options of a training run, nested as the code that reads them; each has its help, unit and default."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal

from jsonargparse.typing import NonNegativeFloat, NonNegativeInt, OpenUnitInterval, PositiveFloat, PositiveInt

from hvd_gossip.utils.limits import Epochs, Replicas, Workers

__all__ = ["OWN", "ClockConfig", "DataConfig", "LRScheduleConfig", "OptimizerConfig", "TrainConfig"]

OWN: Final = "task"
"""The value of `optimizer.name` and of `lr.decay` with which a function of the task decides."""


@dataclass
class DataConfig:
    """Data loading and sharding."""

    folder: str | None = None
    """Folder with the task's data. Not needed for acoustic, characters, digits and python_topics."""
    batch_size: PositiveInt | None = None
    """Batch size per replica (default: from the task's recipe)."""
    accumulation: PositiveInt | None = None
    """Number of batches whose gradients each replica accumulates for one step (default: from the task's recipe)."""
    dirichlet: PositiveFloat | None = None
    """Dirichlet concentration for non-IID data, e.g. 0.1 for strong label skew (default: equal IID shards). Each
    replica takes a full batch in every step, and repeats its shard if that is small."""
    sharding: Literal["static", "balanced", "dynamic"] = "static"
    """With static, each replica has its own shard. With balanced, faster ranks take a larger share of each global
    batch. With dynamic (for adpsgd), replicas draw batches from a shared order, so faster ones take more batches."""
    on_failure: Literal["deal", "drop"] = "deal"
    """Whether a failed replica's remaining samples in the epoch are redistributed (deal) or skipped (drop)."""
    validation: OpenUnitInterval | None = None
    """Fraction of the training set to hold out and evaluate on instead of the test set, e.g. 0.1. Use it to tune
    hyperparameters (default: none)."""
    workers: Workers | None = None
    """Number of data loader workers per rank or simulation. With 0, data is loaded in the training process (default:
    one for each spare core, up to the number in the task's recipe)."""
    fraction: OpenUnitInterval | None = None
    """Fraction of the training set to use, below 1. The subset is the same for every seed (default: all)."""
    labels: str | None = None
    """Folder with the label files of recordings, relative to data.folder or to the working directory (default: beside
    the audio files, or in the one folder that mirrors them)."""
    tier: str | None = None
    """Name of the TextGrid tier that holds the classes of recordings (default: the tier of phones)."""
    test: list[str] | str | None = None
    """Folders, speakers or files in data.folder that form the test set of acoustic or characters, as a list or
    separated by commas. Names may contain wildcards (default: chosen by names such as test, or else split off)."""

    @property
    def step_samples(self) -> int:
        """The number of samples in a full step of one replica, once the recipe is filled in."""
        assert self.batch_size
        return self.batch_size * (self.accumulation or 1)


@dataclass
class OptimizerConfig:
    """The local optimizer of each replica."""

    name: str | None = None
    """Lowercase name of a torch.optim optimizer, such as sgd, adamw, rmsprop or muon (default: task for a task that
    builds its own, or else from the task's recipe, which is adamw for characters and sgd otherwise)."""
    momentum: NonNegativeFloat = 0.9
    """Momentum factor for sgd."""
    nesterov: bool = False
    """Whether sgd uses Nesterov momentum."""
    weight_decay: NonNegativeFloat | None = None
    """Weight decay (default: from the task's recipe)."""
    clip_norm: NonNegativeFloat | None = None
    """Largest L2 norm of the gradient; 0 disables clipping. SGD clips the mean gradient, unless the algorithm is a
    decentralized one from a paper (default: from the task's recipe)."""


@dataclass
class LRScheduleConfig:
    """The learning rate schedule."""

    base: PositiveFloat | None = None
    """Learning rate for a single replica (default: from the task's recipe; required with another optimizer)."""
    scaling: Literal["auto", "effective", "linear", "sqrt", "none", "neighbors"] = "auto"
    """The factor of the base learning rate. auto is effective for SGD, and none for optimizers that normalize, such as
    Adam. effective is the effective number of neighbors: n for allreduce and gossip, and at most 13 on a ring. linear
    is n, sqrt is its square root, and neighbors is one more than the graph's current degree, or n without a graph."""
    warmup_epochs: NonNegativeFloat | None = None
    """Epochs of linear warmup to the scaled learning rate (default: from the task's recipe)."""
    warmup_from: Literal["auto", "base", "zero"] = "auto"
    """Whether the warmup starts at the base learning rate or near zero. auto is zero if nothing is scaled."""
    decay: Literal["auto", "cosine", "step", "none", "task"] = "auto"
    """Learning rate decay after warmup: cosine annealing to zero, step decay at the milestones, or none. With task, the
    task's own scheduler replaces both warmup and decay. auto is task if it has one, and cosine otherwise."""
    milestones: list[PositiveFloat] = field(default_factory=lambda: [0.5, 0.75])
    """Fractions of the run at which step decay multiplies the learning rate by factor."""
    factor: PositiveFloat = 0.1
    """Multiplicative factor of step decay."""
    progress: Literal["own", "global"] = "own"
    """Whether the schedule of an asynchronous replica (adpsgd) follows its own step count or the mean over all
    replicas. With data.sharding=dynamic, it always follows the mean."""
    on_failure: Literal["keep", "rescale"] = "keep"
    """Whether to keep the learning rate when replicas fail or rescale it for the remaining replicas."""


@dataclass
class ClockConfig:
    """Simulated time for simulate, enabled by any of these options or by adpsgd. Ignored by train."""

    compute_time: str | None = None
    """Compute time per step in seconds: constant:seconds=0.1 (the default), lognormal:mean=0.1,sigma=0.3,
    exponential:mean=0.1, or trace:path=FILE with one measured time per line."""
    stragglers: list[str] | str = field(default_factory=list)
    """Stragglers to simulate: slow:rank=3,factor=10, pause:probability=0.01,seconds=5 (add rank=3 to pause only that
    replica), or a list of these."""
    link: list[str] | str = field(default_factory=list)
    """Latency, bandwidth and overhead of a link, written as intra_node:… or inter_node:… as in hvd-gossip recommend, or
    a list of both."""
    ranks_per_node: Replicas = 1
    """Number of replicas per node. They share the node's network link."""
    parameters: PositiveFloat | None = None
    """Number of parameters used to time messages, e.g. 124e6 when a small model stands in for a large one (default: the
    size of the trained model)."""

    def spans_nodes(self, n: int) -> bool:
        """Return whether n replicas are on several nodes. Without a clock, they count as one node."""
        return self != ClockConfig() and n > self.ranks_per_node


@dataclass
class TrainConfig:
    """Decentralized or centralized training of one model on one task."""

    task: str = "digits"
    """The task to train on. acoustic, characters, digits and python_topics are bundled. cifar10, fashion_mnist,
    imagenet and wikitext2 read files from data.folder, as acoustic and characters can too. For a custom task, pass a
    FILE.py that defines task(folder); see docs/own_model.rst."""
    model: str | None = None
    """The model: cnn, mlp, resnet20, densenet100 or resnet50 for images, lstm, lstm_small, gpt or tdnn for text,
    blstm, blstm_small or tdnn for speech (default: the task's default model)."""
    graph: str = "auto"
    """The communication graph (topology), as NAME:option=value,…; see hvd-gossip graph --help. Random graphs use the
    seed. With auto, gossip uses no graph; other algorithms use exponential on a single node, and on
    several nodes a graph that sends one model per node and step. ada without options goes from min(n - 1, 112)
    neighbors to 2 within the run. A resumed run keeps its graph."""
    algorithm: str = "auto"
    """The training algorithm, as NAME:option=value,…. mean averages gradients, in 4 bits between nodes. gossip does so
    too, but one step late where that is safe, and takes options as in gossip:tolerance=0.03. auto is gossip, or
    allreduce with compression int4. With graph, group_size or fit_to_link, gossip is D-PSGD with the step sizes of
    allreduce and corrected momentum. A resumed run keeps its algorithm.
    The other choices are dpsgd (update, then mix), dpsgd:order=awc (mix, then update), allreduce
    (centralized), adpsgd and a2cid2 (asynchronous), adaptive_period, average_state, choco, d2, dasgd, decentlam,
    delay_by_one, delayed (stale gradients), diloco, dsgd_ac, exact_diffusion, gossip_pga, gradient_tracking, local_sgd,
    noloco, periodic_global_average, periodic_gossip, push_diging, push_sum, quasi_global, and solo (no communication).
    These follow their papers. With Adam or clipping, add gain=true to match the step size of allreduce."""
    allreduce_backend: str = "horovod"
    """Backend of the allreduce algorithm: horovod, mpi (if Horovod is not installed), nccl or gloo. On GPUs, nccl is
    used instead of Horovod if Horovod was built without NCCL. With compression int4, transport applies instead."""
    compression: Literal["auto", "none", "bf16", "fp16", "int4"] = "auto"
    """Reduced precision for communication. bf16 and fp16 apply to parameters, or to gradients with allreduce (fp16
    only). int4 selects allreduce with gradients in 4 bits, as DistributedOptimizer sends them between nodes by default.
    It does not need Horovod. auto is none, except that mean and gossip send 4 bits between nodes."""
    overlap: bool = False
    """Whether to overlap communication with the forward and backward passes. Results do not change, except that
    gossip may then take late steps between nodes with any compression."""
    group_size: str | None = None
    """Number of ranks per group, or node for one group per node. Ranks average exactly within a group, and the groups
    average over the graph (default: no groups)."""
    on_failure: Literal["abort", "continue", "replace"] = "abort"
    """Fault tolerance. When a rank fails, abort the job, continue without the rank, or continue and replace the rank
    before the next epoch. See docs/failures.rst."""
    on_divergence: Literal["stop", "continue"] = "stop"
    """Whether to stop with exit status 76 or only warn when a loss or parameter becomes NaN or infinite, or the
    loss grows 10,000-fold."""
    failures: str | None = None
    """Rank failures to inject, as RANK@STEP,…. The other ranks continue if on_failure=continue, and always in
    simulate."""
    placement: Literal["auto", "none"] = "auto"
    """Whether to assign replicas to nodes so as to reduce inter-node traffic. Results do not change."""
    norms_every: NonNegativeInt = 0
    """Record the norms of all parameter tensors and gradients, before averaging, every this many steps. The last step
    of each epoch is always recorded."""
    probe_every: NonNegativeInt = 0
    """Measure consensus distance, effective learning rate and noise every this many steps; 0 disables it. Each probe
    costs two extra passes and does not change results."""
    log_every: NonNegativeInt = 50
    """Log the loss, learning rate, gradient norm and throughput every this many steps; 0 disables it."""
    evaluate_every: PositiveInt = 1
    """Number of epochs between evaluations. The last epoch is always evaluated."""
    init_from: str | None = None
    """Initialize from the mean of the replicas in this run folder, including momentum. That run may have any number of
    replicas, graph, algorithm or task. Tensors whose shapes differ are newly initialized."""
    keep_epochs: bool = False
    """Whether the epochs completed by the init_from run count toward this run."""
    elastic: bool = False
    """Whether to allow resuming with a different number of ranks. Training continues from the mean of all replicas in
    the folder RUN-part2, then RUN-part3, and so on."""
    checkpoint_every: str | None = None
    """Checkpoint interval within an epoch, in steps (500) or minutes (10min) since the last checkpoint (default: 10
    minutes, or checkpoint_gap if that is longer)."""
    merge: bool | None = None
    """Whether to average all replicas at the end, recompute BatchNorm statistics on the training data, and write
    merged.pt and merged.json to the run folder. With true, the replicas are also scored if evaluate is averaged
    (default: the model is written)."""
    epochs: Epochs | None = None
    """Number of epochs (default: from the task's recipe)."""
    steps_per_epoch: NonNegativeInt | None = None
    """Number of steps in an epoch. Each epoch continues in the data where the last one ended. With 0, an epoch is one
    pass over the training set (default: from the task's recipe)."""
    n: Replicas | None = None
    """Expected number of replicas. A job with a different number of ranks is rejected (default: not checked)."""
    seed: NonNegativeInt = 1
    """Random seed for model initialization, data order, non-IID sharding, augmentation and dropout."""
    run: str | None = None
    """Run folder (default: runs/TASK-GRAPH-ALGORITHM-nN-sSEED). Running the same command again resumes the run."""
    device: Literal["cpu", "cuda", "auto"] = "auto"
    """Device to train on. auto uses cuda if it is available and allows ranks to share a GPU."""
    progress: Literal["auto", "bar", "lines", "none"] = "auto"
    """Progress display on rank 0. auto shows a bar on a terminal and plain lines otherwise."""
    data: DataConfig = field(default_factory=DataConfig)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    lr: LRScheduleConfig = field(default_factory=LRScheduleConfig)
    clock: ClockConfig = field(default_factory=ClockConfig)
    fit_recipe: bool | None = None
    """Whether to adapt the recipe's learning rate, batch size and epochs to the number of replicas. Values that you set
    are not changed (default: true; a resumed run keeps its original setting)."""
    fit_to_link: bool = False
    """For dpsgd on slow networks: overlap communication with computation and exchange only as much of the model as the
    bandwidth allows in that time. Results then depend on timing."""
    transport: Literal["auto", "mpi", "nccl", "gloo"] = "auto"
    """Backend for decentralized methods and compression int4. auto uses mpi on CPUs, and nccl on GPUs if a trial
    exchange succeeds."""
    evaluate: Literal["all", "sample", "averaged"] | None = None
    """The averaged model is evaluated on the whole test set. With all, every replica is too. With sample, the n
    replicas get the same random 1/n of it, but at least 128 samples. With averaged, they are not evaluated (default:
    from the task's recipe)."""
    keep_checkpoints: NonNegativeInt = 2
    """Number of recent checkpoints to keep. With 0, one is kept during training and deleted at the end."""
    checkpoint_gap: NonNegativeFloat | None = None
    """Skip the checkpoint at the end of an epoch until this many minutes have passed since the last one. Signals and
    the end of the run always save (default: from the task's recipe)."""
    precision: Literal["fp32", "tf32", "bf16", "fp16", "auto"] | None = None
    """Precision of the forward and backward passes. bf16 and fp16 use autocast, and fp16 also loss scaling. On GPUs,
    all but fp32 enable TF32 and cudnn.benchmark. auto is fp32 on CPUs and suits the kind of GPU otherwise (default:
    from the task's recipe)."""
    channels_last: bool | None = None
    """Whether to store images and 2D convolution kernels with their channels last (default: from the task's recipe)."""
    compile: bool | None = None
    """Whether to compile the model with torch.compile for training (default: from the task's recipe)."""
    recipe_version: Literal[1, 2, 3] | None = None
    """The version of the recipes' defaults. Version 3 has other learning rates than 2, and 2 has other defaults and
    augmentation than 1 for cifar10, imagenet, wikitext2 and Kaldi files (default: 3; a resumed run keeps its
    version)."""
    extension: str | None = None
    """A FILE.py that registers your own algorithms, graphs or compressors by name; see docs/extending.rst."""
