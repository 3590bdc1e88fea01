"""The search for learning rates, which experiments and studies share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any, NamedTuple

from hvd_gossip.dbench.experiment import Experiment, RunSpec, completed, run_spec, run_specs
from hvd_gossip.dbench.runs import is_finished, validation_score
from hvd_gossip.train.records import log, run_folder

__all__ = [
    "Search",
    "best_learning_rates",
    "best_rate",
    "current_specs",
    "describe",
    "edge_notes",
    "local_search",
    "searches",
]


def local_search[Setting](
    first: Iterable[Setting],
    loss: Callable[[Setting], Any],
    neighbors: Callable[[Setting, list[Setting]], Iterable[Setting]] = lambda best, tried: (),
) -> tuple[list[Setting], Setting | None]:
    """Try some settings, and then the neighbors of the best one until all of its neighbors have been tried.

    The search stops at the first result that is missing. Run the missing settings and call it again to continue.

    Args:
        first: the settings to start with, such as learning rates.
        loss: returns the result of a setting, where lower is better, or None if it has not been run yet. A tuple
            breaks ties; otherwise the setting that was tried first wins.
        neighbors: returns further settings, given the best one and all tried ones. The default is a grid search.

    Returns:
        The settings that have been tried or are needed next, and the best one, which is None while results are missing.

    Example:
        >>> local_search([1], lambda rate: abs(rate - 4), lambda best, tried: [best / 2, best * 2])
        ([1, 0.5, 2, 4, 8], 4)
    """
    tried = list(first)
    while all(loss(setting) is not None for setting in tried):
        best = min(tried, key=loss)
        untried = [setting for setting in neighbors(best, tried) if setting not in tried]
        if not untried:
            return tried, best
        tried += untried
    return tried, None


class Search(NamedTuple):
    """The search for the rate of one implementation at one scale, as far as it has come.

    Attributes:
        specs: the runs that try rates.
        scores: by rate, where higher is better; empty until all of these runs are finished.
    """

    specs: list[RunSpec]
    scores: dict[float, float]


def searches(experiment: Experiment) -> dict[tuple[str, int], Search]:
    """Return the searches of the implementations that are tuned, by implementation and scale."""
    return {(name, n): search(experiment, name, n) for name, n in experiment.groups if experiment.grid(name).is_tuned}


def search(experiment: Experiment, name: str, n: int) -> Search:
    """Return the search with the rates of the experiment, and those beyond them that the results so far call for."""
    grid = experiment.grid(name)

    @cache
    def spec_of(rate: float) -> RunSpec:
        return run_spec(experiment, name, n, grid.seeds[0], rate, is_tuning=True)

    scores: dict[float, float] = {}

    def loss(rate: float) -> tuple[float, float] | None:
        if rate not in scores:
            if not is_finished(spec_of(rate).folder):
                return None
            scores[rate] = score_of(spec_of(rate), experiment.tune_by or "loss")
        return -scores[rate], rate

    def beyond_the_grid(_: float, tried: list[float]) -> list[float]:
        further = rate_beyond(scores)
        if further is None or len(tried) >= len(grid.learning_rates) + experiment.extend_rates:
            return []
        return [further]

    rates, best = local_search(grid.learning_rates, loss, beyond_the_grid)
    specs = completed(experiment, [spec_of(rate) for rate in rates])
    return Search(specs, {} if best is None else scores)


def score_of(spec: RunSpec, by: str) -> float:
    """Return the score of a finished run."""
    metric = run_folder.read_about(spec.folder)["task"]["metric"]
    # The last epoch is evaluated whatever evaluate_every is.
    return validation_score(log.read(spec.folder / "metrics.jsonl")[-1], metric, by)


def best_rate(scores: Mapping[float, float]) -> float:
    """Return the rate with the highest score, and of equals the smaller one."""
    return min(scores, key=lambda rate: (-scores[rate], rate))


def rate_beyond(scores: Mapping[float, float]) -> float | None:
    """Return the next rate beyond the best one if that is the highest or the lowest, as far away as its neighbor.

    Example:
        >>> rate_beyond({0.1: 1, 0.2: 2}), rate_beyond({0.1: 2, 0.4: 1}), rate_beyond({0.1: 1, 0.2: 2, 0.4: 1})
        (0.4, 0.025, None)
    """
    if len(scores) < 2:
        return None
    best, rates = best_rate(scores), sorted(scores)
    neighbor = {rates[0]: rates[1], rates[-1]: rates[-2]}.get(best)
    return None if neighbor is None else float(f"{best * best / neighbor:.3g}")


def describe(name: str, n: int, found: Search) -> str:
    """Return a line with the best learning rate of a finished search, and the validation loss of each one."""
    last = [log.read(spec.folder / "metrics.jsonl")[-1] for spec in found.specs]
    if metrics := [record["metric"] for record in last if "test_samples" in record and "loss" not in record]:
        return f"{name} at n = {n}: learning rate {best_rate(found.scores):g} (by the validation {metrics[0]})"
    losses = sorted((spec.learning_rate, -score_of(spec, "loss")) for spec in found.specs)
    listed = ", ".join(f"{loss:.4g} at {rate:g}" for rate, loss in losses)
    return f"{name} at n = {n}: learning rate {best_rate(found.scores):g} (validation loss {listed})"


def edge_notes(scores: Mapping[tuple[str, int], Mapping[float, float]]) -> list[str]:
    """Return a warning for each implementation whose best rate is on the boundary of its grid, given its scores."""
    scales: dict[tuple[str, str], list[int]] = {}
    for (name, n), of_rates in sorted(scores.items()):
        if further := rate_beyond(of_rates):
            best = best_rate(of_rates)
            text = f"{best:g}, is the {'highest' if further > best else 'lowest'} that was tried. Add {further:g}"
            scales.setdefault((name, text), []).append(n)
    return [
        f"{name} at n = {', '.join(map(str, ns))}: the best learning rate, {text} to learning_rates or increase "
        "extend_rates."
        for (name, text), ns in scales.items()
    ]


def best_learning_rates(experiment: Experiment) -> dict[tuple[str, int], float]:
    """Return the best rate by implementation and scale; where a rate has not been tried to the end, it is open."""
    return {key: best_rate(found.scores) for key, found in searches(experiment).items() if found.scores}


def current_specs(experiment: Experiment) -> list[RunSpec]:
    """Return the runs that are known by now: those that try rates, and then those with the best ones."""
    tuning = [spec for found in searches(experiment).values() for spec in found.specs]
    return tuning + [spec for spec in run_specs(experiment, best_learning_rates(experiment)) if not spec.is_tuning]
