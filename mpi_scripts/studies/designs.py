"""The runs that the simulated studies consist of; which ones come next depends on the results so far."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from results import SEEDS, TUNING_SEED, Results, Row, number

from hvd_gossip.dbench.experiment import VALIDATION_PART
from hvd_gossip.dbench.tuning import local_search

FASHION = "--task mpi_scripts/studies/small_fashion.py --evaluate_every 1000"
SPEECH = (
    "--task mpi_scripts/studies/small_acoustic.py --evaluate averaged --clock.parameters 43e6 --clock.ranks_per_node 4 "
    "--clock.compute_time lognormal:mean=0.2,sigma=0.1 --clock.link inter_node:bandwidth=12.5e9,latency=5e-6"
)
SHORT_CNN = f"{FASHION} --model cnn --data.fraction 0.25 --epochs 4 --lr.warmup_epochs 1 --evaluate averaged"
SKEWED = f"{FASHION} --data.dirichlet 0.1 --epochs 5 --lr.warmup_epochs 1 --evaluate averaged"
CHARACTERS = "--task characters --evaluate averaged --evaluate_every 1000"
CHARACTER_RUNS = {4: (3, -6), 32: (10, -4)}
"""The epochs, and where the search for the rate begins, by the number of replicas."""
CNN_LEVEL = -4
"""The best rate of allreduce in the short trial over the five seeds; the search with a sixth one misses it."""
SHORT_LEVELS = range(-6, 7, 2)
SLOW_LEARNER = "slow:rank=0,factor=10"

GRAPHS = {
    "allreduce": "--algorithm allreduce",
    "exponential": "--graph exponential",
    "torus": "--graph torus",
    "ring": "--graph ring",
    "one peer": "--graph one_peer_exponential",
    "random ring": "--graph random_ring",
    "Ada": "--graph ada:over=20",
    "pairs": "--graph base_k:k=1",
    "node peers": "--graph node_peers:ranks_per_node=4",
}
"""The last two are what `dpsgd` takes on several nodes, with one rank on each and with four."""
GOSSIP = "gossip"
ADAPTIVE = "--algorithm adaptive_groups"
"""The options of gossip, which is never tuned: it takes the best rate of allreduce."""
STORED_GOSSIP = "default"
"""The name of gossip in stored rows, and in the run folders that are part of their keys."""
FEW_BITS = "--algorithm adaptive_groups:bits=auto,delay=true"
"""What gossip does between nodes."""
FOUR_BIT_SEEDS = SEEDS[:3]
FEW_BITS_TASKS = [f"Fashion-MNIST, {n}" for n in (24, 96, 336, 1008)]
LEARNERS = {
    "allreduce": "--algorithm allreduce",
    "ring": "--graph ring",
    "random ring": "--graph random_ring",
    "delay-by-one": "--graph ring --algorithm delayed:average=global",
    "asynchronous ring": "--graph ring --algorithm adpsgd --data.sharding dynamic",
    "asynchronous random ring": "--graph random_ring --algorithm adpsgd --data.sharding dynamic",
}
FASHION_LEVELS, SPEECH_LEVELS = {1008: 2, 336: 2, 96: 2, 24: 0, 12: -2}, {128: 10, 64: 10, 16: 8}
"""Where the search for the rate begins, by the number of replicas."""
ADA_NEIGHBORS = {96: 8, 1008: 56}
"""On average over its run, rounded down to the even number that a lattice needs."""
FEEDBACK = {
    "Ada by feedback": ("", {96: 0.011, 1008: 0.011}),
    "Ada by distance": (",measure=consensus_distance", {96: 1.2, 1008: 0.8}),
}
"""Further options of `ada_feedback`, and the target at which the search begins, by the number of replicas."""
FEEDBACK_TRIES = 20
LONGER = {"random ring": {96: 80, 1008: 80}, "one peer": {96: 160, 1008: 80}}
"""Epochs: with 96 replicas as many as Ada's bytes pay for; with 1,008 these would be 570 and 1,140."""


@dataclass(frozen=True)
class Run:
    """One simulation.

    Attributes:
        name: of the implementation.
        options: of task and implementation.
        n: the number of replicas.
        level: the rate after the warm-up is `0.1 sqrt(2)^level`.
        seed: with `TUNING_SEED` the run is evaluated on validation samples.
    """

    name: str
    options: str
    n: int
    level: int
    seed: int = TUNING_SEED

    @property
    def rate(self) -> float:
        """The learning rate after the warm-up."""
        return 0.1 * 2 ** (self.level / 2)

    @property
    def folder(self) -> str:
        """The run folder."""
        task = "acoustic" if "acoustic" in self.options else "characters" if CHARACTERS in self.options else "fashion"
        return f"runs/{task}/{'_'.join(self.name.replace(',', '').split())}-n{self.n}-s{self.seed}-lr{self.rate:.3g}"

    @property
    def arguments(self) -> list[str]:
        """Of `hvd-gossip`."""
        tuning = f"--data.validation {VALIDATION_PART} --evaluate averaged" if self.seed == TUNING_SEED else ""
        # The studies measure the papers' D-PSGD wherever the options give only a graph.
        method = "" if "--algorithm" in self.options else "--algorithm dpsgd"
        rate = f"--lr.base {self.rate / self.n:.4g} --lr.scaling linear"
        own = f"--seed {self.seed} {tuning} --keep_checkpoints 0 --run {self.folder}"
        return f"simulate -n {self.n} {self.options} {method} {rate} {own}".split()

    @property
    def command(self) -> str:
        """The line that repeats it; other numbers of threads round differently."""
        return f"OMP_NUM_THREADS=1 hvd-gossip {shlex.join(self.arguments)}"

    def seeds(self, seeds: Sequence[int] = SEEDS) -> list[Run]:
        """Return this run with each of the seeds that results come from."""
        return [replace(self, seed=seed) for seed in seeds]

    def rows(self, results: Results, seeds: Sequence[int] = SEEDS) -> list[Row]:
        """Return the results of all seeds."""
        if any(run.command not in results.rows for run in self.seeds(seeds)):
            raise missing(self)
        return [results.rows[run.command] for run in self.seeds(seeds)]


def missing(run: Run) -> SystemExit:
    """Return what ends a program that needs the result of a run."""
    return SystemExit(
        f"the CSV file lacks runs of {run.name} with {run.n} replicas: copy it from docs/studies, or run simulate.py"
    )


@dataclass(frozen=True)
class Search:
    """The search for the rate with the lowest validation loss, as far as it has come.

    Attributes:
        tried: the runs that are done, and those that are needed next.
        best: the one whose neighbors on both sides are worse; None while runs are missing.
    """

    tried: list[Run]
    best: Run | None

    @property
    def result(self) -> Run:
        """The best run of a search that has ended."""
        if self.best is None:
            raise missing(self.tried[-1])
        return self.best

    def runs(self) -> list[Run]:
        """Return the runs of the search, and then those of all seeds at the best rate."""
        return self.tried + (self.best.seeds() if self.best else [])


def loss_of(results: Results, run: Run) -> tuple[float, int] | None:
    """Return the loss of a run, or None if it is missing. Among diverged runs, the lowest learning rate is best."""
    if run.command not in results.rows:
        return None
    return number(results.rows[run.command], "loss", math.inf), run.level


def search(results: Results, first: Run, is_fine: bool) -> Search:
    """Double or halve the learning rate while that helps. A fine search continues with factors of sqrt(2)."""

    def around(run: Run, distance: int) -> list[Run]:
        return [replace(run, level=run.level - distance), replace(run, level=run.level + distance)]

    loss = partial(loss_of, results)
    tried, best = local_search([first, *around(first, 2)], loss, lambda run, _: around(run, 2))
    if best and is_fine:
        tried, best = local_search(tried, loss, lambda run, _: around(run, 1))
    return Search(tried, best)


def fashion_search(results: Results, name: str, options: str, n: int) -> Search:
    """Return the search of an implementation on Fashion-MNIST; with 12 replicas the loss is flat around its lowest."""
    return search(results, Run(name, f"{FASHION} {options}", n, FASHION_LEVELS[n]), is_fine=n > 12)


def at_rate_of(run: Run, name: str) -> Run:
    """Return a graph's run with the scale and the rate of another one."""
    return replace(run, name=name, options=f"{FASHION} {GRAPHS[name]}")


def as_gossip(allreduce: Run) -> Run:
    """Return gossip's run with the task, the scale and the rate of a run of allreduce."""
    options = allreduce.options.replace(GRAPHS["allreduce"], ADAPTIVE)
    # Nodes would make larger groups; the accuracy of allreduce does not depend on them.
    options = options.replace(" --clock.ranks_per_node 4", "")
    return replace(allreduce, name=allreduce.name.replace("allreduce", STORED_GOSSIP), options=options)


def with_few_bits(allreduce: Run) -> Run:
    """Return gossip's run as between nodes, with the task, the scale and the rate of a run of allreduce."""
    run = as_gossip(allreduce)
    return replace(run, name=f"{run.name}, few bits", options=run.options.replace(ADAPTIVE, FEW_BITS))


def with_four_bits(allreduce: Run) -> Run:
    """Return the run of the 4-bit mean with the task, the scale and the rate of a run of allreduce."""
    return replace(allreduce, name=f"{allreduce.name}, 4 bits", options=f"{allreduce.options} --compression int4")


def short_trial(name: str) -> list[Run]:
    """Return a short run of a CNN with BatchNorm on 96 replicas for each rate, up to rates that are far too high."""
    return [Run(f"{name}, short CNN", f"{SHORT_CNN} {GRAPHS[name]}", 96, level) for level in SHORT_LEVELS]


def scale(results: Results) -> Iterator[Run]:
    """Yield all graphs at their own best rates, and at that of allreduce."""
    trials = short_trial("allreduce") + short_trial("exponential")
    for trial in trials:
        yield from (trial, *trial.seeds())
    for n in FASHION_LEVELS:
        searches = {name: fashion_search(results, name, options, n) for name, options in GRAPHS.items()}
        for name, found in searches.items():
            yield from found.runs()
            if common := searches["allreduce"].best:
                yield from at_rate_of(common, name).seeds()
        if common := searches["allreduce"].best:
            yield from as_gossip(common).seeds()


def of_equal_bytes(n: int) -> dict[str, str]:
    """Return the graphs that send about as much in a step as Ada does on average, and those that send less."""
    k = ADA_NEIGHBORS[n]
    return {
        "Ada": GRAPHS["Ada"],
        "Ada, dense late": "--graph ada:over=20,reverse=true",
        "lattice": f"--graph ring_lattice:k={k}",
        "random regular": f"--graph random_regular:d={k}",
        "groups": f"--graph base_k:k={k}",
    } | {name: GRAPHS[name] for name in ("exponential", "allreduce", "random ring", "one peer")}


def feedback_search(results: Results, name: str, ada: Run) -> Search:
    """Return the search for the target at which `ada_feedback` sends as much as Ada, in steps of a tenth.

    It keeps Ada's rate: a higher one disperses the replicas more, and would win by the neighbors that this buys. If no
    target gives these bytes, the closest one is taken; the table shows what it has sent.
    """

    def excess(run: Run) -> float:
        return math.log(number(results.rows[run.command], "bytes") / number(results.rows[ada.command], "bytes"))

    measure, first = FEEDBACK[name]
    tried, target = [], first[ada.n]
    while True:
        options = f"{FASHION} --graph ada_feedback:target={target:.3g}{measure}"
        tried.append(run := replace(ada, name=f"{name}, {target:.3g}", options=options))
        if run.command not in results.rows:
            return Search(tried, None)
        if (is_over := excess(run) > 0) != (excess(tried[0]) > 0) or len(tried) == FEEDBACK_TRIES:
            return Search(tried, min(tried, key=lambda run: abs(excess(run))))
        target *= 1.1 if is_over else 1 / 1.1


def ada_searches(results: Results, n: int) -> dict[str, Search]:
    """Return the searches of Ada and its rivals."""
    found = {name: fashion_search(results, name, options, n) for name, options in of_equal_bytes(n).items()}
    ada = found.pop("Ada")
    return {"Ada": ada} | {name: feedback_search(results, name, ada.best) for name in FEEDBACK if ada.best} | found


def for_longer(run: Run) -> Run:
    """Return a sparse graph's run that spends what it saves on more epochs, at the rate of the short one."""
    epochs = LONGER[run.name][run.n]
    return replace(run, name=f"{run.name}, {epochs} epochs", options=f"{run.options} --epochs {epochs}")


def ada(results: Results) -> Iterator[Run]:
    """Yield Ada and its rivals at their own best rates."""
    for n in ADA_NEIGHBORS:
        for name, found in ada_searches(results, n).items():
            yield from found.runs()
            if found.best and name == "allreduce":
                yield from as_gossip(found.best).seeds()
            if found.best and name in LONGER:
                yield from for_longer(found.best).seeds()


def speech_search(results: Results, name: str, n: int) -> Search:
    """Return the search of an implementation on the acoustic task."""
    return search(results, Run(name, f"{SPEECH} {LEARNERS[name]}", n, SPEECH_LEVELS[n]), is_fine=False)


def with_slow_learner(run: Run) -> Run:
    """Return an asynchronous run with a slow learner; what synchronous ones learn does not depend on it."""
    return replace(run, name=f"{run.name}, slow", options=f"{run.options} --clock.stragglers {SLOW_LEARNER}")


def gap(results: Results) -> Iterator[Run]:
    """Yield all learners at their own best rates."""
    for n in SPEECH_LEVELS:
        for name in LEARNERS:
            found = speech_search(results, name, n)
            yield from found.runs()
            if found.best and name.startswith("asynchronous"):
                yield from with_slow_learner(found.best).seeds()


def baselines(results: Results) -> dict[str, Search]:
    """Return by their titles the searches of allreduce that other methods are compared with, on the task of a file."""
    allreduce = GRAPHS["allreduce"]
    if results.path.stem == "acoustic":
        return {"speech": speech_search(results, "allreduce", 64)}
    if results.path.stem == "characters":
        firsts = (
            Run("allreduce", f"{CHARACTERS} --epochs {epochs} {allreduce}", n, level)
            for n, (epochs, level) in CHARACTER_RUNS.items()
        )
        return {f"characters, {first.n}": search(results, first, is_fine=False) for first in firsts}
    cnn = next(run for run in short_trial("allreduce") if run.level == CNN_LEVEL)
    skewed = Run("allreduce, non-IID", f"{SKEWED} {allreduce}", 96, 4)
    return {
        **{f"Fashion-MNIST, {n}": fashion_search(results, "allreduce", allreduce, n) for n in sorted(FASHION_LEVELS)},
        "CNN with BatchNorm": Search([], cnn),
        "Dirichlet 0.1": search(results, skewed, is_fine=False),
    }


def default(results: Results) -> Iterator[Run]:
    """Yield allreduce at its best rate, and gossip and the 4-bit mean at the same one."""
    for title, found in baselines(results).items():
        yield from found.runs()
        if found.best:
            yield from as_gossip(found.best).seeds()
        if found.best and title in FEW_BITS_TASKS:
            yield from with_few_bits(found.best).seeds()
            yield from with_four_bits(found.best).seeds(FOUR_BIT_SEEDS)


STUDIES = {
    "scale": (("fashion",), scale),
    "ada": (("fashion",), ada),
    "gap": (("acoustic",), gap),
    "default": (("characters", "fashion", "acoustic"), default),
}
"""The files of each study's results, and its runs in each of them."""
