"""A Trainer for transformers that averages with `hvd.DistributedOptimizer` instead of DistributedDataParallel."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

try:
    from transformers import Trainer, TrainerCallback
except ImportError as error:
    raise ImportError("GossipTrainer needs transformers: pip install accelerate transformers") from error

import hvd_gossip.torch as hvd
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.torch.accelerate import runner_of

__all__ = ["GossipTrainer"]


class MergeAtEnd(TrainerCallback):
    def on_train_end(self, *arguments: Any, model: Any, **options: Any) -> None:
        hvd.merge(model)


class GossipTrainer(Trainer):
    """A `transformers.Trainer` that gossips. Call `hvd.init_process_group()` before you create its arguments.

    Evaluations and checkpoints use the averaged model, and all ranks hold that model after `train`.

    Args:
        arguments: Passed to `Trainer`.
        gossip: Keyword arguments for `hvd.DistributedOptimizer`, whose `algorithm` defaults to "gossip" here.
        options: Passed to `Trainer`.

    Raises:
        ValueError: If the Trainer does not know all ranks, uses FSDP or DeepSpeed, or is given a distributed optimizer.
    """

    def __init__(self, *arguments: Any, gossip: Mapping[str, Any] | None = None, **options: Any) -> None:
        super().__init__(*arguments, **options)
        if self.args.world_size != hvd.size():
            raise collective_error(
                f"The Trainer knows {self.args.world_size} of the {hvd.size()} ranks. Call hvd.init_process_group() "
                "before you create TrainingArguments, and pass use_cpu=True if there is no GPU."
            )
        if self.is_fsdp_enabled or self.is_deepspeed_enabled:
            raise collective_error("GossipTrainer cannot be combined with the Trainer's `fsdp` or `deepspeed`.")
        if isinstance(self.optimizer, hvd.GossipOptimizer):
            raise collective_error("GossipTrainer wraps the optimizer itself. Pass a plain one, and gossip={...}.")
        self._gossip = {"algorithm": "gossip", "backward_passes_per_step": self.args.gradient_accumulation_steps}
        self._gossip.update(gossip or {})
        # Counting the tokens of all ranks would make every step wait for the slowest one.
        self.args.average_tokens_across_devices = False
        # Other callbacks may save the final model.
        self.callback_handler.callbacks.insert(0, MergeAtEnd())

    def create_optimizer(self, *arguments: Any, **options: Any) -> Any:
        optimizer = super().create_optimizer(*arguments, **options)
        # In a second call of `train`, accelerate has wrapped it.
        if runner_of(optimizer) is None:
            self.optimizer: Any = hvd.DistributedOptimizer(optimizer, self.model.named_parameters(), **self._gossip)
        return self.optimizer

    def training_step(self, model: Any, *arguments: Any, **options: Any) -> Any:
        with self.accelerator.no_sync(model):
            return super().training_step(model, *arguments, **options)

    def evaluation_loop(self, *arguments: Any, **options: Any) -> Any:
        with self._averaged():
            return super().evaluation_loop(*arguments, **options)

    def _save_checkpoint(self, *arguments: Any, **options: Any) -> None:
        # No public method covers both the model and the optimizer, whose state has to be that of the mean too.
        with self._averaged():
            super()._save_checkpoint(*arguments, **options)

    def _averaged(self) -> AbstractContextManager[Any]:
        return hvd.averaged(self.model) if self.is_in_train else nullcontext()
