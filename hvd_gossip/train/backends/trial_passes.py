"""Trial passes of a user's model before a run, which leave no trace, and what they show."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from hvd_gossip.tasks import Task
from hvd_gossip.tasks.datasets import augmented
from hvd_gossip.torch.sync_batch_norm import local_statistics
from hvd_gossip.train.backends.computation import autocast
from hvd_gossip.train.backends.evaluation import read_batch, test_batches
from hvd_gossip.train.backends.loading import Batch
from hvd_gossip.train.backends.totals import LoadedBatch
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils.batches import on_device, tensors_of
from hvd_gossip.utils.model_state import preserved
from hvd_gossip.utils.seeding import seeded

__all__ = ["Observer", "first_test_batch", "full_batch", "training_batch", "trial"]

ABOUT_SHAPES = ("__get__", "__len__", "dim", "numel", "size")
"""Functions that get a tensor without reading its values."""


def first_test_batch(task: Task, device: torch.device) -> LoadedBatch:
    """Return the first batch of an evaluation."""
    with seeded(0):
        return read_batch(task, next(iter(test_batches(task))), device)


def training_batch(task: Task, size: int, device: torch.device) -> Batch:
    """Return the first training samples as the model sees them."""
    with seeded(0):
        inputs, targets = task.train.__getitems__([index % len(task.train) for index in range(size)])
        return on_device((augmented(inputs, task.augment, torch.Generator()), targets), device)


def full_batch(setup: Setup, device: torch.device) -> Batch:
    """Return a `training_batch` of the size that the run uses."""
    return training_batch(setup.task, max(setup.task.min_batch_size, setup.config.data.batch_size or 1), device)


@contextlib.contextmanager
def trial(model: nn.Module, device: torch.device, precision: str | None) -> Iterator[None]:
    """Run a model inside with fixed random numbers, without leaving a trace and without waiting for other ranks."""
    with (
        seeded(0, device=device),
        local_statistics(),
        preserved(model, with_structure=True),
        autocast(device, precision),
    ):
        yield


class Observer(TorchFunctionMode):
    """Notes what the user's code passes to the functions of PyTorch inside `watching`.

    Attributes:
        classifications: the integer labels, `ignore_index` and `weight` of each `cross_entropy` and `nll_loss`.
        takes_gradients: whether the code calls `torch.autograd.grad` itself.
    """

    def __init__(self) -> None:
        super().__init__()
        self.classifications: list[tuple[Tensor, int, Tensor | None]] = []
        self.takes_gradients = False
        self._read: set[int] = set()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Observe the code inside, which stays eager for that."""
        with torch.compiler.set_stance("force_eager"), self:
            yield

    def has_read(self, value: Any) -> bool:
        """Return whether a function has got a tensor, which must have existed before it was observed."""
        return isinstance(value, Tensor) and id(value) in self._read

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        result = function(*args, **kwargs)
        if isinstance(result, Tensor) or getattr(function, "__name__", "") not in ABOUT_SHAPES:
            self._read.update(map(id, tensors_of((args, kwargs))))
        if function in (F.cross_entropy, F.nll_loss) and not args[1].is_floating_point():
            # A loss that reduces by itself may divide by anything.
            weight = kwargs.get("weight") if kwargs.get("reduction", "mean") == "mean" else None
            self.classifications.append((args[1], kwargs.get("ignore_index", -100), weight))
        self.takes_gradients |= function is torch.autograd.grad
        return result
