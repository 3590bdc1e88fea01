"""The options of a training run, nested as the code that reads them; each has its help, unit and default."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from jsonargparse.typing import NonNegativeFloat, NonNegativeInt, OpenUnitInterval, PositiveFloat, PositiveInt

__all__ = ["ClockConfig", "DataConfig", "LRScheduleConfig", "OptimizerConfig", "TrainConfig"]


@dataclass
class DataConfig:
    """Where data lies and how it reaches the replicas."""

    folder: str | None = None
    """Folder with the task's files; not needed for acoustic, characters, digits and python_topics."""
    batch_size: PositiveInt | None = None
    """Samples for each replica and step (default: the task's recipe)."""
    dirichlet: PositiveFloat | None = None
    """Concentration of Dirichlet-skewed shards, e.g. 0.1 for strong skew (default: equal, unskewed shards)."""
    sharding: Literal["static", "dynamic"] = "static"
    """Whether each replica has a shard of its own, or takes batches from an order that all share, so that fast replicas
    do more (for adpsgd)."""
    on_failure: Literal["deal", "drop"] = "deal"
    """Whether the samples that a dead replica has left in an epoch are dealt to the others, or left out."""
    validation: OpenUnitInterval | None = None
    """Part of the training samples that is held out, for example 0.1, and on which the models are evaluated in place of
    the test set: to choose hyper-parameters (default: none)."""
    workers: NonNegativeInt = 0
    """Data-loader processes for each replica; 0 loads in the training process."""
    fraction: OpenUnitInterval | None = None
    """Part of the training samples that is used, below 1; the same ones for every seed (default: all)."""


@dataclass
class OptimizerConfig:
    """The local optimizer of every replica."""

    name: str | None = None
    """An optimizer of torch.optim in small letters, such as sgd, adamw, rmsprop or muon (default: the task's recipe,
    adamw for characters and else sgd)."""
    momentum: NonNegativeFloat = 0.9
    """Momentum of sgd."""
    nesterov: bool = False
    """Nesterov's form of momentum, for sgd."""
    weight_decay: NonNegativeFloat | None = None
    """Weight decay (default: the task's recipe)."""


@dataclass
class LRScheduleConfig:
    """The learning rate over the run."""

    base: PositiveFloat | None = None
    """Learning rate of one replica (default: the task's recipe, which is meant for its optimizer)."""
    scaling: Literal["linear", "sqrt", "none"] = "linear"
    """The rate is multiplied by n, by the square root of n, or not, for n replicas."""
    warmup_epochs: NonNegativeFloat | None = None
    """Epochs in which the rate rises evenly from the base to the scaled rate (default: the task's recipe)."""
    decay: Literal["cosine", "step", "none"] = "cosine"
    """How the rate falls after the warm-up: to zero along a cosine, at milestones, or not."""
    milestones: list[PositiveFloat] = field(default_factory=lambda: [0.5, 0.75])
    """Fractions of the run after which the step decay multiplies the rate by factor."""
    factor: PositiveFloat = 0.1
    """What the step decay multiplies the rate by."""
    progress: Literal["own", "global"] = "own"
    """Whose steps the schedule follows where replicas have their own pace (adpsgd): each its own, or the mean of all,
    which data.sharding=dynamic always takes."""
    on_failure: Literal["keep", "rescale"] = "keep"
    """Whether the rate stays as it is when replicas die, or is scaled for the number that is left."""


@dataclass
class ClockConfig:
    """Virtual time of simulate, which any of these options or the algorithm adpsgd turns on; no effect on train."""

    compute_time: str | None = None
    """Seconds that a replica computes for a step: constant:seconds=0.1 (the default), lognormal:mean=0.1,sigma=0.3,
    exponential:mean=0.1, or trace:path=FILE with one measured time on each line."""
    stragglers: list[str] | str = field(default_factory=list)
    """Delays: slow:rank=3,factor=10 or pause:probability=0.01,seconds=5 (with rank=3 of this replica only), or a list
    of them."""
    link: list[str] | str = field(default_factory=list)
    """intra_node:… or inter_node:… with latency, bandwidth and overhead, as for hvd-gossip recommend, or a list of
    both."""
    ranks_per_node: PositiveInt = 1
    """Replicas on each node, which share its link to the network."""
    parameters: PositiveFloat | None = None
    """Parameters of the model that messages are timed for, such as 124e6 while a small model stands in for a large one
    (default: those of the model that is trained)."""


@dataclass
class TrainConfig:
    """Decentralized or centralized training of one model on one task."""

    task: str = "digits"
    """What is learned: acoustic, characters, digits or python_topics, all bundled; cifar10, fashion_mnist, imagenet,
    wikitext2, or again acoustic or characters, from files in data.folder; or a Python file of your own, FILE.py, with a
    function task(folder): see docs/tasks.rst."""
    model: str | None = None
    """The model: cnn, mlp, resnet20, densenet100 or resnet50 for images, lstm or gpt for text, blstm or blstm_small
    for speech (default: the task's own)."""
    graph: str = "auto"
    """Who averages with whom, as NAME:option=value,…: see hvd-gossip graph --help; random ones follow the seed. auto
    leaves the groups to adaptive_groups. For other algorithms it is exponential on one node, and sends one model from
    each node in a step where there are several; a run that is resumed keeps its graph."""
    algorithm: str = "auto"
    """The training method, as NAME:option=value,…. auto is adaptive_groups, which follows allreduce, or dpsgd if graph,
    group_size or fit_to_link is given; a run that is resumed keeps its method. The others are dpsgd (update, then mix),
    dpsgd:order=awc (mix, then update), allreduce (centralized), adpsgd and a2cid2 (asynchronous), adaptive_period,
    average_state, choco, d2, dasgd, decentlam, delayed, diloco, dsgd_ac, exact_diffusion, gossip_pga,
    gradient_tracking, local_sgd, noloco, periodic_global_average, periodic_gossip, push_diging, push_sum, quasi_global,
    and solo (no communication). Add gain=true to make their steps with Adam as long as those of allreduce."""
    allreduce_backend: str = "horovod"
    """Who carries the algorithm allreduce: horovod, mpi where Horovod is not installed, nccl or gloo. On GPUs, nccl
    takes the place of a Horovod that is not built with NCCL."""
    compression: Literal["none", "bf16", "fp16"] = "none"
    """What numbers are rounded to while they travel: parameters, or with allreduce gradients (fp16 only)."""
    overlap: bool = False
    """Whether averages go on behind the passes of the model; no result changes."""
    group_size: str | None = None
    """Ranks that hold the mean of their group, while groups gossip on the graph: a number, or node (default: none)."""
    on_failure: Literal["abort", "continue", "replace"] = "abort"
    """What the other ranks do when one dies: end too, train on without it, or do so until the next epoch, before which
    another one takes its place; see docs/failures.rst."""
    on_divergence: Literal["stop", "continue"] = "stop"
    """Whether the run ends, with status 76, when a loss or a parameter is no longer finite, or only tells it."""
    failures: str | None = None
    """Ranks that die on purpose, as RANK@STEP,…; others go on with on_failure=continue, and always in simulate."""
    placement: Literal["auto", "none"] = "auto"
    """Whether replicas are dealt to nodes so that few messages leave a node; no result changes."""
    norms_every: NonNegativeInt = 0
    """Steps from one record of the norms of all parameter tensors and gradients, taken before they are averaged, to the
    next; the last step of each epoch is always recorded."""
    probe_every: NonNegativeInt = 0
    """Steps from one probe of consensus distance, effective learning rate and noise to the next; 0 for none. A probe
    costs two more passes and changes no result."""
    evaluate_every: PositiveInt = 1
    """Epochs from one evaluation to the next; the last epoch is always evaluated."""
    init_from: str | None = None
    """Folder of another run, with any number of replicas, graph, algorithm or task: all start from the mean of its
    replicas, momenta included; tensors of another shape start anew."""
    keep_epochs: bool = False
    """Whether the epochs that init_from has done count as epochs of this run."""
    elastic: bool = False
    """Whether the run goes on when the number of ranks is another one than before: in the folder RUN-part2, then
    RUN-part3 and so on, from the mean of all replicas."""
    checkpoint_every: str | None = None
    """Time from one checkpoint within an epoch to the next: a number of steps, as 500, or of minutes, as 10min
    (default: at the ends of epochs only, and when SIGTERM or SIGUSR1 stops the run)."""
    merge: bool = False
    """Whether one last global average of all replicas, with BatchNorm's statistics taken anew from the training data,
    ends the run: merged.pt and merged.json in the run folder."""
    epochs: PositiveInt | None = None
    """Passes over the data (default: the task's recipe)."""
    n: PositiveInt | None = None
    """Number of replicas: that of the job's ranks, which is refused when it is another (default: not checked)."""
    seed: NonNegativeInt = 1
    """Everything random follows from it: initial model, order of data, skew, augmentation, dropout."""
    run: str | None = None
    """Run folder (default: runs/TASK-GRAPH-ALGORITHM-nN-sSEED). The same command run again resumes from it."""
    device: Literal["cpu", "cuda", "auto"] = "auto"
    """Where the model lives; auto takes cuda where it is available, and ranks may then share a device."""
    progress: Literal["auto", "bar", "lines", "none"] = "auto"
    """What rank 0 shows: a bar on a terminal and plain lines otherwise, or one of them."""
    data: DataConfig = field(default_factory=DataConfig)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    lr: LRScheduleConfig = field(default_factory=LRScheduleConfig)
    clock: ClockConfig = field(default_factory=ClockConfig)
    fit_recipe: bool | None = None
    """Whether learning rate, batch size and epochs of the task's recipe are fitted to the number of replicas; values
    that you give stay (default: true, but a run that is resumed keeps what it began with)."""
    fit_to_link: bool = False
    """For slow links, with dpsgd: whether neighbors exchange behind the computation, as much of the model as their link
    carries meanwhile; results then depend on measured times."""
    transport: Literal["auto", "mpi", "nccl", "gloo"] = "auto"
    """Who carries gossip; auto takes mpi on CPUs, and on GPUs nccl if a first exchange succeeds."""
    evaluate: Literal["all", "averaged"] = "all"
    """Whether each replica is evaluated beside their mean, or only the mean, which is quicker."""
    keep_checkpoints: NonNegativeInt = 2
    """Newest checkpoints that are kept; with 0 there is one until the run is done, and none afterwards."""
