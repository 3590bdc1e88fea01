"""The settings with which a simulation on a GPU computes its replicas together.

With a small model, the GPU would otherwise wait for the host, which launches the kernels of one replica after another.
"""

from __future__ import annotations

import dataclasses

import torch
from torch import Tensor, nn

from hvd_gossip.tasks import Recipe
from hvd_gossip.train import config as configuration
from hvd_gossip.train.backends.computation import batch_loss
from hvd_gossip.train.backends.trial_passes import full_batch, trial
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records import run_folder
from hvd_gossip.train.setup import Setup

__all__ = ["count_fitting_replicas", "with_stored_format"]

ACTIVATION_SHARE = 1 / 4
"""The share of a GPU's memory for the activations of a chunk. Under `vmap`, they can double."""


def with_stored_format(given: TrainConfig, config: TrainConfig, recipe: Recipe) -> TrainConfig:
    """Return the options of a simulation that has begun without autocast and channels last, as earlier releases did.

    Args:
        given: the options as the user gave them.
        config: the options with the recipe filled in.
        recipe: the task's recipe.
    """
    assert config.n
    precision = given.precision or ("tf32" if config.precision == "auto" else config.precision)
    if not recipe.vmap_on_gpu or given.channels_last or precision not in ("fp32", "tf32"):
        return config
    stored = run_folder.config_of(configuration.run_path(config, config.n))
    applies = stored and stored["precision"] == precision and not stored["channels_last"]
    return dataclasses.replace(config, precision=precision, channels_last=False) if applies else config


def count_fitting_replicas(model: nn.Module, setup: Setup, device: torch.device) -> int:
    """Return how many replicas a GPU has room to compute together, judging by what one forward pass saves."""
    batch = full_batch(setup, device)
    saved = {}

    def note(tensor: Tensor) -> Tensor:
        # The output of a layer is often saved again as the input of the next one.
        if tensor.layout == torch.strided:
            saved[tensor.data_ptr()] = tensor.nbytes
        return tensor.detach()

    with (
        trial(model, device, setup.config.precision),
        torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor),
    ):
        batch_loss(setup.task, model, model, *batch)
    room = ACTIVATION_SHARE * torch.cuda.get_device_properties(device).total_memory
    return max(1, int(room / max(1, sum(saved.values()))))
