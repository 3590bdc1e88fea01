"""One replica on each rank of an MPI job."""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.gossip import Gossip, has_equal_replicas
from hvd_gossip.algorithms.runner import Runner
from hvd_gossip.balance.monitor import REMEDIES, Remedy
from hvd_gossip.comm.runtime import job
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.torch_group import nccl_host
from hvd_gossip.metrics.probe import Probe
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES, is_inexact
from hvd_gossip.sim.random_streams import python_numbers, seed_of
from hvd_gossip.tasks import is_user_task
from hvd_gossip.torch import batch_norm
from hvd_gossip.torch.averaging import copy_mean
from hvd_gossip.train.backends import device as devices, initial_model
from hvd_gossip.train.backends.base import Backend
from hvd_gossip.train.backends.evaluation import Evaluator
from hvd_gossip.train.backends.label_weights import zero_gradients
from hvd_gossip.train.backends.loading import Batch
from hvd_gossip.train.backends.optimizer_layout import layout_of
from hvd_gossip.train.backends.scored_ranks import ScoredRanks
from hvd_gossip.train.backends.step_losses import Losses
from hvd_gossip.train.backends.task_model import overlapping_parts
from hvd_gossip.train.config import remaining_failures
from hvd_gossip.train.interruptions import StopCheck
from hvd_gossip.train.norms import NormRecorder, tensor_norms, total_norm
from hvd_gossip.train.options import DataConfig
from hvd_gossip.train.own_recipe import local_optimizer
from hvd_gossip.train.recipe import peak_of
from hvd_gossip.train.records.entries import Evaluation, Scores
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.model_state import Snapshot, apply
from hvd_gossip.utils.saved_state import check_same_tensors, decode_changes, encode_changes

__all__ = ["MPIBackend"]


def remedies_for(data: DataConfig) -> dict[Remedy, str]:
    """Return the advice about slow ranks, in terms of the command line."""
    for_slow_ranks = (Remedy.BALANCE, Remedy.OWN_PACE, Remedy.REPLACE_HOSTS, Remedy.RAISE_LIMIT)
    remedies = dict.fromkeys(for_slow_ranks, REMEDIES[Remedy.REPLACE_HOSTS])
    remedies[Remedy.GOSSIP] = "Use --algorithm gossip, which absorbs varying step times."
    if data.sharding == "static" and data.dirichlet is None:
        remedies[Remedy.BALANCE] = "Use --data.sharding balanced, which gives slow ranks smaller batches."
        remedies[Remedy.OWN_PACE] = "Use --data.sharding dynamic, which gives slow ranks fewer batches."
    return remedies


def shapes_of(state: Mapping[str, Any]) -> dict[str, tuple[int, ...]]:
    """Return the shapes in a `state_dict`, in the order of their names."""
    return {name: tuple(getattr(state[name], "shape", ())) for name in sorted(state)}


def make_buffers_resizable(model: nn.Module) -> None:
    """Give buffers new memory, since what MPI has seen through NumPy cannot be resized, as quantization does."""
    dense = [tensor for tensor in (*model.parameters(), *model.buffers()) if tensor.layout == torch.strided]
    users = Counter(tensor.untyped_storage().data_ptr() for tensor in dense)
    for buffer in model.buffers():
        # A view of another tensor has to remain one.
        if buffer.layout == torch.strided and (not buffer.numel() or users[buffer.untyped_storage().data_ptr()] == 1):
            buffer.data = buffer.data.clone()


class MPIBackend(Backend):
    """This rank's replica, its data and its distributed optimizer.

    Args:
        setup: of the run.
        ranks: the world.
        take: returns the number of an epoch's next free batch, if all replicas share one order.
    """

    is_simulated = False
    group: World
    optimizer: hvd.GossipOptimizer

    def __init__(self, setup: Setup, ranks: World, take: Callable[[int], int] | None = None) -> None:
        config = setup.config
        device = ranks.run_collectively(lambda: devices.choose(config.device, ranks.local_rank, ranks.local_size))
        accelerator.use(device)
        own = devices.Seat(accelerator.identify(device), nccl_host(), os.sched_getaffinity(0))
        places = ranks.attempt(lambda: ranks.allgather((ranks.nodes()[ranks.rank], own)))
        on_node = [place for node, place in places if node == places[ranks.rank][0]]
        ranks.run_collectively(lambda: devices.check_not_shared(config.device, own.count_conflicts(on_node)))
        self.device_text = devices.describe(device, sum(seat.device == own.device for seat in on_node))
        devices.share_cores(ranks.local_size)
        super().__init__(setup, ranks, device, 1, devices.cores_of_rank([seat.cores for seat in on_node]), take)
        self._scaler = self._new_scaler()
        self._batch_norms = batch_norm.layers(self.model) if self.skips_overflows else []
        # Checkpoints hold how the model differs from a new one, apart from its `state_dict`.
        self._new_model = Snapshot(self.model, self.model.state_dict(keep_vars=True).values(), with_structure=False)
        self._new_shapes = shapes_of(self.model.state_dict())
        state = self._share_initial_model()
        make_buffers_resizable(self.model)
        self.optimizer = self._distributed_optimizer(setup)
        self.stepper = self.optimizer.gossip
        if ranks.size > 1 and config.compression == "int4" and has_equal_replicas(setup.algorithm):
            self.device_text += f"; allreduce in 4 bits by {self.optimizer.gossip.transport}"
        elif ranks.size > 1 and setup.algorithm.centralized and not isinstance(setup.algorithm, MeanGradients):
            self.allreduce_backend = "nccl" if self.optimizer.gossip.transport == "nccl" else config.allreduce_backend
            self.device_text += f"; allreduce by {self.allreduce_backend}"
        elif ranks.size > 1:
            self.device_text += f"; transport {self.optimizer.gossip.transport_details}"
        self.optimizer.gossip.seed = config.seed
        if isinstance(engine := self.optimizer.gossip.engine, Runner):
            self.quantities = engine.quantities
        # The trainer itself names the method, and tells of a run that diverges or whose graph never changes.
        self.optimizer.gossip.methods.prints_name = False
        self.optimizer.gossip.reports_payoff = False
        self.optimizer.gossip.warns_of_nan = False
        self.optimizer.gossip.graph_progress.is_watching = False
        self.optimizer.gossip.monitor.remedies = remedies_for(config.data)
        # The check would make the host wait for a GPU, and only the hooks of a user's model could edit gradients.
        self.optimizer.gossip.may_edit_gradients = is_user_task(config.task)
        self.optimizer_layout = layout_of(self.optimizer, self.model.named_parameters())
        if config.init_from:
            ranks.run_collectively(lambda: self._install_optimizer_state(state))
            hvd.broadcast_optimizer_state(self.optimizer)
        self._seed()
        names = [name for name, _ in self.model.named_parameters()]
        self.norms = NormRecorder(names, self._measure_norms, config.norms_every)
        self.optimizer.gossip.observers.append(self._observe_norms)
        self._batch: Batch | None = None
        self._share = 1.0
        self._weight = 1.0
        self._unclipped_norm: Tensor | None = None
        self._recorded_losses = 0
        self._number = ranks.recovery.numbers[ranks.rank] if ranks.recovery else ranks.rank
        self._replacements = [job.replacement._asdict()] if job.replacement else []

    def describe_method(self) -> str:
        return self._describe(self.optimizer.gossip.method, self.group.spans_nodes)

    def _share_initial_model(self) -> initial_model.InitialState | None:
        """Give all ranks the model of rank 0; return there the state that was saved with it."""
        config, ranks, size = self._setup.config, self.group, self.group.size
        state = ranks.run_collectively(
            lambda: None if ranks.rank else initial_model.load(self.model, config, self.task)
        )
        hvd.broadcast_parameters(self.model.state_dict())
        attributes = ranks.bcast(state and state.attributes) if config.init_from else {}
        # Rank 0 may have died with what it had loaded.
        if ranks.size < size:
            return self._share_initial_model()
        ranks.run_collectively(lambda: apply(decode_changes(attributes, self._new_model, self._device)))
        return state

    def _install_optimizer_state(self, state: initial_model.InitialState | None) -> None:
        if state:
            initial_model.install_optimizer_state(self.optimizer, self.model.named_parameters(), state)

    def _new_scaler(self) -> torch.amp.GradScaler:
        scaler = torch.amp.GradScaler(self._device.type, enabled=self.computation.precision == "fp16")
        # This creates the scale, which a rank without any batch needs for the mean gradient.
        scaler.scale(torch.zeros((), device=self._device))
        return scaler

    def _seed(self) -> None:
        """Give this replica random numbers of its own, for dropout and for augmentation."""
        torch.manual_seed(seed_of(self._setup.config.seed, self.group.rank))
        self.shards.seed(self._own)

    def _distributed_optimizer(self, setup: Setup) -> hvd.GossipOptimizer:
        config, size = setup.config, self.group.size
        overlaps = config.overlap and setup.algorithm.capabilities.overlaps_forward
        return hvd.DistributedOptimizer(
            local_optimizer(config, self.task, self.model, peak_of(config.lr, size)),
            self.model.named_parameters(),
            graph=setup.schedule if setup.has_graph else None,
            algorithm=config.algorithm if config.fit_to_link else setup.algorithm,
            allreduce_backend=config.allreduce_backend,
            compression=COMPRESSION_DTYPES.get(config.compression, config.compression),
            overlap=self.model if config.overlap else None,
            parts=overlapping_parts(self.model, setup) if overlaps else (),
            group_size=None if config.group_size is None else int(config.group_size),
            fit_to_link=config.fit_to_link,
            transport=config.transport,
        )

    @torch.no_grad()
    def _measure_norms(self) -> Tensor:
        parameters = list(self.model.parameters())
        norms = [tensor_norms(parameters), tensor_norms([parameter.grad for parameter in parameters])]
        return torch.stack(norms)[:, None]

    def _take_over(self) -> None:
        """Take this replica's part of the batches that ranks have left in this epoch, if any have died."""
        recovery = self.group.recovery
        if recovery is None or self.shards.living == self.group.size:
            return
        gossip = self.optimizer.gossip
        if gossip.shares_gradients:
            # The scales must be equal, but only some ranks may have seen an overflow in the interrupted step.
            self._scaler = self._new_scaler()
        # Replicas that are behind take their missing steps alone; what is dealt begins after them.
        taken = self.shards.taken + max(0, gossip.rejoin_step - gossip.step_count)
        # One loss after the other: other ranks may have been here between two of them.
        for loss, missing in zip(recovery.losses, recovery.missing, strict=True):
            if loss.left < self.shards.living:
                self._epoch_steps += self.shards.lose(missing, taken)

    def start_epoch(self, epoch: int, step: int = 0) -> None:
        """Start this replica's pass over its shard, or go on after so many steps of it."""
        self.optimizer.set_epoch(epoch)
        super().start_epoch(epoch, step)

    def wait_for_averages(self) -> None:
        self.optimizer.gossip.engine.wait_for_averages()

    @property
    def nodes(self) -> list[int]:
        return self.group.nodes()

    def start_new_replicas(self, saved: int) -> bool:
        """Let ranks from number `saved` on start with the mean of the others; return whether the size is new."""
        if saved == self.group.size:
            return False
        if saved < self.group.size:
            copy_mean(self.group, self.model, saved)
        gossip = self.optimizer.gossip
        gossip.engine.reset_state()
        self._failures = remaining_failures(self._failures, gossip.step_count)
        if self.group.rank >= saved:
            self._seed()
        return True

    def load_batches(self) -> bool:
        """Load the next batch, if this replica has one left; return whether there is a step to take."""
        self._take_over()
        if self.shards.taken >= self._epoch_steps:
            return False
        self.optimizer.zero_grad()
        self._batch = self._next_batch()
        return True

    def _next_batch(self) -> Batch | None:
        [batch] = self.shards.load()
        return batch

    def probe(self, rate: float) -> Probe:
        """Probe decentralized SGD on the loaded batch."""
        batch = self._batch

        def loss() -> Tensor:
            assert batch is not None
            with self._python_numbers():
                return self._step_loss(self.computation.plain_loss)(self.model, *batch)

        return hvd.probe(self.model, loss if batch else None, rate)

    def _python_numbers(self) -> AbstractContextManager[None]:
        """Return the context in which a user's model draws from NumPy and `random` in this step."""
        config = self._setup.config
        if not is_user_task(config.task):
            return nullcontext()
        return python_numbers(config.seed, self._number, self.optimizer.gossip.step_count)

    def step(self) -> None:
        """Take one step; without a batch of its own a replica takes part in the average all the same."""
        if self._number in self._failures.get(self.optimizer.gossip.step_count, ()):
            os.kill(os.getpid(), signal.SIGKILL)
        self._unclipped_norm = None
        count = self.shards.counts[0]
        [weight] = self._step_weights([count])
        self._weight = self._share * (weight or 1.0)
        if self._batch is not None and self._accumulates:
            self.optimizer.set_backward_passes_per_step(len(self._batch[0]))
        if self._batch is not None:
            statistics = [tensor for norm in self._batch_norms for tensor in batch_norm.statistics_of(norm)[:2]]
            before = torch.cat(statistics) if statistics else None
            with self._python_numbers(), zero_gradients(() if weight else self.model.parameters()):
                loss = self._step_loss(self.computation.loss, self._backward)(self.model, *self._batch)
                self._backward(loss)
            # The scaler skips a step that overflows, but BatchNorm would keep its infinities for good.
            if before is not None and not loss.isfinite():
                for tensor, values in zip(statistics, before.split(list(map(len, statistics))), strict=True):
                    tensor.copy_(values)
            self._losses.append(loss, count.density)
        if self._scaler.is_enabled() or self._setup.config.optimizer.clip_norm:
            self._unscale_clip_and_step()
        else:
            self._keep_own_norm()
            self.optimizer.step()
        self._take_over()

    def _backward(self, loss: Tensor) -> None:
        weighted = loss if self._weight == 1 else loss * self._weight
        self._scaler.scale(weighted).backward()

    def _unscale_clip_and_step(self) -> None:
        """Follow Horovod's order of calls, in which the mean gradient is clipped if the algorithm takes one."""
        optimizer = self.optimizer
        optimizer.synchronize()
        parameters = [parameter for parameter in self.model.parameters() if parameter.grad is not None]
        if not parameters:
            with optimizer.skip_synchronize():
                optimizer.step()
            return
        self._scaler.unscale_(optimizer)
        if limit := self._setup.config.optimizer.clip_norm:
            self._clip(parameters, limit)
        else:
            self._keep_own_norm()
        with optimizer.skip_synchronize():
            self._scaler.step(optimizer)
        self._scaler.update()

    def _clip(self, parameters: list[nn.Parameter], limit: float) -> None:
        gossip = self.optimizer.gossip
        if not gossip.algorithm.centralized:
            # Clipping must not cancel the weight of a batch.
            limit *= self._weight
        self._unclipped_norm = nn.utils.clip_grad_norm_(parameters, limit)

    def _keep_own_norm(self) -> None:
        """Take the norm that gossip logs. Its blocking steps replace the gradients with their mean."""
        every = self._setup.config.log_every
        if isinstance(self.optimizer.gossip.algorithm, Gossip) and every and (self.position + 1) % every == 0:
            self._unclipped_norm = self._gradient_norm()

    def _gradient_norm(self) -> Tensor | None:
        if self._unclipped_norm is not None:
            return self._unclipped_norm
        return total_norm([parameter.grad for parameter in self.model.parameters() if parameter.grad is not None])

    def details(self) -> dict[str, Any]:
        """Return which ranks have died in this epoch, and which have taken the places of others before it."""
        losses = self.group.recovery.losses if self.group.recovery else []
        new, self._recorded_losses = losses[self._recorded_losses :], len(losses)
        self._died = [loss._asdict() for loss in new]
        return super().details()

    def _replica_losses(self) -> list[Losses]:
        """Return this replica's losses in the steps of the epoch."""
        return [self._losses.all()]

    def _consensus_distance(self) -> float:
        if self.unscored:
            return ScoredRanks(self.group, self.unscored).consensus_distance(self.model)
        return hvd.consensus_distance(self.model)

    def _evaluate(self, evaluator: Evaluator, epoch: int, each: bool, check: StopCheck) -> Evaluation:
        return evaluator.of_ranks(self.model, self.group, epoch, each, check)

    @contextmanager
    def _merged(self, epoch: int, check: StopCheck) -> Iterator[Scores]:
        """Make this replica the mean of all, and yield its scores on the test set."""
        ranks = self.group
        self.model.eval()
        size = 0
        with ExitStack() as stack:
            # The shard of a rank that dies meanwhile would be missing from BatchNorm's statistics.
            while size != ranks.size:
                size = ranks.size
                self.shards.divide_among(ranks.size, ranks.rank)
                with check.sharing_errors():
                    inputs = check.over(next(self.shards.all_inputs(epoch)))
                    # Of a tuple, `merge` takes the first item.
                    batches = zip(self._evaluator.seeded(inputs, ranks.rank, epoch))
                    if self.unscored:
                        stack.enter_context(ScoredRanks(ranks, self.unscored).averaged(self.model, batches))
                    else:
                        hvd.merge(self.model, batches)
            # The score has to be that of the saved model, which has the counters of rank 0.
            entries = self.model.state_dict().items()
            hvd.broadcast_parameters({name: v for name, v in entries if isinstance(v, Tensor) and not is_inexact(v)})
            yield self._evaluator.of_common_model(self.model, ranks)

    def _settled_optimizers(self) -> list[torch.optim.Optimizer]:
        self.optimizer.gossip.cancel_pending()
        return [self.optimizer]

    def _has_changed_attributes(self) -> bool:
        return bool(self._attributes())

    def _attributes(self) -> dict[str, Any]:
        """Return the Python attributes and buffers that the model of a task file has assigned or changed."""
        if not is_user_task(self._setup.config.task):
            return {}
        return encode_changes(self._new_model.changes(), self._new_model)

    def _parameter_shapes(self) -> dict[str, tuple[int, ...]]:
        return {name: tuple(parameter.shape) for name, parameter in self.model.named_parameters()}

    def state_dict(self) -> dict[str, Any]:
        """Return model, optimizer and random numbers."""
        on_cuda = self._device.type == "cuda"
        return {
            "model": self.model.state_dict(),
            "parameters": self._parameter_shapes(),
            "shapes": self._new_shapes,
            "attributes": self._attributes(),
            "optimizer": self.optimizer.state_dict(),
            "random": torch.get_rng_state(),
            "cuda_random": torch.cuda.get_rng_state(self._device) if on_cuda else None,
            "augmentation": self.shards.random_states()[0],
            "scaler": self._scaler.state_dict(),
            **super().state_dict(),
        }

    def check_state(self, state_dict: dict[str, Any]) -> None:
        """Check that the run began with the tensors that the model has now, and give it its saved attributes."""
        if state_dict["parameters"]:
            check_same_tensors(state_dict["parameters"], self._parameter_shapes())
        check_same_tensors(state_dict["shapes"] or shapes_of(state_dict["model"]), self._new_shapes)
        apply(decode_changes(state_dict["attributes"], self._new_model, self._device))
        # Training may have resized buffers in place.
        for name, buffer in self.model.named_buffers():
            if (saved := state_dict["model"].get(name, buffer)).shape != buffer.shape:
                buffer.data = buffer.new_empty(saved.shape)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue bit for bit where `state_dict` was taken, after `check_state`."""
        self.model.load_state_dict(state_dict["model"])
        self.optimizer.load_state_dict(state_dict["optimizer"])
        torch.set_rng_state(state_dict["random"])
        if state_dict["cuda_random"] is not None and self._device.type == "cuda":
            torch.cuda.set_rng_state(state_dict["cuda_random"], self._device)
        self.shards.set_random_states([state_dict["augmentation"]])
        # With precision auto, a run may move to GPUs that need a scale.
        if state_dict["scaler"]:
            self._scaler.load_state_dict(state_dict["scaler"])
        super().load_state_dict(state_dict)
