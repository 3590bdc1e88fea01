"""A strategy for the Trainer of Lightning: each rank trains its own replica and averages it with a few neighbors."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

try:
    from lightning.fabric.plugins.environments import MPIEnvironment
    from lightning.pytorch import Trainer
    from lightning.pytorch.strategies import ParallelStrategy
    from lightning.pytorch.utilities import rank_zero_only
except ImportError as error:
    raise ImportError("hvd_gossip.torch.lightning needs Lightning 2: pip install lightning") from error

import hvd_gossip.torch as hvd

__all__ = ["GossipStrategy"]


class GossipStrategy(ParallelStrategy):
    """Trains by `hvd.DistributedOptimizer`; validation, tests, predictions and checkpoints use the averaged model.

    All ranks start with the model of rank 0, and all hold the averaged model after `fit`.

    Args:
        options: arguments of `hvd.DistributedOptimizer`, as `graph` and `algorithm`, for every optimizer.

    Example:
        >>> trainer = Trainer(strategy=GossipStrategy(graph="ring"), logger=False, enable_progress_bar=False)
        >>> trainer.world_size == hvd.size()
        True
    """

    def __init__(self, **options: Any) -> None:
        hvd.init()
        super().__init__(cluster_environment=MPIEnvironment())
        self._options, self._averaged = options, ExitStack()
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

    def setup_optimizers(self, trainer: Trainer) -> None:
        """Make the optimizers distributed, and all replicas equal."""
        assert self.lightning_module is not None
        super().setup_optimizers(trainer)
        hvd.broadcast_parameters(self.lightning_module.state_dict(), root_rank=0)
        # Lightning itself counts the backward passes of a step.
        options = {"backward_passes_per_step": sys.maxsize, **self._options}
        self.optimizers = [hvd.DistributedOptimizer(optimizer, **options) for optimizer in self.optimizers]

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Return the sum or mean of a tensor over all ranks; other values as they are."""
        if not isinstance(tensor, Tensor):
            return tensor
        return hvd.allreduce(tensor, op=hvd.Sum if str(reduce_op).lower().endswith("sum") else hvd.Average)

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Return the tensors of all ranks, stacked along a new first dimension."""
        return hvd.allgather((tensor if sync_grads else tensor.detach()).unsqueeze(0))

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the object of one rank on all."""
        return hvd.broadcast_object(obj, src)

    def barrier(self, name: str | None = None) -> None:
        """Wait for all ranks."""
        hvd.barrier()

    def _average(self) -> None:
        """Make the model the mean of all replicas, until `_restore`."""
        assert self.lightning_module is not None
        self._averaged.enter_context(hvd.averaged(self.lightning_module))
        self._is_averaged = True

    def _restore(self) -> None:
        self._averaged.close()
        self._is_averaged = False

    on_validation_start = on_test_start = on_predict_start = _average
    on_validation_end = on_test_end = on_predict_end = _restore

    def on_train_end(self) -> None:
        """Make every replica the mean of all."""
        assert self.lightning_module is not None
        hvd.merge(self.lightning_module)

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
        self._restore()
