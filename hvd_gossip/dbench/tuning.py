"""The search for learning rates and other settings, which experiments and studies share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from itertools import product
from typing import Any, NamedTuple

from hvd_gossip.dbench.experiment import Experiment, RunSpec, completed, run_spec, run_specs
from hvd_gossip.dbench.runs import is_finished, validation_score
from hvd_gossip.dbench.settings import Setting, setting_text
from hvd_gossip.train.records import log, run_folder
from hvd_gossip.utils.spec_string import convert

__all__ = [
    "Choice",
    "Search",
    "best_choice",
    "current_specs",
    "describe",
    "edge_notes",
    "local_search",
    "searches",
]

LEARNING_RATE = "learning rate"


def local_search[T](
    first: Iterable[T],
    loss: Callable[[T], Any],
    neighbors: Callable[[T, list[T]], Iterable[T]] = lambda best, tried: (),
) -> tuple[list[T], T | None]:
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


class Choice(NamedTuple):
    """What a search chooses: the learning rate of one replica, or 0 for the recipe's, and a `setting_text`."""

    rate: float
    setting: str = ""

    def __str__(self) -> str:
        return " with ".join(filter(None, [f"{self.rate:g}" if self.rate else "", self.setting]))


class Search(NamedTuple):
    """The search of one implementation at one scale, as far as it has come.

    Attributes:
        specs: the runs that try rates and settings.
        scores: where higher is better; empty until all of these runs are finished.
    """

    specs: list[RunSpec]
    scores: dict[Choice, float]

    @property
    def best(self) -> RunSpec:
        """The run with the best score."""
        chosen = best_choice(self.scores)
        return next(spec for spec in self.specs if choice_of(spec) == chosen)


class Edge(NamedTuple):
    """A best value that is the "lowest" or the "highest" one of its search, and what to do about it."""

    option: str
    value: str
    side: str
    advice: str


def choice_of(spec: RunSpec) -> Choice:
    return Choice(spec.learning_rate or 0.0, setting_text(spec.setting))


def searches(experiment: Experiment) -> dict[tuple[str, int], Search]:
    """Return the searches of the implementations that are tuned, by implementation and scale."""
    return {(name, n): search(experiment, name, n) for name, n in experiment.groups if experiment.grid(name).is_tuned}


def search(experiment: Experiment, name: str, n: int) -> Search:
    """Return the search with the grid of the experiment, and the rates beyond it that the results so far call for."""
    grid = experiment.grid(name)
    settings: dict[str, Setting] = {setting_text(setting): setting for setting in experiment.settings(name)}
    first = [Choice(rate, text) for text, rate in product(settings, grid.learning_rates or [0.0])]

    @cache
    def spec_of(choice: Choice) -> RunSpec:
        return run_spec(experiment, name, n, grid.seeds[0], choice.rate or None, True, settings[choice.setting])

    scores: dict[Choice, float] = {}

    def loss(choice: Choice) -> tuple[float, Choice] | None:
        if choice not in scores:
            if not is_finished(spec_of(choice).folder):
                return None
            scores[choice] = score_of(spec_of(choice), experiment.tune_by or "loss")
        return -scores[choice], choice

    def beyond_the_grid(best: Choice, tried: list[Choice]) -> list[Choice]:
        further = rate_beyond(scores)
        if further is None or len(tried) >= len(first) + experiment.extend_rates:
            return []
        return [best._replace(rate=further)]

    choices, best = local_search(first, loss, beyond_the_grid)
    specs = completed(experiment, list(map(spec_of, choices)))
    return Search(specs, {} if best is None else scores)


def score_of(spec: RunSpec, by: str) -> float:
    """Return the score of a finished run."""
    metric = run_folder.read_about(spec.folder)["task"]["metric"]
    # The last epoch is evaluated whatever evaluate_every is.
    return validation_score(log.read(spec.folder / "metrics.jsonl")[-1], metric, by)


def best_choice(scores: Mapping[Choice, float]) -> Choice:
    """Return the choice with the highest score, and of equals the smaller rate."""
    return min(scores, key=lambda choice: (-scores[choice], choice))


def rate_beyond(scores: Mapping[Choice, float]) -> float | None:
    """Return the next rate beyond the best one if that is the highest or the lowest, as far away as its neighbor.

    Example:
        >>> [rate_beyond({Choice(0.1): 1, Choice(0.2): 2, Choice(0.4): last}) for last in (3, 1)]
        [0.8, None]
    """
    best = best_choice(scores)
    rates = sorted(choice.rate for choice in scores if choice.setting == best.setting)
    if len(rates) < 2:
        return None
    neighbor = {rates[0]: rates[1], rates[-1]: rates[-2]}.get(best.rate)
    return None if neighbor is None else float(f"{best.rate * best.rate / neighbor:.3g}")


def describe(name: str, n: int, found: Search) -> str:
    """Return a line with the best choice of a finished search, and the validation loss of each one."""
    best = best_choice(found.scores)
    start = f"{name} at n = {n}: {'learning rate ' * bool(best.rate)}{best}"
    last = [log.read(spec.folder / "metrics.jsonl")[-1] for spec in found.specs]
    if metrics := [record["metric"] for record in last if "test_samples" in record and "loss" not in record]:
        return f"{start} (by the validation {metrics[0]})"
    losses = sorted((choice_of(spec), -score_of(spec, "loss")) for spec in found.specs)
    return f"{start} (validation loss {', '.join(f'{loss:.4g} at {choice}' for choice, loss in losses)})"


def edge_notes(
    scores: Mapping[tuple[str, int], Mapping[Choice, float]], peaks: Mapping[tuple[str, int], float] | None = None
) -> list[str]:
    """Return warnings about best rates and values that are on the boundary of their grid, equal ones in one line.

    Args:
        scores: of each choice, by implementation and scale.
        peaks: the peak learning rates of the best choices, if a table shows these.
    """
    scales: dict[tuple[str, Edge], list[int]] = {}
    for (name, n), of_choices in sorted(scores.items()):
        for edge in edges_of(of_choices) if of_choices else ():
            scales.setdefault((name, edge), []).append(n)
    names: dict[str, list[str]] = {}
    for (name, edge), ns in scales.items():
        what = f"{edge.option}, {edge.value}"
        shown = [f"{peaks[name, n]:.3g}" for n in ns if peaks and (name, n) in peaks]
        if edge.option == LEARNING_RATE and len(shown) == len(ns) and set(shown) != {edge.value}:
            what = f"peak {edge.option}, {', '.join(shown)} (from {edge.value} in learning_rates)"
        text = f"at n = {', '.join(map(str, ns))}: the best {what}, is the {edge.side} that was tried. {edge.advice}."
        names.setdefault(text, []).append(name)
    return [f"{', '.join(alike)} {text}" for text, alike in names.items()]


def edges_of(scores: Mapping[Choice, float]) -> Iterator[Edge]:
    """Yield the options whose best value is the lowest or the highest of a search."""
    best = best_choice(scores)
    if further := rate_beyond(scores):
        side = "highest" if further > best.rate else "lowest"
        yield Edge(LEARNING_RATE, f"{best.rate:g}", side, f"Add {further:g} to learning_rates or increase extend_rates")
    for pair, *tried in zip(*(choice.setting.split(",") for choice in (best, *scores)), strict=False):
        name, _, text = pair.partition("=")
        values = {convert(other.partition("=")[2]) for other in tried}
        numbers = sorted(value for value in values if type(value) in (int, float))
        if len(numbers) > 1 and convert(text) in (numbers[0], numbers[-1]):
            side = "lowest" if convert(text) == numbers[0] else "highest"
            yield Edge(name, text, side, "Add values to its search if it allows more")


def current_specs(experiment: Experiment) -> list[RunSpec]:
    """Return the runs that are known by now: those that try rates and settings, and then those with the best ones."""
    found = searches(experiment)
    best = {key: own.best for key, own in found.items() if own.scores}
    rates = {key: spec.learning_rate for key, spec in best.items()}
    final = run_specs(experiment, rates, {key: spec.setting for key, spec in best.items()})
    return [spec for own in found.values() for spec in own.specs] + [spec for spec in final if not spec.is_tuning]
