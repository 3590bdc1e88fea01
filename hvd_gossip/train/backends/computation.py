"""How a model computes its loss: the precision, the memory format and compilation."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.sim.stack import recurrent_module
from hvd_gossip.tasks import Task
from hvd_gossip.tasks.base import Precision
from hvd_gossip.tasks.datasets import targets_of
from hvd_gossip.train.backends.device import kept_random_state
from hvd_gossip.train.backends.loading import Batch, in_format
from hvd_gossip.train.setup import Setup
from hvd_gossip.utils.batches import call_model, copy_batch, on_device, tensors_of
from hvd_gossip.utils.model_state import preserved
from hvd_gossip.utils.seeding import seeded

__all__ = [
    "AUTOCAST_DTYPES",
    "Computation",
    "autocast",
    "batch_loss",
    "choose_precision",
    "store_channels_last",
    "warn_of_float16",
]

AUTOCAST_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
VOLTA = 7
AMPERE = 8
"""The first compute capabilities with tensor cores for float16, and for bfloat16 and TF32."""


def choose_precision(requested: Precision, capability: int, model: nn.Module, is_simulated: bool) -> Precision:
    """Return the precision of a run.

    Args:
        requested: the option.
        capability: the lowest major compute capability of the job's devices; that of a CPU is 0.
        model: the model.
        is_simulated: whether the run is a simulation, which has no loss scaling.

    Raises:
        ValueError: the GPUs do not have the precision.
    """
    if requested == "bf16" and 0 < capability < AMPERE:
        raise ValueError(f"--precision bf16 needs GPUs of compute capability 8, but got {capability}. Use auto.")
    if requested != "auto":
        return requested
    if not capability:
        return "fp32"
    # Autocast runs cuDNN's recurrent layers in float16 even if it is asked for bfloat16, so they need loss scaling.
    if capability >= AMPERE and not recurrent_module(model):
        return "bf16"
    return "fp16" if capability >= VOLTA and not is_simulated else "tf32"


def warn_of_float16(precision: str, model: nn.Module, device: torch.device) -> None:
    """Warn if bf16 means float16 for some layers: autocast ignores its dtype for cuDNN's RNN, GRU and LSTM."""
    uses_cudnn = device.type == "cuda" and not torch.version.hip and torch.backends.cudnn.enabled
    if precision == "bf16" and uses_cudnn and (name := recurrent_module(model)):
        warnings.warn(
            f"With --precision bf16, PyTorch runs the recurrent layer {name!r} in float16 without loss scaling, so "
            "small gradients may become zero. Use --precision auto.",
            stacklevel=1,
        )


def autocast(device: torch.device, precision: str | None) -> contextlib.AbstractContextManager[Any]:
    """Return the context of a forward pass."""
    dtype = AUTOCAST_DTYPES.get(precision or "fp32")
    return torch.autocast(device.type, dtype) if dtype else contextlib.nullcontext()


def batch_loss(task: Task, model: nn.Module, call: Callable[..., Any], inputs: Any, targets: Any) -> Tensor:
    """Return the loss of a batch. `call` is the model, or calls it with the tensors of a replica."""
    return task.loss(call_model(call, model, inputs), targets_of(inputs, targets))


def store_channels_last(model: nn.Module) -> nn.Module:
    """Set the memory format of the kernels of 2D convolutions. Unlike `Module.to`, this accepts 3D ones beside them."""
    for parameter in model.parameters():
        if parameter.dim() == 4:
            parameter.data = torch.empty_like(parameter, memory_format=torch.channels_last).copy_(parameter.data)
    return model


def lengths_of(batch: Any) -> list[int]:
    """Return the first dimension of each tensor in a batch, from the last tensor to the first."""
    return [tensor.size(0) if tensor.dim() else 0 for tensor in reversed(tensors_of(batch))]


def find_row_per_sample(task: Task) -> int | None:
    """Return which of `lengths_of` is the number of samples in batches of two sizes. Packed batches have none."""
    with seeded(0):
        two, three = (lengths_of(task.train.__getitems__([0] * size)) for size in (2, 3))
    pairs = list(zip(two, three, strict=False))
    return pairs.index((2, 3)) if len(two) == len(three) and (2, 3) in pairs else None


class Computation:
    """Applies the options of a run to its model.

    Args:
        setup: of the run.
        model: is converted in place, so this has to come before its optimizer.
        device: of the model.
        precision: the result of `choose_precision`.

    Attributes:
        channels_last: whether the run asks for this format, and the model has kernels to which it applies.
        is_plain: whether the model computes as it would without these options, so that `vmap` can batch replicas.

    Raises:
        ValueError: the model or the machine does not support an option.
    """

    def __init__(self, setup: Setup, model: nn.Module, device: torch.device, precision: str) -> None:
        config = setup.config
        assert config.n and config.data.batch_size
        self.precision = precision
        self.channels_last = bool(config.channels_last) and any(p.dim() == 4 for p in model.parameters())
        self.is_plain = not (self.channels_last or config.compile or precision in AUTOCAST_DTYPES)
        self._task = setup.task
        self._model = model
        self._device = device
        self._compiled: Callable[..., Any] | None = None
        self._counted: int | None = None
        has_full_batches = config.data.batch_size * config.n <= len(setup.task.train)
        # A second compilation for the last batch of an epoch would take longer than it could ever save.
        self._compiled_size = config.data.batch_size if has_full_batches and config.data.sharding != "balanced" else 0
        if device.type == "cuda" and precision != "fp32":
            torch.set_float32_matmul_precision("high")
            # cuDNN repeats its benchmark for each new batch size.
            torch.backends.cudnn.benchmark = config.data.sharding != "balanced"
        if self.channels_last:
            store_channels_last(model)
        if self.channels_last or precision in AUTOCAST_DTYPES:
            self._try_model()
        if config.probe_every and precision in AUTOCAST_DTYPES:
            with self._trial("Probes compute without autocast, which this model needs", "--probe_every 0") as batch:
                self.plain_loss(model, *batch)
        if config.compile:
            with refused("torch.compile fails on this machine", "--compile false"):
                torch.compile(lambda x: x + 1)(torch.zeros(2, device=device))
            self._compiled = torch.compile(model.forward)
            self._counted = find_row_per_sample(setup.task)

    def __str__(self) -> str:
        settings = {self.precision: True, "channels_last": self.channels_last, "torch.compile": self._compiled}
        return ", ".join(name for name, is_used in settings.items() if is_used)

    def _try_model(self) -> None:
        """Take a gradient: not every operator has 16 bits, and `view` needs the usual memory format."""
        remedies = {"--precision fp32": self.precision in AUTOCAST_DTYPES, "--channels_last false": self.channels_last}
        remedy = " or ".join(option for option, applies in remedies.items() if applies)
        with self._trial(f"The model fails with {self} on {self._device.type}", remedy) as batch:
            self.loss(self._model, *batch).backward()
        self._model.zero_grad()

    @contextlib.contextmanager
    def _trial(self, what: str, remedy: str) -> Iterator[Batch]:
        """Yield a small batch for a pass that leaves no trace, and whose error is `refused`."""
        with kept_random_state(self._device), preserved(self._model, with_structure=True):
            batch = on_device(self._task.test.__getitems__([0] * max(2, self._task.min_batch_size)), self._device)
            with refused(what, remedy):
                yield batch

    def loss(self, call: Callable[..., Any], inputs: Any, targets: Any, may_compile: bool = True) -> Tensor:
        """Return the loss of a training batch. `call` is the model, or calls it with the tensors of a replica."""
        if self.channels_last:
            inputs = in_format(inputs, torch.channels_last)
        is_compiled = may_compile and self._compiled and not self._is_short(inputs, targets)
        forward = self._compiled_forward() if is_compiled else contextlib.nullcontext()
        with autocast(self._device, self.precision), forward:
            return batch_loss(self._task, self._model, call, inputs, targets)

    def _is_short(self, inputs: Any, targets: Any) -> bool:
        """Return whether a batch has another size than the one for which the model is compiled."""
        if self._counted is None or not self._compiled_size:
            return False
        return lengths_of((inputs, targets))[self._counted :][:1] != [self._compiled_size]

    def plain_loss(self, call: Callable[..., Any], inputs: Any, targets: Any) -> Tensor:
        """Return the loss without autocast and compilation, for probes, which measure small differences."""
        return batch_loss(self._task, self._model, call, *copy_batch((inputs, targets)))

    @contextlib.contextmanager
    def _compiled_forward(self) -> Iterator[None]:
        """Use the compiled code for one pass. Copies of the model, its own hooks and its evaluation stay eager."""
        attributes = vars(self._model)
        before = attributes.get("forward")
        attributes["forward"] = self._compiled
        try:
            yield
        finally:
            del attributes["forward"]
            if before is not None:
                attributes["forward"] = before


@contextlib.contextmanager
def refused(what: str, remedy: str) -> Iterator[None]:
    """Turn the error of a trial into one line that names the option to change."""
    try:
        yield
    except (RuntimeError, ValueError) as error:
        reason = " ".join(str(error).strip().split("\n\n")[0].split())[:200]
        raise ValueError(f"{what} ({reason}). Use {remedy}.") from error
