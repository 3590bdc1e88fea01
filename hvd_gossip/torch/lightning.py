"""A strategy for the Trainer of Lightning: it takes the place of DDP, and trains with `hvd.DistributedOptimizer`."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim.swa_utils import AveragedModel

try:
    import lightning
    from lightning.fabric.plugins.environments import MPIEnvironment
    from lightning.pytorch import Callback, LightningModule, Trainer
    from lightning.pytorch.core.optimizer import LightningOptimizer
    from lightning.pytorch.plugins import TorchCheckpointIO
    from lightning.pytorch.strategies import ParallelStrategy
    from lightning.pytorch.utilities import rank_zero_only
    from packaging.version import Version
    from torchmetrics import Metric
    from torchmetrics.metric import jit_distributed_available
except ImportError as error:
    raise ImportError("hvd_gossip.torch.lightning needs Lightning 2: pip install lightning") from error

import hvd_gossip.torch as hvd
from hvd_gossip.torch.averaging import temporary_mean
from hvd_gossip.torch.engine.registry import cancel_exchanges, kept_weights_of, parameters_restored
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.torch.framework_runs import RunPlan, begin_epoch, begin_run, distribute
from hvd_gossip.torch.gossip_optimizer import GossipOptimizer
from hvd_gossip.torch.lightning_stop import RaiseLast, StopRequest
from hvd_gossip.torch.sharded.whole_states import gather_checkpoint, mesh_of, shard_model_state, shard_optimizer_state
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.torch_internals import has_unscaled, observe_steps, set_handles_scaling

__all__ = ["GossipStrategy"]

REDUCTIONS = {
    "mean": hvd.Average,
    "avg": hvd.Average,
    "sum": hvd.Sum,
    "min": hvd.Min,
    "max": hvd.Max,
    "product": hvd.Product,
}


class MetricSync:
    """Lets torchmetrics gather its states over MPI. With torch.distributed, Lightning would wait before each batch.

    Attributes:
        may_be_uneven: whether the ranks may have different numbers of training batches.
        is_paused: whether a metric is computed locally, because other ranks may have run out of batches.
    """

    def __init__(self) -> None:
        self.may_be_uneven = False
        self.is_paused = False

    def __call__(self) -> bool:
        return hvd.is_initialized() and hvd.size() > 1 and not self.is_paused

    def connect(self, module: LightningModule) -> None:
        """Synchronize the metrics of a module from now on, unless the script has chosen its own way."""
        for metric in module.modules():
            if not isinstance(metric, Metric) or metric.process_group is not None:
                continue
            is_default = metric.dist_sync_fn is None and metric.distributed_available_fn is jit_distributed_available
            if is_default or metric.dist_sync_fn is gather_state:
                metric.dist_sync_fn = gather_state
                metric.distributed_available_fn = self
                if self.may_be_uneven:
                    # The end of the epoch would otherwise get the last local value.
                    metric.compute_with_cache = False
        self.is_paused = False


def gather_state(state: Tensor, group: Any = None) -> list[Tensor]:
    """Return a metric's state from all ranks, whose shapes may differ. This rank's keeps its autograd graph."""
    states = hvd.allgather_object(state.detach())
    states[hvd.rank()] = state
    return states


class GossipCallback(Callback):
    """What the strategy has to do before the user's callbacks; Lightning calls its own hooks after them."""

    def __init__(self) -> None:
        self._has_to_join = False
        self._metrics = MetricSync()
        self.stop = StopRequest()

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        check_resuming(trainer)
        plan = plan_of(trainer)
        for runner in runners_of(trainer):
            begin_run(runner, plan)

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        for runner in runners_of(trainer):
            begin_epoch(runner, trainer.current_epoch)
        self._has_to_join = True
        lengths = set(hvd.allgather_object(trainer.num_training_batches))
        self._metrics.may_be_uneven = len(lengths) > 1 or math.inf in lengths
        self._metrics.connect(pl_module)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        self._metrics.is_paused = self._metrics.may_be_uneven
        self.stop.before_training_batch(trainer)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        # Validation comes before the end of the epoch, and needs all ranks.
        has_all_steps = 0 <= trainer.max_steps <= trainer.global_step
        is_last = trainer.is_last_batch or batch_idx + 1 == trainer.num_training_batches or has_all_steps
        if is_last or self.stop.after_training_batch(trainer):
            self._join(trainer)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._join(trainer)
        self._metrics.connect(pl_module)

    def _join(self, trainer: Trainer) -> None:
        """Take part in the steps of ranks whose data last longer, once in each epoch."""
        if not self._has_to_join:
            return
        self._has_to_join = False
        self.stop.join(trainer)
        for optimizer in trainer.optimizers:
            if isinstance(optimizer, GossipOptimizer) and optimizer.gossip.algorithm.centralized:
                catch_up(optimizer)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # Exchanges must reach the trained weights, before a callback swaps others in.
        cancel_exchanges()
        merge_moving_averages(trainer)
        self._metrics.connect(pl_module)
        self.stop.begin_evaluation()

    on_test_start = on_predict_start = on_validation_start

    def on_validation_batch_end(self, trainer: Trainer, *_: Any, **__: Any) -> None:
        self.stop.after_evaluation_batch(trainer)

    on_test_batch_end = on_validation_batch_end

    def on_validation_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.stop.end_evaluation(trainer)
        # The module may have created its metrics when the epoch began.
        self._metrics.connect(pl_module)

    on_test_epoch_end = on_validation_epoch_end

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        merge_moving_averages(trainer)


def runners_of(trainer: Trainer) -> list[OptimizerRunner]:
    """Return the runners of the trainer's distributed optimizers."""
    return [optimizer.gossip for optimizer in trainer.optimizers if isinstance(optimizer, GossipOptimizer)]


def check_resuming(trainer: Trainer) -> None:
    """Refuse to resume where an old Lightning may take one step too many."""
    is_old = Version(lightning.__version__) < Version("2.5")
    if is_old and trainer.ckpt_path and trainer.limit_train_batches != 1.0:
        raise ValueError(
            f"Resuming with limit_train_batches needs Lightning 2.5 or newer, but found {lightning.__version__}."
        )


def plan_of(trainer: Trainer) -> RunPlan:
    """Return the length of a run, on all ranks together. Unknown and missing limits count as infinite."""
    # Ranks with fewer batches take the steps of the others.
    batches = max(hvd.allgather_object(trainer.num_training_batches))
    epoch_steps = round_up(max(1, batches) / trainer.accumulate_grad_batches)
    # Lightning adds up the steps of all optimizers.
    optimizers = max(1, len(trainer.optimizers))
    max_steps = math.inf if trainer.max_steps < 0 else round_up(trainer.max_steps / optimizers)
    epochs = math.inf if trainer.max_epochs is None or trainer.max_epochs < 0 else max(1, trainer.max_epochs)
    steps = epochs * epoch_steps
    has_step_limit = max_steps < steps
    if has_step_limit:
        steps = max_steps
        if math.isfinite(epoch_steps):
            epochs = round_up(steps / epoch_steps)
    steps_done = max(hvd.allgather_object(trainer.global_step)) // optimizers
    return RunPlan(known(epochs), known(steps), has_step_limit, trainer.current_epoch, steps_done)


def round_up(count: float) -> float:
    return math.ceil(count) if math.isfinite(count) else count


def known(count: float) -> int | None:
    return int(count) if math.isfinite(count) else None


def catch_up(optimizer: GossipOptimizer) -> None:
    """Give all ranks the model of the one with the most steps: with Horovod, a rank that has joined takes none."""
    counts = hvd.allgather_object(optimizer.gossip.step_count)
    if len(set(counts)) > 1:
        root = counts.index(max(counts))
        hvd.broadcast_parameters(parameters_of(optimizer), root)
        hvd.broadcast_optimizer_state(optimizer, root)


def merge_moving_averages(trainer: Any) -> None:
    """Replace the moving averages that callbacks keep by their means; the later means stay what they would be."""
    for callback in trainer.callbacks:
        for value in vars(callback).values():
            if isinstance(value, AveragedModel):
                hvd.merge(value)


class GossipStrategy(ParallelStrategy):
    """A Lightning strategy that trains with `hvd.DistributedOptimizer`.

    All ranks start from the model of rank 0. Validation, testing, prediction and checkpoints use the averaged model,
    and all ranks hold the averaged model after `fit`. The strategy wraps all of the trainer's optimizers, also those
    that are set later. It sets their epoch, and fits `graph="ada"` to the length of the run.

    Args:
        options: Keyword arguments for `hvd.DistributedOptimizer`, such as `graph` and `algorithm`. They apply to every
            optimizer.

    Example:
        >>> trainer = Trainer(strategy=GossipStrategy(graph="ring"), logger=False, enable_progress_bar=False)
        >>> trainer.world_size == hvd.size()
        True
    """

    def __init__(self, **options: Any) -> None:
        hvd.init()
        super().__init__(cluster_environment=MPIEnvironment())
        self._options = options
        self._averaged = ExitStack()
        self._step_check = ExitStack()
        self._checked_epoch: int | None = None
        self._is_averaged = False
        vars(rank_zero_only)["rank"] = hvd.rank()

    @property
    def is_distributed(self) -> bool:
        """Return True: each rank gets its part of the data."""
        return True

    @property
    def global_rank(self) -> int:
        """The rank of this process."""
        return hvd.rank()

    @property
    def local_rank(self) -> int:
        """The rank of this process on its node."""
        return hvd.local_rank()

    @property
    def node_rank(self) -> int:
        """The number of this node."""
        return hvd.cross_rank()

    @property
    def world_size(self) -> int:
        """The number of ranks."""
        return hvd.size()

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """What a DistributedSampler has to know."""
        return {"num_replicas": hvd.size(), "rank": hvd.rank()}

    @property
    def root_device(self) -> torch.device:
        """The device of this rank."""
        devices = self.parallel_devices or [torch.device("cpu")]
        return devices[hvd.local_rank() % len(devices)]

    def model_to_device(self) -> None:
        """Move the model to the device of this rank."""
        assert self.model is not None
        self.model.to(self.root_device)

    def setup(self, trainer: Trainer) -> None:
        """Prepare the model and its optimizers, and put the strategy's callbacks around the others."""
        callbacks: list[Callback] = vars(trainer)["callbacks"]
        first = next((callback for callback in callbacks if isinstance(callback, GossipCallback)), GossipCallback())
        others = [callback for callback in callbacks if not isinstance(callback, GossipCallback | RaiseLast)]
        callbacks[:] = [first, *others, RaiseLast()]
        first.stop.take_over(trainer)
        super().setup(trainer)

    @property
    def optimizers(self) -> list[torch.optim.Optimizer]:
        """The trainer's optimizers. Setting them, on all ranks together, makes them distributed."""
        return super().optimizers

    @optimizers.setter
    def optimizers(self, optimizers: list[torch.optim.Optimizer]) -> None:
        base: Any = ParallelStrategy
        base.optimizers.fset(self, [self._distribute(optimizer) for optimizer in optimizers])
        self._checked_epoch = None

    def _distribute(self, optimizer: torch.optim.Optimizer) -> GossipOptimizer:
        assert self.lightning_module is not None
        plain = optimizer.optimizer if isinstance(optimizer, LightningOptimizer) else optimizer
        distributed = distribute(plain, self.lightning_module, self._options)
        # Lightning itself counts the backward passes of a step, and lets a GAN discard gradients.
        distributed.gossip.backward_passes.is_strict = "backward_passes_per_step" in self._options
        return distributed

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Follow what callbacks and the module have done to the optimizers."""
        assert self.lightning_module is not None
        trainer = self.lightning_module.trainer
        for optimizer in self.optimizers:
            # The list may have been changed in place.
            runner = self._distribute(optimizer).gossip
            # `GossipCallback` misses later optimizers, and the tuner runs without callbacks.
            if not runner.graph_progress.has_framework:
                begin_run(runner, plan_of(trainer))
        if self._checked_epoch != trainer.current_epoch:
            self._checked_epoch = trainer.current_epoch
            self._step_check.close()
            if hvd.size() > 1 and parameters_without_optimizer(trainer):
                hook = observe_steps(partial(refuse_unknown_optimizer, trainer))
                self._step_check.enter_context(hook)

    def _end_step_check(self) -> None:
        self._step_check.close()
        self._checked_epoch = None

    def setup_optimizers(self, trainer: Trainer) -> None:
        """Create the optimizers, and make all replicas equal."""
        assert self.lightning_module is not None
        super().setup_optimizers(trainer)
        hvd.broadcast_parameters(self.lightning_module.state_dict(), root_rank=0)
        # A module clips through the plugin, which is the user's choice, and no hook of a strategy comes before.
        plugin: Any = self.precision_plugin
        plugin.clip_gradients = partial(clip_mean, partial(type(plugin).clip_gradients, plugin))

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Return the context of the backward passes that only accumulate gradients."""
        with ExitStack() as stack:
            for optimizer in self.optimizers:
                if isinstance(optimizer, GossipOptimizer) and optimizer.gossip.backward_passes.ends_with_mean:
                    stack.enter_context(optimizer.no_sync())
            yield

    def optimizer_step(
        self, optimizer: torch.optim.Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any
    ) -> Any:
        """Take a step whose hooks and clipping see the gradients that it uses: unscaled, and averaged if they are."""
        if isinstance(optimizer, GossipOptimizer):
            closure = partial(self._evaluate, optimizer, closure)
            passes = optimizer.gossip.backward_passes
            is_manual = self.lightning_module is not None and not self.lightning_module.automatic_optimization
            if is_manual and passes.ends_with_mean and passes.have_begun:
                # This method leaves the closure to the optimizer, which may ignore it.
                optimizer.gossip.synchronize_once()
        return super().optimizer_step(optimizer, closure, model, **kwargs)

    def _evaluate(self, optimizer: GossipOptimizer, closure: Callable[[], Any]) -> Any:
        """Return the loss of a closure, and make its gradients ready for clipping."""
        assert self.lightning_module is not None
        loss = closure()
        if optimizer.gossip.shares_gradients:
            optimizer.gossip.backward_passes.warnings.warn_if_changed()
        optimizer.gossip.synchronize_once()
        scaler = getattr(self.precision_plugin, "scaler", None)
        is_skipped = loss is None and self.lightning_module.automatic_optimization
        if scaler is None or not scaler.is_enabled() or is_skipped:
            return loss
        if not has_unscaled(scaler, optimizer):
            scaler.unscale_(optimizer)
        return loss

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Return the mean, sum, minimum, maximum or product of a tensor over all ranks; other values as they are.

        Raises:
            ValueError: another reduction is asked for.
        """
        if not isinstance(tensor, Tensor):
            return tensor
        name = "sum" if reduce_op is None else str(reduce_op).lower().rpartition(".")[2]
        spec_string.check_choice("reduce_op", name, tuple(REDUCTIONS))
        return hvd.allreduce(tensor, op=REDUCTIONS[name])

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Return the tensors of all ranks, stacked along a new first dimension; their gradients add up, as in DDP."""
        own = (tensor if sync_grads else tensor.detach()).unsqueeze(0)
        if own.requires_grad:
            # Horovod's allgather averages them.
            own.register_hook(lambda gradient: gradient * hvd.size())
        return hvd.allgather(own)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the object of one rank on all."""
        return hvd.broadcast_object(obj, src)

    def barrier(self, name: str | None = None) -> None:
        """Wait for all ranks."""
        hvd.barrier()

    def _average(self) -> None:
        """Make the model the mean of all replicas, until `_restore`."""
        assert self.lightning_module is not None
        # Asynchronous exchanges have ended in `GossipCallback`, and must not publish what later callbacks swap in.
        self._averaged.enter_context(parameters_restored())
        # A callback that has swapped other weights in has swapped the trained ones back before `_restore` is called.
        self._averaged.enter_context(temporary_mean(self.lightning_module, keeps_writes=True))
        self._is_averaged = True

    def _restore(self) -> None:
        self._averaged.close()
        self._is_averaged = False

    on_validation_start = on_test_start = on_predict_start = _average
    on_validation_end = on_test_end = on_predict_end = _restore

    def on_train_end(self) -> None:
        """Make every replica the mean of all."""
        assert self.lightning_module is not None
        self._end_step_check()
        hvd.merge(self.lightning_module)

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint on rank 0. It holds whole tensors even if the model is sharded."""
        assert self.lightning_module is not None
        if mesh := mesh_of(self.lightning_module):
            checkpoint = gather_checkpoint(checkpoint, mesh)
        super().save_checkpoint(checkpoint, filepath, storage_options)

    def load_checkpoint(self, checkpoint_path: Any, *args: Any, **options: Any) -> dict[str, Any]:
        """Read a checkpoint into main memory."""
        if type(self.checkpoint_io) is not TorchCheckpointIO:
            return super().load_checkpoint(checkpoint_path, *args, **options)
        torch.cuda.empty_cache()
        # A checkpoint may hold DTensors, which PyTorch cannot load with Lightning's function as map_location.
        to_cpu: Any = "cpu"
        return self.checkpoint_io.load_checkpoint(checkpoint_path, to_cpu, *args, **options)

    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        """Load the model; each rank of a sharded one keeps its own shards."""
        assert self.lightning_module is not None
        state = shard_model_state(self.lightning_module, checkpoint["state_dict"])
        super().load_model_state_dict({**checkpoint, "state_dict": state}, strict)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Load the optimizers' states; a checkpoint has those of the first replica, and the mean of all models."""
        states = zip(self.optimizers, checkpoint["optimizer_states"], strict=False)
        own = [shard_optimizer_state(optimizer, state) for optimizer, state in states]
        super().load_optimizer_state_dict({**checkpoint, "optimizer_states": own})
        for optimizer in self.optimizers:
            if isinstance(optimizer, hvd.GossipOptimizer):
                optimizer.gossip.engine.continue_from_mean()

    def optimizer_state(self, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
        """Return the state that checkpoints save; weights that the optimizer keeps are those of the averaged model."""
        assert self.lightning_module is not None
        if self._is_averaged or not any(hvd.allgather_object(bool(kept_weights_of(self.lightning_module)))):
            return super().optimizer_state(optimizer)
        with hvd.averaged(self.lightning_module):
            return copy.deepcopy(super().optimizer_state(optimizer))

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return the state of the averaged model, which checkpoints save."""
        assert self.lightning_module is not None
        if self._is_averaged:
            return self.lightning_module.state_dict()
        with hvd.averaged(self.lightning_module):
            state = self.lightning_module.state_dict()
            return {name: value.clone() if isinstance(value, Tensor) else value for name, value in state.items()}

    def on_exception(self, exception: BaseException) -> None:
        """Give each rank its own replica back."""
        self._end_step_check()
        self._restore()


def clip_mean(
    clip: Callable[..., None], optimizer: Any, clip_val: float = 0.0, *arguments: Any, **options: Any
) -> None:
    """Clip by the method of a precision plugin, after gradients are averaged."""
    if clip_val <= 0 or not isinstance(optimizer, GossipOptimizer):
        clip(optimizer, clip_val, *arguments, **options)
        return
    optimizer.gossip.synchronize_once()
    # Lightning refuses an optimizer that can unscale by itself, though the strategy leaves it nothing to unscale.
    set_handles_scaling(optimizer, False)
    try:
        clip(optimizer, clip_val, *arguments, **options)
    finally:
        set_handles_scaling(optimizer, True)


def parameters_without_optimizer(trainer: Trainer) -> dict[int, str]:
    """Return the names, by id, of the module's trainable parameters that none of the trainer's optimizers holds."""
    held = {id(parameter) for optimizer in trainer.optimizers for parameter in parameters_of(optimizer)}
    named = trainer.lightning_module.named_parameters()
    return {id(parameter): name for name, parameter in named if parameter.requires_grad and id(parameter) not in held}


def refuse_unknown_optimizer(trainer: Trainer, optimizer: torch.optim.Optimizer, *arguments: Any) -> None:
    """Refuse a step of an optimizer that the module keeps to itself. Under DDP, it would get averaged gradients."""
    if isinstance(optimizer, GossipOptimizer):
        return
    names = parameters_without_optimizer(trainer)
    for parameter in parameters_of(optimizer):
        if id(parameter) in names:
            raise ValueError(
                f"{type(optimizer).__name__} trains {names[id(parameter)]}, but GossipStrategy cannot average an "
                "optimizer that Lightning does not know. Return it from configure_optimizers."
            )
