"""One run of the study of kinds of model, and the search for allreduce's learning rate."""

from __future__ import annotations

import math
import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial

import numpy as np
import torch
from torch import nn

from hvd_gossip.algorithms.gossip import has_equal_replicas
from hvd_gossip.balance.shares import divide
from hvd_gossip.graphs.fitted_ada import ADA, Length, dense_start, fitted_ada
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.sim import Simulator
from mpi_scripts.studies.kinds.datasets import Data, seeded
from mpi_scripts.studies.kinds.models import KINDS, OPTIMIZERS, Kind
from mpi_scripts.studies.results import TUNING_SEED, Results, Row, number

FILE = "kinds/runs"
ALLREDUCE = "allreduce"
FOUR_BITS = "int4"
"""Stands for allreduce with this compression: the 4-bit mean, which scripts take between nodes by default."""
GOSSIP = "auto"
"""The simulator's default. Each replica counts as a node, so gossip takes late steps in 4 bits."""
SEEDS = (1, 2, 3)
TOLERANCE = 1.0
"""In percent. If the 4-bit mean is further from allreduce on average over `SEEDS`, it runs with `more_seeds`."""
HIGHER_RATE = 1.01
"""Allreduce also runs with `more_seeds` at this multiple of its learning rate, to show what any small change does."""
WARMUP_PART = 0.1
TEST_BATCH_SIZE = 250


@dataclass(frozen=True)
class Run:
    """The settings of one run. Runs that differ only in method or rate share their batches and initial weights."""

    kind: str
    replicas: int
    steps: int
    rate: float
    seed: int
    algorithm: str = ALLREDUCE
    has_constant_rate: bool = False
    graph: str = AUTO

    @property
    def command(self) -> str:
        """The command that repeats this run, which is also its key in the CSV file."""
        algorithm = shlex.quote(self.algorithm)
        constant = " --constant_rate" if self.has_constant_rate else ""
        graph = "" if self.graph == AUTO else f" --graphs {shlex.quote(self.graph)}"
        return (
            f"python -m mpi_scripts.studies.kinds.compare --kinds {self.kind} --replicas {self.replicas} "
            f"--steps {self.steps} --rate {self.rate:g} --seeds {self.seed} --algorithms {algorithm}{constant}{graph}"
        )


class SharingSimulator(Simulator):
    """A simulator that updates equal replicas once and copies the result, which saves most of the time of Muon."""

    def finish_step(self, update: Callable[[], None]) -> None:
        is_repeated = has_equal_replicas(self.algorithm) and not self.optimizers.stacked
        super().finish_step(self.update_first if is_repeated else update)

    def update_first(self) -> None:
        """Update the first replica, and give its parameters to the others."""
        self.optimizers.update_block(0)
        for buffer in self.buffers:
            buffer[1:] = buffer[0]


@cache
def data_of(kind: Kind) -> Data:
    """Return the data of a kind, which are loaded once."""
    return kind.data()


def schedule(steps: int, step: int, is_constant: bool = False) -> float:
    """Return the factor of the learning rate in a step: linear warm-up, then cosine decay or a constant."""
    warmup = math.ceil(WARMUP_PART * steps)
    if step < warmup:
        return (step + 1) / warmup
    if is_constant:
        return 1.0
    return (1 + math.cos(math.pi * (step - warmup) / max(1, steps - warmup))) / 2


def balanced(batch: Sequence[torch.Tensor]) -> list[tuple[torch.Tensor, ...]]:
    """Divide the samples as `BalancedLoader` would if a quarter of the replicas were three times slower."""
    replicas, batch_size = batch[0].shape[:2]
    costs = np.where(np.arange(replicas) < replicas / 4, 3.0, 1.0)
    shares = divide(replicas * batch_size, costs, np.full(replicas, 1), np.full(replicas, 2 * batch_size))
    return list(zip(*(tensor.flatten(0, 1).split(shares.tolist()) for tensor in batch), strict=True))


def weighted_loss(kind: Kind, model: nn.Module, *batch: torch.Tensor) -> torch.Tensor:
    """Return the loss times `BalancedLoader.weight`."""
    return kind.loss(model, *batch) * (len(batch[0]) / kind.batch_size)


def build_simulator(run: Run, model: nn.Module, replicas: int, is_balanced: bool = False) -> Simulator:
    """Return the simulator for a run."""
    kind = KINDS[run.kind]
    method = {"algorithm": run.algorithm}
    if run.algorithm == FOUR_BITS:
        method = {"algorithm": ALLREDUCE, "compression": FOUR_BITS}
    graph = fitted_ada(dense_start(replicas), Length("round", run.steps)) if run.graph == ADA else run.graph
    simulator = SharingSimulator(
        model,
        replicas,
        partial(OPTIMIZERS[kind.optimizer], lr=run.rate),
        partial(weighted_loss, kind) if is_balanced else kind.loss,
        graph=graph,
        chunk=kind.chunk,
        uneven=kind.has_unused_parameters,
        seed=run.seed,
        clip_norm=kind.max_norm,
        **method,
    )
    simulator.span_nodes()
    return simulator


def train(run: Run, *, may_merge: bool = True, is_balanced: bool = False) -> dict[str, object]:
    """Train the replicas, and return the row of the run.

    Args:
        run: the settings.
        may_merge: whether allreduce may be computed as one model on the concatenated batches. That is faster, and
            gives the same result unless the model has BatchNorm.
        is_balanced: whether the replicas get unequal parts of the same global batches.
    """
    kind = KINDS[run.kind]
    data = data_of(kind)
    torch.manual_seed(run.seed)
    model = kind.model()
    has_batch_norm = any(isinstance(module, nn.BatchNorm2d) for module in model.modules())
    is_merged = may_merge and run.algorithm == ALLREDUCE and not (has_batch_norm or is_balanced)
    simulator = build_simulator(run, model, 1 if is_merged else run.replicas, is_balanced)
    factor = partial(schedule, run.steps, is_constant=run.has_constant_rate)
    scheduler = torch.optim.lr_scheduler.LambdaLR(simulator.optimizer, factor)
    # The offset keeps the batches independent of the initial weights.
    generator = seeded(run.seed + 1000)
    start = time.process_time()
    losses = []
    for _ in range(run.steps):
        batch = data.draw(run.replicas, kind.batch_size, generator)
        if is_merged:
            batch = tuple(tensor.flatten(0, 1)[None] for tensor in batch)
        losses.append(simulator.step(balanced(batch) if is_balanced else batch).mean().item())
        scheduler.step()
    return {
        "kind": run.kind,
        "n": run.replicas,
        "algorithm": run.algorithm,
        "rate": run.rate,
        "seed": run.seed,
        "steps": run.steps,
        "first_loss": losses[0],
        "loss": evaluate(kind, simulator.stack.averaged()),
        "first_replica_loss": evaluate(kind, simulator.stack.replica(0)) if run.has_constant_rate else None,
        "bytes": allreduce_bytes(run, simulator) if is_merged else simulator.traffic.bytes,
        "late_part": simulator.feedback.summary()["delayed_part"] if run.algorithm == GOSSIP else None,
        "cpu_seconds": round(time.process_time() - start, 1),
    }


@torch.no_grad()
def evaluate(kind: Kind, model: nn.Module) -> float:
    """Return the test loss of a model."""
    model.eval()
    test = data_of(kind).test
    batches = zip(*(tensor.split(TEST_BATCH_SIZE) for tensor in test), strict=True)
    return sum(kind.loss(model, *batch).item() * len(batch[0]) for batch in batches) / len(test[0])


def allreduce_bytes(run: Run, simulator: Simulator) -> int:
    """Return the bytes that one replica would have sent with allreduce."""
    traffic = Traffic()
    for buffer in simulator.buffers:
        traffic.count_allreduce(buffer[0], run.replicas)
    return run.steps * traffic.bytes


def search(first: Run, row_of: Callable[[Run], Row]) -> Run:
    """Return the run whose loss is lower than at half and at twice its learning rate.

    Args:
        first: the run at which the search begins.
        row_of: returns the row of a run.

    Raises:
        SystemExit: the best run and both of its neighbors have diverged.
    """
    best = first
    while True:
        candidates = [replace(best, rate=best.rate * factor) for factor in (1, 0.5, 2)]
        losses = [number(row_of(run), "loss", math.inf) for run in candidates]
        if min(losses) == math.inf:
            raise SystemExit(f"{first.kind} diverges at all learning rates near {best.rate:g}. Lower its first_rate.")
        if losses[0] == min(losses):
            return best
        best = candidates[losses.index(min(losses))]


def first_run(name: str, replicas: int, steps: int | None = None, has_constant_rate: bool = False) -> Run:
    """Return the run of allreduce at which the search for a kind's learning rate begins."""
    kind = KINDS[name]
    return Run(name, replicas, steps or kind.steps, kind.first_rate, TUNING_SEED, ALLREDUCE, has_constant_rate)


def stored_row(results: Results, run: Run) -> Row:
    """Return the stored row of a run.

    Raises:
        SystemExit: the run is missing.
    """
    if run.command not in results.rows:
        raise SystemExit(f"{results.path} lacks runs of {run.kind}. Run mpi_scripts.studies.kinds.compare --save.")
    return results.rows[run.command]


def column(results: Results, run: Run, name: str, seeds: Sequence[int] = SEEDS) -> np.ndarray:
    """Return a number for each seed of a run. The loss of a run that has diverged is infinite."""
    return np.array([number(stored_row(results, replace(run, seed=seed)), name, np.inf) for seed in seeds])


def excess_losses(results: Results, run: Run, baseline: Run, seeds: Sequence[int] = SEEDS) -> np.ndarray:
    """Return for each seed by how many percent the loss of a run is above that of its baseline."""
    return 100 * (column(results, run, "loss", seeds) / column(results, baseline, "loss", seeds) - 1)


def needs_more_seeds(results: Results, baseline: Run) -> bool:
    """Return whether the stored runs of the 4-bit mean differ from allreduce by more than the tolerance."""
    excess = excess_losses(results, replace(baseline, algorithm=FOUR_BITS), baseline)
    return bool(abs(excess.mean()) > TOLERANCE)


def more_seeds(run: Run) -> range:
    """Return the seeds for a setting in which three are not enough. A run of a pretrained model takes minutes."""
    count = 6 if KINDS[run.kind].is_pretrained else 12
    return range(1, count + 1)


def at_higher_rate(run: Run) -> Run:
    """Return a run with a slightly higher learning rate."""
    return replace(run, rate=HIGHER_RATE * run.rate)
