"""One replica on each rank of an MPI job."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import Algorithm
from hvd_gossip.comm.runtime import job, mpi as MPI
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.metrics.probe import Probe
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.sim.random_streams import seed_of
from hvd_gossip.torch.mean_replica import copy_mean
from hvd_gossip.torch.probing import Loss
from hvd_gossip.train import calibration, device as devices, initial_model, local_optimizer, optimizer_state
from hvd_gossip.train.backends.task_model import build_model, fit_batches, overlapping_parts
from hvd_gossip.train.evaluate import Evaluation, evaluate, totals
from hvd_gossip.train.failures import parse_failures, remaining
from hvd_gossip.train.interruptions import Request
from hvd_gossip.train.norms import NormRecorder, tensor_norms
from hvd_gossip.train.sampling import Batches, DealtBatches, augmentation_generator
from hvd_gossip.train.setup import Setup

__all__ = ["MPIBackend"]


class MPIBackend:
    """This rank's replica, its data and its distributed optimizer: a `Backend`.

    Args:
        setup: of the run.
        ranks: the world.
    """

    is_simulated = False
    has_common_steps = True

    def __init__(self, setup: Setup, ranks: World) -> None:
        config, self.group = setup.config, ranks
        self._device = ranks.run_collectively(lambda: devices.choose(config.device, ranks.local_rank, ranks.local_size))
        used = ranks.attempt(lambda: ranks.allgather((ranks.nodes()[ranks.rank], devices.identify(self._device))))
        self.device_text = devices.describe(self._device, used.count(used[ranks.rank]))
        devices.share_cores(ranks.local_size)
        self.model = ranks.run_collectively(lambda: ranks.warn_on_rank_0(lambda: build_model(setup, self._device)))
        self._setup = ranks.run_collectively(lambda: fit_batches(setup, self.model, self._device))
        self._task = self._setup.task
        self._batches, self._shard = self._build_batches(setup)
        self.steps_per_epoch = self._count_steps()
        state = self._share_initial_model()
        self.optimizer = self._distributed_optimizer(setup)
        # The trainer itself tells of a run that diverges.
        self.optimizer.gossip.warns_of_nan = False
        if config.init_from:
            optimizer_state.install(self.optimizer, self.model.named_parameters(), state)
            hvd.broadcast_optimizer_state(self.optimizer)
        self._seed()
        names = [name for name, _ in self.model.named_parameters()]
        self.norms = NormRecorder(names, self._measure_norms, config.norms_every)
        self.optimizer.gossip.observers.append(self._observe_norms)
        self._epoch_batches: Iterator[tuple[Tensor, Tensor]] = iter(())
        self._loss: Loss | None = None
        self._losses: list[Tensor] = []
        self._epoch, self._steps_left, self._epoch_steps = 0, 0, self.steps_per_epoch
        self._dealt, self._place, self._recorded_losses = self._deal(), ranks.rank, 0
        self._number = ranks.recovery.numbers[ranks.rank] if ranks.recovery else ranks.rank
        self._failures = parse_failures(config.failures, config.n or ranks.size)
        self._replacements = [job.replacement._asdict()] if job.replacement else []

    def _share_initial_model(self) -> Any:
        """Give all ranks the model of rank 0; return there the optimizer's state that was saved with it."""
        config, ranks, size = self._setup.config, self.group, self.group.size
        state = ranks.run_collectively(
            lambda: initial_model.load(self.model, config) if config.init_from and ranks.rank == 0 else {}
        )
        hvd.broadcast_parameters(self.model.state_dict())
        # Rank 0 may have died with what it had loaded.
        return state if ranks.size == size else self._share_initial_model()

    def _seed(self) -> None:
        """Give this replica random numbers of its own, for dropout and for augmentation."""
        torch.manual_seed(seed_of(self._setup.config.seed, self.group.rank))
        self._generator = augmentation_generator(self._setup.config.seed, self.group.rank)

    def _build_batches(self, setup: Setup) -> tuple[Batches, Batches]:
        """Return the batches that this replica takes, and those of its shard, from which statistics are measured."""
        batches = Batches(self._task, setup.config.data, self.group.size, self.group.rank, setup.config.seed)
        return batches, batches

    def _count_steps(self) -> int:
        """Return the steps of an epoch; a replica that is through with a shorter shard goes on averaging."""
        return max(self.group.allgather(len(self._batches)))

    def _distributed_optimizer(self, setup: Setup) -> hvd.GossipOptimizer:
        config, size = setup.config, self.group.size
        overlaps = config.overlap and setup.algorithm.capabilities.overlaps_forward
        return hvd.DistributedOptimizer(
            local_optimizer.build(config.optimizer, config.lr, size, self.model.parameters()),
            self.model.named_parameters(),
            graph=None if setup.algorithm.centralized else setup.schedule,
            algorithm=setup.algorithm,
            allreduce_backend=config.allreduce_backend,
            compression=COMPRESSION_DTYPES[config.compression],
            overlap=self.model if config.overlap else None,
            parts=overlapping_parts(self.model, setup) if overlaps else (),
            group_size=None if config.group_size is None else int(config.group_size),
        )

    @property
    def replicas(self) -> int:
        """The number of replicas that are left."""
        return self.group.size

    @property
    def traffic(self) -> Traffic:
        """What this rank has sent so far."""
        return self.optimizer.gossip.traffic

    @property
    def algorithm(self) -> Algorithm:
        """The algorithm that is run."""
        return self.optimizer.gossip.algorithm

    @torch.no_grad()
    def _measure_norms(self) -> Tensor:
        parameters = list(self.model.parameters())
        norms = [tensor_norms(parameters), tensor_norms([parameter.grad for parameter in parameters])]
        return torch.stack(norms)[:, None]

    def _observe_norms(self) -> None:
        self.norms.observe(self.optimizer.gossip.step_count + 1, is_last=self._steps_left == 0)

    def _take_over(self) -> None:
        """Take this replica's part of the batches that ranks have left in this epoch, if any have died."""
        recovery = self.group.recovery
        if recovery is None or self._dealt.replicas == self.group.size:
            return
        gossip = self.optimizer.gossip
        # Replicas that are behind take their missing steps alone; what is dealt begins after them.
        taken = self._epoch_steps - self._steps_left + max(0, gossip.rejoin_step - gossip.step_count)
        # One loss after the other: other ranks may have been here between two of them.
        for loss, missing in zip(recovery.losses, recovery.missing, strict=True):
            if loss.left < self._dealt.replicas:
                parts = self._dealt.lose(missing, taken)
                self._place -= sum(rank < self._place for rank in missing)
                self._epoch_batches = chain(self._epoch_batches, self._batches.load(parts[self._place]))
                more = max(map(len, parts))
                self._epoch_steps, self._steps_left = self._epoch_steps + more, self._steps_left + more

    def _deal(self) -> DealtBatches:
        """Return what deals batches anew in this epoch when ranks die."""
        return DealtBatches(self._task, self._setup.config.data, self.group.size, self._setup.config.seed, self._epoch)

    def start_epoch(self, epoch: int, step: int = 0) -> None:
        """Start this replica's pass over its shard, or go on after so many steps of it."""
        self.model.train()
        self.optimizer.set_epoch(epoch)
        while self._batches.replicas != self.group.size:
            self._batches, self._shard = self._build_batches(self._setup)
            self._epoch_steps = self._count_steps()
        self._epoch_batches = self._batches.epoch(epoch, step)
        self._epoch = epoch
        self._dealt, self._place = self._deal(), self.group.rank
        self._steps_left = self._epoch_steps - step
        if not step:
            self._losses = []

    @property
    def position(self) -> int:
        """The steps taken so far; where fewer replicas take more steps in an epoch, each counts less."""
        if self._epoch_steps == self.steps_per_epoch:
            return self.optimizer.gossip.step_count
        taken = self._epoch_steps - self._steps_left
        return self._epoch * self.steps_per_epoch + taken * self.steps_per_epoch // self._epoch_steps

    def set_position(self, steps: int) -> None:
        """Count so many steps as taken."""
        self.optimizer.gossip.step_count = steps

    def start_new_replicas(self, saved: int) -> bool:
        """Let ranks from number `saved` on start with the mean of the others; return whether the size is new."""
        if saved == self.group.size:
            return False
        if saved < self.group.size:
            copy_mean(self.group, self.model, saved)
        gossip = self.optimizer.gossip
        gossip.reset_state()
        self._failures = remaining(self._failures, gossip.step_count)
        if self.group.rank >= saved:
            self._seed()
        return True

    def load_batches(self) -> bool:
        """Load the next batch, if this replica has one left; return whether there is a step to take."""
        self._take_over()
        self._steps_left -= 1
        if self._steps_left < 0:
            return False
        self._load_batch()
        return True

    def _load_batch(self) -> None:
        """Load the next batch, if this replica has one left."""
        self.optimizer.zero_grad()
        batch = next(self._epoch_batches, None)
        self._loss = None
        if batch is not None:
            inputs, targets = self._augmented(batch[0]), batch[1].to(self._device)
            self._loss = lambda: self._task.loss(self.model(inputs), targets)

    def _augmented(self, inputs: Tensor) -> Tensor:
        """Return inputs as the model sees them in training."""
        if self._task.augment is not None:
            inputs = self._task.augment(inputs, self._generator)
        return inputs.to(self._device)

    def probe(self, rate: float) -> Probe:
        """Probe decentralized SGD on the loaded batch."""
        return hvd.probe(self.model, self._loss, rate)

    def step(self) -> None:
        """Take one step; without a batch of its own a replica takes part in the average all the same."""
        if self._number in self._failures.get(self.optimizer.gossip.step_count, ()):
            os.kill(os.getpid(), signal.SIGKILL)
        if self._loss is not None:
            loss = self._loss()
            loss.backward()
            self._losses.append(loss.detach())
        self.optimizer.step()
        self._take_over()

    def compare_requests(self, values: Sequence[int]) -> Sequence[int]:
        """Return the largest of the numbers that ranks gave in the last call."""
        return self.group.maxima_of_last(values)

    def finish_epoch(self) -> Request:
        """Return that nothing interrupts the epoch: replicas take their steps together."""
        return Request.NOTHING

    def details(self) -> dict[str, Any]:
        """Return which ranks have died in this epoch, and which have taken the places of others before it."""
        losses = self.group.recovery.losses if self.group.recovery else []
        new, self._recorded_losses = losses[self._recorded_losses :], len(losses)
        events = {"failures": [loss._asdict() for loss in new], "replacements": self._replacements}
        self._replacements = []
        return {name: entries for name, entries in events.items() if entries}

    def newest_losses(self) -> list[float]:
        """Return this replica's loss in the last step that had a batch."""
        return [float(loss) for loss in self._losses[-1:]]

    def losses(self) -> list[Tensor]:
        """Return this replica's losses in the steps of the epoch."""
        return [torch.stack(self._losses) if self._losses else torch.empty(0)]

    def mean_losses(self) -> list[float | None]:
        """Return this replica's mean training loss of the epoch; None without data."""
        return [float(losses.mean()) if len(losses) else None for losses in self.losses()]

    def consensus_distance(self) -> float:
        """Return the distance of the replicas from their mean."""
        return hvd.consensus_distance(self.model)

    def evaluate(self, epoch: int) -> Evaluation:
        """Evaluate every replica and their mean on the test set."""
        inputs = calibration.inputs(self.model, self._task, self._shard, epoch, self._device)
        return evaluate(self.model, self._task, self.group, self._device, inputs)

    def merge(self, epoch: int) -> tuple[nn.Module, Tensor]:
        """Make this replica the mean of all; return it, and its totals over the test set."""
        hvd.merge(self.model, (self._augmented(inputs) for inputs, _ in self._shard.epoch(epoch)))
        ranks = self.group
        own = totals(self.model, self._task, self._device, ranks.size, ranks.rank)
        return self.model, allreduce.sum_(ranks, own)

    def mpi_version(self) -> str | None:
        """Return the name of the MPI library."""
        return MPI.Get_library_version().split("\n")[0].strip()

    def state_dict(self) -> dict[str, Any]:
        """Return model, optimizer and random numbers."""
        on_cuda = self._device.type == "cuda"
        return {
            "model": self.model.state_dict(),
            "optimizer": self.optimizer.state_dict(),
            "random": torch.get_rng_state(),
            "cuda_random": torch.cuda.get_rng_state(self._device) if on_cuda else None,
            "augmentation": self._generator.get_state(),
            "losses": self._losses,
            "norms": self.norms.state_dict(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue bit for bit where `state_dict` was taken."""
        self.model.load_state_dict(state_dict["model"])
        self.optimizer.load_state_dict(state_dict["optimizer"])
        torch.set_rng_state(state_dict["random"])
        if state_dict["cuda_random"] is not None and self._device.type == "cuda":
            torch.cuda.set_rng_state(state_dict["cuda_random"], self._device)
        self._generator.set_state(state_dict["augmentation"])
        self._losses = [loss.to(self._device) for loss in state_dict["losses"]]
        self.norms.load_state_dict(state_dict["norms"])
