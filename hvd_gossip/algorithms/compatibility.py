"""Which algorithms and options can be combined.

The optimizer, the trainer, the simulator and its clock all read the table in this file, and the manual's compatibility
matrix is generated from it.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from typing import Any, NamedTuple

import torch

from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.base import Algorithm, ignores_graph
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.algorithms.registry import shown_name
from hvd_gossip.algorithms.streaming import Streaming
from hvd_gossip.graphs.registry import is_auto
from hvd_gossip.mixing.dtypes import INT4

__all__ = [
    "RULES",
    "Effect",
    "Options",
    "Rule",
    "allreduce_backend_of",
    "check_options",
    "is_named",
    "matching_rules",
    "momentum_of",
    "option_warnings",
    "requires_closure",
    "runs_in_background",
    "why_mpi_only",
]


class Options(NamedTuple):
    """The options that were given along with an algorithm; each default means that the option is not used.

    Most fields are named after an argument of `DistributedOptimizer` or an option of `hvd-gossip train`.

    Attributes:
        group_size: a number of replicas, "node", or None.
        allreduce_backend: the library that was asked for, or "auto" to leave it out of the check.
        sums: whether `op` is anything but `Average`.
        predivides: whether `gradient_predivide_factor` is anything but 1.
        momentum: that of the local optimizer.
        failures: whether the trainer injects failures of ranks.
        clock: whether any option of the simulated time is set.
        is_sharded: whether FSDP shards each replica over several ranks.
        optimizer_name: the class of the local optimizer, for messages.
        is_custom_optimizer: whether the optimizer is not one of PyTorch's, and so may keep weights of its own.
        needs_closure: whether the optimizer cannot step without a closure, like LBFGS.
        is_zero_redundancy: whether a `ZeroRedundancyOptimizer` divides its updates among several ranks.
        estimates_step_size: whether the optimizers of several replicas need no learning rate, like Prodigy.
        has_separate_optimizers: whether each simulated replica has an optimizer of its own.
        is_simulated: whether all replicas run in one process.
        lacks_momentum: whether the optimizer has no momentum that can be corrected.
    """

    graph: bool = False
    group_size: int | str | None = None
    compression: torch.dtype | None = None
    overlap: bool = False
    parts: bool = False
    fit_to_link: bool = False
    on_failure: bool = False
    transport: str = "auto"
    allreduce_backend: str = "auto"
    sums: bool = False
    predivides: bool = False
    momentum: float = 0.0
    norms_every: bool = False
    probe_every: bool = False
    dynamic_sharding: bool = False
    dirichlet: bool = False
    global_progress: bool = False
    failures: bool = False
    clock: bool = False
    process_set: bool = False
    is_sharded: bool = False
    optimizer_name: str = "The optimizer"
    is_custom_optimizer: bool = False
    needs_closure: bool = False
    is_zero_redundancy: bool = False
    estimates_step_size: bool = False
    has_separate_optimizers: bool = False
    is_simulated: bool = False
    balanced_sharding: bool = False
    lacks_momentum: bool = False


class Effect(Enum):
    """What happens when a rule applies."""

    ERROR = "an error"
    IGNORED = "a warning that the option has no effect"
    UNSTABLE = "a warning that training may diverge"
    BLOCKING = "a warning that averages do not run in the background"
    MPI_ONLY = "MPI carries the averages, with a warning if NCCL or Gloo would have"
    MPI_ALLREDUCE = "MPI's allreduce replaces Horovod's, without a warning"


class Rule(NamedTuple):
    """A combination that does not work as its parts suggest.

    Attributes:
        applies: tells whether an algorithm and its options are such a combination.
        message: for the user, with `{name}` for the algorithm and `{options.FIELD}` for the value of an option.
        effect: what happens.
    """

    applies: Callable[[Algorithm, Options], object]
    message: str
    effect: Effect = Effect.ERROR


def conflict(option: str, reason: str, advice: str = "Remove one of them.") -> str:
    """Return the message for an option that an algorithm does not support."""
    return f"{option} cannot be combined with algorithm {{name!r}}, {reason}. {advice}"


def option_conflict(option: str, other: str) -> str:
    """Return the message for two options that exclude each other."""
    return f"{option} cannot be combined with {other}. Remove one of them."


def streams(algorithm: Algorithm, options: Options) -> bool:
    """Return whether exchanges are fitted to the links."""
    return options.fit_to_link or algorithm.streams


def can_overlap(algorithm: Algorithm) -> bool:
    """Return whether an algorithm has averages that can run in the background."""
    can = algorithm.capabilities
    return can.overlaps_backward or can.overlaps_forward or can.averages_later


def takes_gradient_first(algorithm: Algorithm) -> bool:
    """Return whether a step needs the gradient before the optimizer's update, so that a closure runs only once."""
    starts_early = algorithm.capabilities.overlaps_backward or algorithm.delays_average
    return algorithm.asynchronous or algorithm.needs_gradient or starts_early


def corrects_if_possible(algorithm: Algorithm) -> bool:
    """Return whether an algorithm has `correct_momentum=auto`."""
    return is_auto(getattr(getattr(algorithm, "base", algorithm), "correct_momentum", None))


def uses_backend(algorithm: Algorithm, options: Options) -> bool:
    """Return whether the library that `allreduce_backend` names averages the gradients."""
    return algorithm.centralized and not isinstance(algorithm, MeanGradients) and options.compression is not INT4


def sums_by_mpi(algorithm: Algorithm, options: Options) -> bool:
    """Return whether an allreduce would be MPI's own."""
    return uses_backend(algorithm, options) and allreduce_backend_of(algorithm, options) == "mpi"


OWN_OPTIONS = (
    "whose options do not apply on a graph",
    "Remove one of them, or use algorithm 'gossip' without options.",
)
ALL_RANKS = "which averages over all ranks"
BALANCED = "`data.sharding=balanced`"
OWN_PACE = ("whose replicas do not step together", "Norms are recorded at the end of each epoch instead.")
COMMON_PACE = ("whose replicas step together", "It is meant for adpsgd.")
CLOSURE = "{options.optimizer_name} evaluates its closure several times per step, "
TORCH_BACKENDS = ("nccl", "gloo")

RULES = (
    Rule(
        lambda a, o: o.is_zero_redundancy and not a.centralized,
        "ZeroRedundancyOptimizer updates each shard on one rank only, which needs the mean gradient. Use a plain "
        "optimizer, or algorithm='allreduce'.",
    ),
    Rule(
        lambda a, o: o.parts and not o.overlap, "parts requires overlap. Pass the model that they belong to as overlap."
    ),
    Rule(lambda a, o: o.fit_to_link and o.is_simulated, "`fit_to_link` cannot be simulated. Remove it, or use ranks."),
    Rule(
        lambda a, o: o.transport != "auto" and o.is_simulated,
        "`transport` cannot be simulated, because replicas in one process send no messages. Remove it.",
    ),
    Rule(
        lambda a, o: o.fit_to_link and type(a) is not DPSGD,
        conflict("`fit_to_link`", "because it is an option of dpsgd"),
    ),
    Rule(lambda a, o: o.fit_to_link and o.compression, option_conflict("`compression`", "`fit_to_link`")),
    Rule(lambda a, o: o.fit_to_link and o.overlap, option_conflict("`overlap`", "`fit_to_link`")),
    Rule(lambda a, o: o.fit_to_link and o.group_size, option_conflict("`group_size`", "`fit_to_link`")),
    Rule(lambda a, o: o.fit_to_link and o.on_failure, option_conflict("`on_failure`", "`fit_to_link`")),
    Rule(lambda a, o: o.is_sharded and o.overlap, option_conflict("`overlap`", "a sharded model")),
    Rule(lambda a, o: o.is_sharded and o.fit_to_link, option_conflict("`fit_to_link`", "a sharded model")),
    Rule(lambda a, o: o.is_sharded and o.on_failure, option_conflict("`on_failure`", "a sharded model")),
    Rule(lambda a, o: o.is_sharded and o.process_set, option_conflict("`process_set`", "a sharded model")),
    # The two first meet in `add_process_set`, which has no algorithm and cannot import this table. It repeats the rule.
    Rule(lambda a, o: o.process_set and o.on_failure, option_conflict("`process_set`", "`on_failure`")),
    Rule(
        lambda a, o: o.is_sharded and (a.asynchronous or not a.capabilities.supports_shards),
        conflict("A sharded model", "which needs the whole model on each rank", "Use another algorithm."),
    ),
    Rule(
        lambda a, o: o.is_sharded and o.is_custom_optimizer and not a.centralized,
        "With a sharded model, decentralized methods support only the optimizers of torch.optim, because others may "
        "keep weights that undo the averages. Use one of them, or algorithm='allreduce'.",
    ),
    Rule(lambda a, o: o.graph and isinstance(a, Gossip), conflict("`graph`", *OWN_OPTIONS)),
    Rule(lambda a, o: o.group_size and isinstance(a, Gossip), conflict("`group_size`", *OWN_OPTIONS)),
    Rule(lambda a, o: o.group_size and a.centralized, conflict("`group_size`", ALL_RANKS)),
    Rule(
        lambda a, o: o.group_size and not a.capabilities.supports_groups,
        conflict("`group_size`", "which works between single ranks"),
    ),
    Rule(
        lambda a, o: o.group_size == "node" and o.is_simulated,
        "`group_size=node` cannot be simulated, because a simulation has no nodes. Use a number.",
    ),
    Rule(
        lambda a, o: o.group_size not in (None, 1) and o.is_simulated and a.asynchronous,
        "`group_size` cannot be simulated with algorithm {name!r}. Remove it, or use ranks.",
    ),
    Rule(
        lambda a, o: o.compression not in (None, torch.float16, torch.bfloat16, INT4) and not o.is_simulated,
        "`compression` must be none, float16, bfloat16 or int4, but got {options.compression}.",
    ),
    Rule(
        lambda a, o: o.compression is INT4 and not a.centralized,
        "int4 `compression` is a format of gradients, but algorithm {name!r} averages parameters. Remove it, or remove "
        "the options that choose that algorithm.",
    ),
    Rule(
        lambda a, o: o.compression and o.is_simulated and uses_backend(a, o),
        "`compression` cannot be simulated with algorithm {name!r}, whose rounding depends on the backend. Remove it.",
    ),
    Rule(
        lambda a, o: o.compression is torch.bfloat16 and uses_backend(a, o),
        conflict("bfloat16 `compression`", "which sums gradients in float32 or float16", "Use float16."),
    ),
    Rule(
        lambda a, o: o.compression and (o.process_set or o.is_sharded) and sums_by_mpi(a, o),
        "`compression` cannot be combined with algorithm {name!r} in a process set or with a sharded model, where MPI "
        "replaces Horovod, because MPI cannot sum 16-bit floats. Use allreduce_backend='nccl' or 'gloo'.",
    ),
    Rule(
        lambda a, o: o.compression and sums_by_mpi(a, o),
        "`compression` cannot be combined with allreduce_backend='mpi', because MPI cannot sum 16-bit floats. Use "
        "'horovod', 'nccl' or 'gloo'.",
    ),
    Rule(
        lambda a, o: o.compression and not a.capabilities.allows_compression and hasattr(a, "compression"),
        conflict("`compression`", "which rounds changes rather than models", "Use '{name}:compression=bf16'."),
    ),
    Rule(
        lambda a, o: o.compression and not a.capabilities.allows_compression,
        conflict("`compression`", "which cannot round what it sends"),
    ),
    Rule(
        lambda a, o: o.sums and o.predivides,
        "gradient_predivide_factor cannot be combined with op=Sum. It requires op=Average.",
    ),
    Rule(
        lambda a, o: o.sums and not a.centralized,
        conflict("`op`", "which averages parameters", "Use op=Average or algorithm='allreduce'."),
    ),
    Rule(
        lambda a, o: o.momentum and a.capabilities.has_own_momentum and not hasattr(a, "momentum"),
        conflict("An optimizer with momentum", "which has a momentum of its own", "Set the optimizer's momentum to 0."),
    ),
    Rule(
        lambda a, o: o.momentum and a.capabilities.has_own_momentum,
        conflict(
            "An optimizer with momentum",
            "which has a momentum of its own",
            "Set the optimizer's momentum to 0 and use '{name}:momentum={options.momentum}'.",
        ),
    ),
    Rule(
        lambda a, o: o.lacks_momentum and a.corrects_momentum and not corrects_if_possible(a),
        "{options.optimizer_name} has no momentum that correct_momentum could correct. Remove that option, or use SGD "
        "or RMSprop with momentum, Adam, AdamW, NAdam or RAdam.",
    ),
    Rule(
        lambda a, o: o.fit_to_link and a.corrects_momentum,
        option_conflict("`fit_to_link`", "the option correct_momentum"),
    ),
    Rule(
        lambda a, o: o.needs_closure and o.is_simulated,
        CLOSURE + "which the simulator does not support. Use another optimizer.",
    ),
    Rule(
        lambda a, o: o.needs_closure and o.is_sharded,
        CLOSURE + "which a sharded model does not support. Use another optimizer.",
    ),
    Rule(
        lambda a, o: o.needs_closure and takes_gradient_first(a) and not (a.centralized or o.fit_to_link),
        CLOSURE + "so it needs an algorithm that updates before it averages. Use algorithm='dpsgd:order=atc'.",
    ),
    Rule(
        lambda a, o: o.has_separate_optimizers and a.averages_state,
        "The state of {options.optimizer_name} cannot be averaged when each simulated replica has its own optimizer, "
        "as is the case with uneven shards and with optimizers that use per-tensor norms. Remove average_state.",
    ),
    Rule(
        lambda a, o: o.overlap and a.asynchronous,
        conflict("`overlap`", "which always averages in the background", "Remove `overlap`."),
    ),
    Rule(lambda a, o: o.overlap and not can_overlap(a), conflict("`overlap`", "which cannot overlap its exchange")),
    Rule(
        lambda a, o: o.parts and not a.capabilities.overlaps_forward,
        conflict("`parts`", "whose step does not end with an average", "Remove `parts`."),
    ),
    Rule(
        lambda a, o: o.on_failure and uses_backend(a, o) and o.allreduce_backend not in ("auto", "mpi"),
        "`on_failure` cannot be combined with allreduce_backend={options.allreduce_backend!r}, which ends when a rank "
        "dies. Use allreduce_backend='mpi'.",
    ),
    Rule(lambda a, o: o.norms_every and a.asynchronous, conflict("`norms_every`", *OWN_PACE)),
    Rule(lambda a, o: o.probe_every and a.asynchronous, conflict("`probe_every`", *OWN_PACE)),
    Rule(lambda a, o: o.dynamic_sharding and not a.asynchronous, conflict("`data.sharding=dynamic`", *COMMON_PACE)),
    Rule(lambda a, o: o.global_progress and not a.asynchronous, conflict("`lr.progress=global`", *COMMON_PACE)),
    Rule(
        lambda a, o: o.dirichlet and o.dynamic_sharding, option_conflict("`data.dirichlet`", "`data.sharding=dynamic`")
    ),
    Rule(lambda a, o: o.balanced_sharding and a.asynchronous, conflict(BALANCED, OWN_PACE[0], "Use dynamic sharding.")),
    Rule(lambda a, o: o.balanced_sharding and o.dirichlet, option_conflict("`data.dirichlet`", BALANCED)),
    Rule(lambda a, o: o.balanced_sharding and o.on_failure, option_conflict("`on_failure`", BALANCED)),
    Rule(
        lambda a, o: o.balanced_sharding and o.is_simulated,
        f"{BALANCED} measures the speeds of real ranks, so it cannot be simulated. Remove it, or use train.",
    ),
    Rule(lambda a, o: o.failures and o.clock, option_conflict("`failures`", "`clock`")),
    Rule(
        lambda a, o: o.failures and o.is_simulated and a.asynchronous,
        "--failures cannot be simulated with algorithm {name!r}. Remove it, choose another algorithm, or use train.",
    ),
    Rule(
        lambda a, o: o.graph and a.centralized,
        "`graph` has no effect with algorithm {name!r}, which averages over all ranks. Remove it.",
        Effect.IGNORED,
    ),
    Rule(
        lambda a, o: o.graph and ignores_graph(a),
        "`graph` has no effect with algorithm {name!r}, which does not average with neighbors. Remove it.",
        Effect.IGNORED,
    ),
    Rule(
        lambda a, o: uses_backend(a, o) and o.transport not in ("auto", allreduce_backend_of(a, o)),
        "`transport` has no effect with algorithm {name!r}. Its option is allreduce_backend.",
        Effect.IGNORED,
    ),
    Rule(
        lambda a, o: (
            not uses_backend(a, o) and o.allreduce_backend in TORCH_BACKENDS and o.transport != o.allreduce_backend
        ),
        "`allreduce_backend` has no effect with algorithm {name!r}. Its option is transport.",
        Effect.IGNORED,
    ),
    Rule(
        lambda a, o: o.estimates_step_size and not a.centralized,
        "{options.optimizer_name} estimates its step size from the gradients of one rank, which can diverge if "
        "replicas differ, especially on non-IID data. Use algorithm='allreduce'.",
        Effect.UNSTABLE,
    ),
    # A late average would often run during the ranks' agreement on who is alive, which Open MPI then gets wrong.
    Rule(
        lambda a, o: o.on_failure and a.capabilities.averages_later,
        "Averages do not overlap with computation, because algorithm {name!r} has to wait for them with `on_failure`.",
        Effect.BLOCKING,
    ),
    Rule(lambda a, o: a.asynchronous, "{name} answers other ranks at any time, in a second thread", Effect.MPI_ONLY),
    Rule(streams, "fit_to_link measures its links in a second thread", Effect.MPI_ONLY),
    Rule(
        lambda a, o: o.on_failure and not uses_backend(a, o),
        "only MPI can continue without failed ranks",
        Effect.MPI_ONLY,
    ),
    Rule(
        lambda a, o: o.allreduce_backend == "horovod" and (o.process_set or o.is_sharded),
        "Horovod does not know the ranks of a process set or of a shard",
        Effect.MPI_ALLREDUCE,
    ),
)
"""All combinations of an algorithm and `Options` that are not listed here work. The first error is reported.

What an algorithm requires of its graph is in `Requirements`, and it checks its own options when it is built.
"""


def matching_rules(algorithm: Algorithm, options: Options, *effects: Effect) -> list[str]:
    """Return the messages of the rules with these effects that apply."""
    rules = (rule for rule in RULES if rule.effect in effects and rule.applies(algorithm, options))
    # Users know `local_sgd` by that name, and not by the name of its class.
    typed = shown_name(algorithm.built_from or algorithm.name)
    name = shown_name(typed.partition(":")[0])
    return [rule.message.format(name=name, options=options) for rule in rules]


def check_options(algorithm: Algorithm, options: Options) -> None:
    """Check that an algorithm can run with these options.

    Raises:
        ValueError: they cannot be combined.

    Example:
        >>> check_options(DPSGD(), Options(fit_to_link=True, overlap=True))
        Traceback (most recent call last):
        ValueError: `overlap` cannot be combined with `fit_to_link`. Remove one of them.
    """
    if options.fit_to_link and isinstance(algorithm, Streaming):
        algorithm = algorithm.base
    if errors := matching_rules(algorithm, options, Effect.ERROR):
        raise ValueError(errors[0])


def option_warnings(algorithm: Algorithm, options: Options) -> list[str]:
    """Return the warnings for a combination that works, but not as the user may expect."""
    return matching_rules(algorithm, options, Effect.IGNORED, Effect.UNSTABLE, Effect.BLOCKING)


def why_mpi_only(algorithm: Algorithm, options: Options) -> str | None:
    """Return why neither NCCL nor Gloo can carry the averages, or None if they can."""
    return next(iter(matching_rules(algorithm, options, Effect.MPI_ONLY)), None)


def allreduce_backend_of(algorithm: Algorithm, options: Options) -> str:
    """Return the library that carries an allreduce with these options."""
    return "mpi" if matching_rules(algorithm, options, Effect.MPI_ALLREDUCE) else options.allreduce_backend


def runs_in_background(algorithm: Algorithm, options: Options) -> bool:
    """Return whether averages of a synchronous algorithm run in the background; late ones need no `overlap`."""
    if matching_rules(algorithm, options, Effect.BLOCKING):
        return False
    return options.overlap or algorithm.capabilities.averages_later or streams(algorithm, options)


def is_named(graph: object) -> bool:
    """Return whether the user has chosen a graph."""
    return not is_auto(graph)


def requires_closure(kind: type[torch.optim.Optimizer]) -> bool:
    """Return whether the optimizers of a class cannot step without a closure, like LBFGS."""
    parameter = inspect.signature(kind.step).parameters.get("closure")
    return parameter is not None and parameter.default is inspect.Parameter.empty


def momentum_of(param_groups: Iterable[Mapping[str, Any]]) -> float:
    """Return the first momentum among the parameter groups of an optimizer, or 0."""
    return next((group["momentum"] for group in param_groups if group.get("momentum", 0) > 0), 0.0)
