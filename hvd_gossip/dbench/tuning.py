"""The choice of learning rates: which are tried, which is the best, and whether a better one may lie beyond them."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from typing import NamedTuple

from hvd_gossip.dbench.experiment import Experiment, RunSpec, run_spec, run_specs, with_equal_budget
from hvd_gossip.dbench.runs import is_finished, validation_score
from hvd_gossip.train.records import log, run_folder

__all__ = ["Search", "best_learning_rates", "best_rate", "current_specs", "edge_note", "searches"]


class Search(NamedTuple):
    """The search for the rate of one implementation at one scale, as far as it has come.

    Attributes:
        specs: the runs that try rates.
        scores: by rate, where higher is better; empty until all of these runs are finished.
    """

    specs: list[RunSpec]
    scores: dict[float, float]


def searches(experiment: Experiment) -> dict[tuple[str, int], Search]:
    """Return the searches by implementation and scale; none unless there are several rates."""
    pairs = product(experiment.scales, experiment.implementations) if len(experiment.learning_rates) > 1 else ()
    return {(name, n): search(experiment, name, n) for n, name in pairs}


def search(experiment: Experiment, name: str, n: int) -> Search:
    """Return the search with the rates of the experiment, and those beyond them that the results so far call for."""
    rates = [float(rate) for rate in experiment.learning_rates]
    while True:
        specs = [run_spec(experiment, name, n, experiment.seeds[0], rate, is_tuning=True) for rate in rates]
        specs = with_equal_budget(experiment, specs)
        if not all(is_finished(spec.folder) for spec in specs):
            return Search(specs, {})
        scores = {rate: score_of(spec, experiment.tune_by or "loss") for rate, spec in zip(rates, specs, strict=True)}
        further = rate_beyond(scores)
        if (
            further is None
            or further in rates
            or len(rates) >= len(experiment.learning_rates) + experiment.extend_rates
        ):
            return Search(specs, scores)
        rates.append(further)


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
    best, rates = best_rate(scores), sorted(scores)
    neighbor = {rates[0]: rates[1], rates[-1]: rates[-2]}.get(best)
    return None if neighbor is None else float(f"{best * best / neighbor:.3g}")


def edge_note(name: str, n: int, scores: Mapping[float, float]) -> str | None:
    """Return a sentence if the best of several rates is the highest or the lowest."""
    if len(scores) < 2 or (further := rate_beyond(scores)) is None:
        return None
    best = best_rate(scores)
    return (
        f"{name} at n = {n}: the best learning rate, {best:g}, is the {'highest' if best == max(scores) else 'lowest'} "
        f"that was tried: add {further:g} to learning_rates, or raise extend_rates"
    )


def best_learning_rates(experiment: Experiment) -> dict[tuple[str, int], float]:
    """Return the best rate by implementation and scale; where a rate has not been tried to the end, it is open."""
    return {key: best_rate(found.scores) for key, found in searches(experiment).items() if found.scores}


def current_specs(experiment: Experiment) -> list[RunSpec]:
    """Return the runs that are known by now: those that try rates, and then those with the best ones."""
    tuning = [spec for found in searches(experiment).values() for spec in found.specs]
    return tuning + [spec for spec in run_specs(experiment, best_learning_rates(experiment)) if not spec.is_tuning]
