"""Graphs that change during a run: what `--graph ada` means without options, and the decisions of adaptive ones."""

from __future__ import annotations

import copy
import re
import warnings
from pathlib import Path
from typing import Any, NamedTuple

from hvd_gossip.algorithms.base import Algorithm, uses_graph
from hvd_gossip.algorithms.requirements import check_schedule
from hvd_gossip.graphs import AdaptiveSchedule, Schedule, StaticSchedule
from hvd_gossip.graphs.adaptive import check_adaptive, in_epoch, measured_in
from hvd_gossip.graphs.fitted_ada import ADA, dense_start, fitted_ada, length_of
from hvd_gossip.graphs.schedules import fingerprint
from hvd_gossip.migrations.runs import UNFITTED_ADA
from hvd_gossip.train import config as configuration
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.process_group import ProcessGroup
from hvd_gossip.train.records import run_folder

__all__ = [
    "ADA",
    "AdaRule",
    "check_adaptive_graph",
    "choose_rule",
    "decide",
    "fit_to_length",
    "stored_rule",
    "warn_if_constant",
]

FITTED = re.compile(r"ada:(?:k0=(\d+),)?(?:by=round,)?over=\d+")
"""The spec strings that `fit_to_length` returns."""


class AdaRule(NamedTuple):
    """How a run reads `ada` without options. A stored run keeps the rule that gave its graph.

    Attributes:
        is_fitted: whether the graph thins out over the length of the run.
        k0: the first number of neighbors, or None for the default of `ada`.
    """

    is_fitted: bool
    k0: int | None = None


def stored_rule(folder: Path) -> AdaRule | None:
    """Return the rule that gives the graph of the run in a folder, or None if there is no such run or rule."""
    graph = run_folder.config_of(folder).get("graph")
    if graph == UNFITTED_ADA:
        return AdaRule(is_fitted=False)
    match = FITTED.fullmatch(str(graph))
    if not match:
        return None
    return AdaRule(is_fitted=True, k0=int(match[1]) if match[1] else None)


def choose_rule(config: TrainConfig, n: int) -> AdaRule:
    """Return the rule of a run on n replicas: that of its folder, of the run that it continues, or of a new run."""
    if config.graph != ADA:
        return AdaRule(is_fitted=False)
    if own := stored_rule(configuration.run_path(config, n)):
        return own
    if config.keep_epochs and config.init_from:
        continued = stored_rule(Path(config.init_from).expanduser())
        # A dense start is chosen again, since the number of replicas may have changed.
        if continued and continued.k0 is None:
            return continued
    return AdaRule(is_fitted=True, k0=dense_start(configuration.graph_size(config, n)))


def fit_to_length(config: TrainConfig, method: Algorithm, steps: int, rule: AdaRule) -> str:
    """Return the graph of a run of this many steps, whose recipe is filled in; only a bare `ada` changes."""
    if config.graph != ADA:
        return config.graph
    length = length_of(config.epochs, method.round_of(steps - 1) + 1)
    assert length is not None
    return fitted_ada(rule.k0, length) if rule.is_fitted else UNFITTED_ADA


def warn_if_constant(config: TrainConfig, method: Algorithm, graph: Schedule, steps: int) -> None:
    """Warn if Ada has the same graph in the first and in the last of so many steps."""
    assert config.epochs is not None
    if not uses_graph(method) or config.graph.partition(":")[0].strip() != ADA:
        return
    if (degree := graph(0, 0).degree) == graph(method.round_of(steps - 1), config.epochs - 1).degree:
        advice = "Ada needs at least 4 replicas" if graph.n < 4 else "Use ada without options in a new run"
        text = f"graph {config.graph!r} never changes in this run, so each replica keeps {degree} neighbors. {advice}."
        warnings.warn(text, stacklevel=2)


def check_adaptive_graph(config: TrainConfig, method: Algorithm, graph: AdaptiveSchedule) -> None:
    """Raise a ValueError if an adaptive schedule is wrong, or does not fit the run."""
    topologies = check_adaptive(graph)
    if not method.requirements.static:
        for topology in topologies:
            check_schedule(method.name, method.requirements, StaticSchedule(topology))
    may_shrink = config.failures or config.on_failure != "abort"
    if may_shrink and graph.name.partition(":")[0] != config.graph.partition(":")[0]:
        raise ValueError(
            f"graph {config.graph!r} is built again by its name after a failure, but calls itself {graph.name!r}. "
            "Set its name to its spec string."
        )


def decide(
    graph: AdaptiveSchedule, method: Algorithm, record: dict[str, Any], step: int, group: ProcessGroup
) -> dict[str, Any]:
    """Let a schedule choose the graphs after an epoch, alike on all processes, and return entries for its record.

    Raises:
        ValueError: on every process, if the algorithm cannot use these graphs, or the processes choose different ones.
    """
    measured = group.bcast(measured_in(graph, record | record.get("dispersion", {})))
    chosen = in_epoch(graph, record["epoch"], method.round_of(step))

    def choose() -> object:
        reason = graph.decide(record["epoch"], copy.copy(measured))
        check_schedule(method.name, method.requirements, chosen)
        return reason

    reason = group.run_collectively(choose)
    if len(set(group.allgather(fingerprint(chosen)))) > 1:
        raise ValueError(f"graph {graph.name!r} has chosen different graphs on different ranks. Seed its choices.")
    return {"next_neighbors": chosen(0).degree, "measured": measured, "reason": "" if reason is None else str(reason)}
