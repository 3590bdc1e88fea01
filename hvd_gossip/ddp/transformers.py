"""The 4-bit hook for the Trainer of transformers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

try:
    from transformers import Trainer, TrainerCallback
except ImportError as error:
    raise ImportError("This callback needs transformers: pip install accelerate transformers") from error

from hvd_gossip.ddp.hooks import int4_hook
from hvd_gossip.ddp.state import Int4State
from hvd_gossip.utils.jit_checkpoint import save_in_same_step
from hvd_gossip.utils.torch_internals import uncompiled, wrap_trainer_checkpoints

__all__ = ["Int4Callback"]

STATE_FILE = "int4_state_{}.pt"
"""The file of each rank in a checkpoint."""


class Int4Callback(TrainerCallback):
    """Lets a Trainer average its gradients with `int4_hook`, and keeps the hook's state in its checkpoints.

    Args:
        trainer: The Trainer to which you add this callback.
        compression: As for `Int4State`.

    Attributes:
        state: The hook's `Int4State`.

    Raises:
        ValueError: If the Trainer uses FSDP or DeepSpeed.
    """

    def __init__(self, trainer: Trainer, compression: str = "auto") -> None:
        if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
            raise ValueError("Int4Callback needs DistributedDataParallel. Remove the Trainer's `fsdp` or `deepspeed`.")
        self.state = Int4State(compression=compression)
        self._trainer = trainer
        self._model: torch.nn.Module | None = None
        self._loaded: dict[str, Any] | None = None
        # No event tells a callback from which folder a run resumes.
        wrap_trainer_checkpoints(trainer, self._save, self._load)
        save_in_same_step(trainer)

    def on_train_begin(self, args: Any, *arguments: Any, **options: Any) -> None:
        if args.world_size == 1:
            return
        model = self._trainer.model_wrapped
        if model is not self._model:
            if not isinstance(uncompiled(model), DistributedDataParallel):
                raise ValueError("Int4Callback needs a model that the Trainer has wrapped in DistributedDataParallel.")
            self._model = model
            self.state = Int4State(compression=self.state.compression)
            model.register_comm_hook(self.state, int4_hook)
        if self._loaded is not None:
            self.state.load_state_dict(self._loaded)
            self._loaded = None

    def _save(self, save_others: Callable[[str], None], folder: str) -> None:
        save_others(folder)
        # Another rank may not have created the folder yet, or only on its own node.
        Path(folder).mkdir(parents=True, exist_ok=True)
        torch.save(self.state.state_dict(), Path(folder, STATE_FILE.format(self._trainer.args.process_index)))

    def _load(self, load_others: Callable[[str | None], None], folder: str | None) -> None:
        load_others(folder)
        if folder is None:
            return
        # A larger job takes rank 0's scales, and one from a checkpoint without any learns them anew.
        files = [Path(folder, STATE_FILE.format(rank)) for rank in (self._trainer.args.process_index, 0)]
        file = next(filter(Path.exists, files), None)
        self._loaded = torch.load(file, map_location="cpu") if file else {}
