"""The races of the study of time: every method searches its rate and its setting alike, and then all take turns."""

from __future__ import annotations

import math
import shlex
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
from results import SEEDS, TUNING_SEED, Results, Row, number, numbers
from small_fashion import DEBIAN

from hvd_gossip.dbench.experiment import VALIDATION_PART, to_arguments
from hvd_gossip.dbench.tuning import local_search

SLOW_HOSTS = "mpi_scripts/benchmarks/slow_hosts.py"
MODELS: dict[str, dict[str, Any]] = {
    "gpt": {"task": "characters", "batch_size": 16, "target": 7.0},
    "mlp": {"task": "fashion_mnist", "folder": DEBIAN, "batch_size": 256, "target": 0.86},
}
FIRST_RATES = {"mlp": 0.16, "gpt": 0.01}
SLOW_RANK = 3
CONDITIONS = [(model, slow_rank) for slow_rank in (1, SLOW_RANK) for model in MODELS]
SECONDS = 300


class Entry(NamedTuple):
    """A method.

    Attributes:
        part: of its name in `hvd-gossip bench`, and of no other.
        option: that has its setting, if there is one.
        first: the setting at which its search begins.
    """

    part: str
    option: str | None = None
    first: int | None = None


METHODS = {
    "Horovod": Entry("Horovod"),
    "DDP": Entry("DistributedDataParallel"),
    "DDP, fp16": Entry("fp16"),
    "DDP, PowerSGD": Entry("PowerSGD", "low_ranks", 4),
    "local SGD": Entry("PeriodicModelAverager", "periods", 32),
    "DiLoCo": Entry("DiLoCo", "periods", 32),
    "gossip, D-PSGD": Entry("dpsgd"),
    "gossip, periodic": Entry("bf16, period", "periods", 32),
    "gossip, fit_to_link": Entry("fit_to_link"),
    "gossip, AD-PSGD": Entry("AD-PSGD, period", "periods", 32),
    "no communication": Entry("no communication"),
}
SEARCHED_AS = {"Horovod": "DDP, fp16", "DDP": "DDP, fp16"}
"""They take the same steps but for rounding, so the quickest of them finds the rate of all."""
CLOCKED = ("gossip, fit_to_link", "gossip, AD-PSGD")
"""Only for them does a slow rank change what a step learns, and with it the best rate."""
ALONE = "no communication"
ALONE_SECONDS = 30
"""Replicas that are averaged only to be evaluated tell whether a race needs communication at all."""


def seconds_allowed(name: str) -> int:
    """Return the time that a method has to reach the target."""
    return ALONE_SECONDS if name == ALONE else SECONDS


@dataclass(frozen=True)
class Start:
    """One method in one race.

    Attributes:
        name: one of `METHODS`.
        model: one of `MODELS`.
        slow_rank: rank 0 computes so many times as long as the others.
        rate: the constant learning rate.
        setting: the period, or the rank of PowerSGD.
        seed: with `TUNING_SEED` the models are evaluated on validation samples.
    """

    name: str
    model: str
    slow_rank: int
    rate: float
    setting: int | None
    seed: int = TUNING_SEED

    @property
    def options(self) -> dict[str, Any]:
        """Of `hvd-gossip bench`."""
        entry = METHODS[self.name]
        options = {"sizes": [], "graphs": [], "model": self.model, **MODELS[self.model], "slow_rank": self.slow_rank}
        options |= {"methods": [entry.part], "lr": self.rate, "seed": self.seed}
        options |= {"seconds": seconds_allowed(self.name)}
        options |= {entry.option: [self.setting]} if entry.option else {}
        return options | ({"validation": VALIDATION_PART} if self.seed == TUNING_SEED else {})

    @property
    def command(self) -> str:
        """The line that repeats it."""
        return f"python {SLOW_HOSTS} hvd-gossip bench {shlex.join(to_arguments(self.options))}"

    def seeds(self) -> list[Start]:
        """Return this start with each of the seeds that results come from."""
        return [replace(self, seed=seed) for seed in SEEDS]

    def neighbors(self) -> list[Start]:
        """Return the starts with half and twice the rate, and with half and twice the setting."""
        factors = (0.5, 2) if self.slow_rank == 1 or self.name in CLOCKED else ()
        found = [replace(self, rate=self.rate * factor) for factor in factors]
        settings = [self.setting // 2, self.setting * 2] if self.setting else []
        return found + [replace(self, setting=setting) for setting in settings if setting]


class Heat(NamedTuple):
    """Methods that take turns.

    Attributes:
        starts: all with one seed.
        give_up: seconds after which a start of a search has lost.
    """

    starts: list[Start]
    give_up: float | None = None


def seconds_of(row: Row) -> float:
    """Return the seconds to the target; infinity if it was missed."""
    return number(row, "seconds_to_target", math.inf)


def rank_of(row: Row) -> tuple[float, float]:
    """Return what orders the starts of a search; of those that miss the target the one that came closest is first."""
    values = np.nan_to_num(numbers(row, "metric_by_turn"), nan=math.inf)
    return seconds_of(row), float(np.abs(values - MODELS[row["model"]]["target"]).min())


def search(results: Results, name: str, model: str, slow_rank: int) -> Start | Heat:
    """Return the start that no neighbor beats on validation samples, or the next one to try."""
    searched = SEARCHED_AS.get(name, name)
    best = Start(searched, model, slow_rank, FIRST_RATES[model], METHODS[searched].first)
    if slow_rank > 1:
        if isinstance(even := search(results, searched, model, 1), Heat):
            return even
        best = replace(even, slow_rank=slow_rank)
        if not best.neighbors():
            return replace(best, name=name)

    def loss(start: Start) -> tuple[float, float] | None:
        return rank_of(results.rows[start.command]) if start.command in results.rows else None

    def next_neighbor(start: Start, tried: list[Start]) -> list[Start]:
        # Times are measured, so starts run one at a time, and each result may change which one comes next.
        return [neighbor for neighbor in start.neighbors() if neighbor not in tried][:1]

    tried, winner = local_search([best], loss, next_neighbor)
    if winner:
        return replace(winner, name=name)
    *done, pending = tried
    if not done:
        return Heat([pending])
    leader = min((results.rows[start.command] for start in done), key=rank_of)
    return Heat([pending], give_up=numbers(leader, "seconds_by_turn")[-1])


def methods_of(slow_rank: int) -> list[str]:
    """Return the methods that race; beside a slow rank, replicas without communication have nothing new to tell."""
    return [name for name in METHODS if name != ALONE or slow_rank == 1]


def next_heat(results: Results, model: str, slow_rank: int) -> Heat | None:
    """Return the next start of a search, or all methods with the next seed; None when nothing is missing."""
    chosen = []
    for name in methods_of(slow_rank):
        if isinstance(found := search(results, name, model, slow_rank), Heat):
            return found
        chosen.append(found)
    for starts in zip(*(start.seeds() for start in chosen), strict=True):
        if missing := [start for start in starts if start.command not in results.rows]:
            return Heat([start for start in missing if start.name != ALONE] or missing)
    return None
