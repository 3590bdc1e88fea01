"""n replicas of a model as stacked tensors: parameters in `[n, d]` buffers, module buffers as `[n, …]`."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel

from hvd_gossip.mixing.dtypes import accumulation_dtype, is_inexact
from hvd_gossip.mixing.kernels.updates import subtract
from hvd_gossip.mixing.layout import Layout, Slot

__all__ = ["Rows", "Stack", "recurrent_module"]

Rows: TypeAlias = slice | Tensor
"""Some of the replicas: a slice, whose tensors are views, or their indices."""


class Stack:
    """The stacked parameters and buffers of n replicas, which start as copies of one model.

    Each row of a buffer has the same layout as a rank's flat buffer, so compressors see the same vector. Each replica
    has its own trainable parameters and module buffers, such as BatchNorm statistics. Frozen parameters are shared.

    Args:
        model: the initial model of every replica. It is kept as a template and is not modified.
        n: the number of replicas.

    Attributes:
        buffers: the parameters, as one `[n, d]` tensor per dtype and device. Gaps between parameters are zero.
        parameters: views into `buffers` of shape `[n, *shape]`, by name.
        module_buffers: the module buffers of shape `[n, *shape]`, by name.

    Raises:
        ValueError: n is less than 1, or the model has no trainable parameters.

    Example:
        >>> stack = Stack(nn.Linear(2, 1), 3)
        >>> stack.parameters["weight"].shape
        torch.Size([3, 1, 2])
    """

    def __init__(self, model: nn.Module, n: int) -> None:
        if isinstance(n, bool) or not isinstance(n, int) or n < 1:
            raise ValueError(f"n must be a number of replicas of at least 1, but got {n!r}.")
        trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
        if not trained:
            raise ValueError(f"the model of type {type(model).__name__} has no trainable parameters.")
        self.model, self.n = model, n
        self.layout = Layout(list(trained.values()))
        self.buffers = self.allocate()
        self.parameters = dict(zip(trained, self.views(self.buffers), strict=True))
        self.frozen = {name: p.detach() for name, p in model.named_parameters() if not p.requires_grad}
        self.module_buffers = {name: repeat(b, n) for name, b in model.named_buffers()}
        for name, parameter in trained.items():
            self.parameters[name].copy_(parameter.detach().expand_as(self.parameters[name]))

    def keep(self, rows: Sequence[int]) -> None:
        """Keep the given replicas and discard the others."""
        self.n = len(rows)
        self.buffers = [buffer[rows] for buffer in self.buffers]
        self.parameters = dict(zip(self.parameters, self.views(self.buffers), strict=True))
        self.module_buffers = self.module_buffers_of(torch.tensor(rows, device="cpu"))

    def allocate(self) -> list[Tensor]:
        """Return zero-filled buffers with the same layout as the parameter buffers."""
        pairs = zip(self.layout.kinds, self.layout.lengths, strict=True)
        return [torch.zeros(self.n, length, dtype=dtype, device=device) for (dtype, device), length in pairs]

    def views(self, buffers: Sequence[Tensor]) -> list[Tensor]:
        """Return one view of shape `[rows, *shape]` per parameter into the given buffers, which may omit rows."""
        return [stacked_view(slot, buffers) for slot in self.layout.slots]

    def pulled(self) -> Stack:
        """Return a stack that has a copy of the parameters and shares the module buffers with this stack."""
        stack = copy.copy(self)
        stack.buffers = [buffer.clone() for buffer in self.buffers]
        stack.parameters = dict(zip(self.parameters, self.views(stack.buffers), strict=True))
        return stack

    def module_buffers_of(self, rows: Rows | int) -> dict[str, Tensor]:
        """Return the module buffers of the given replicas, by name."""
        return {name: value[rows] for name, value in self.module_buffers.items()}

    def write_module_buffers(self, rows: Rows, state: Mapping[str, Tensor]) -> None:
        """Write back module buffers if `module_buffers_of` returned copies rather than views."""
        if isinstance(rows, Tensor):
            for name, value in state.items():
                self.module_buffers[name][rows] = value

    def call(self, parameters: Mapping[str, Tensor], state: Mapping[str, Tensor], *inputs: Any) -> Any:
        """Run the model's forward pass with the given tensors in place of its own, and return the output."""
        return functional_call(self.model, {**parameters, **state, **self.frozen}, inputs)

    @torch.no_grad()
    def outputs(self, rows: slice, inputs: Tensor) -> Tensor:
        """Run the given replicas on the same inputs, and return their outputs of shape `[rows, …]`."""
        if recurrent_module(self.model):
            return torch.stack(
                [self.call(self.point(i), self.module_buffers_of(i), inputs) for i in range(self.n)[rows]]
            )
        with self.batched_attention():
            return vmap(lambda p, s: self.call(p, s, inputs))(self.point(rows), self.module_buffers_of(rows))

    def batched_attention(self) -> AbstractContextManager[Any]:
        """Return a context that avoids fused CPU attention, for which vmap would warn and loop over the replicas."""
        return sdpa_kernel(SDPBackend.MATH) if self.buffers[0].is_cpu else nullcontext()

    def point(self, rows: Rows | int) -> dict[str, Tensor]:
        """Return the parameters of the given replicas, by name."""
        return {name: value[rows] for name, value in self.parameters.items()}

    def replica(self, index: int) -> nn.Module:
        """Return one replica as a standalone module."""
        return self._module({**self.point(index), **self.module_buffers_of(index)})

    def averaged(self) -> nn.Module:
        """Return the mean of all replicas as a module. Counters are taken from the first replica, as on rank 0."""
        return self._module(
            {name: mean(value) for name, value in (*self.parameters.items(), *self.module_buffers.items())}
        )

    @torch.no_grad()
    def _module(self, values: Mapping[str, Tensor]) -> nn.Module:
        module = copy.deepcopy(self.model)
        for name, tensor in (*module.named_parameters(), *module.named_buffers()):
            if name in values:
                tensor.copy_(values[name])
        return module

    def consensus_distance(self) -> float:
        r"""Return `sqrt((1/n) sum_i ||x_i - x_mean||^2)` over all parameters, summed in float64."""
        total = 0.0
        for buffer in self.buffers:
            dtype = torch.complex128 if buffer.is_complex() else torch.float64
            for piece in buffer.split(max(1, (1 << 20) // self.n), dim=1):
                value = piece.to(dtype)
                # Equal replicas are at distance 0, whatever their mean is rounded to.
                value = subtract(value, value[0])
                total += float((value - value.mean(dim=0)).abs().square().sum())
        return (total / self.n) ** 0.5

    def state_dict(self) -> dict[str, Any]:
        """Return parameters and module buffers of all replicas."""
        return {"parameters": self.buffers, "state": self.module_buffers}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore a state returned by `state_dict`.

        Raises:
            ValueError: the state was saved with a different model or number of replicas.
        """
        tensors = [*self.buffers, *self.module_buffers.values()]
        values = [*saved["parameters"], *saved["state"].values()]
        if [t.shape for t in tensors] != [v.shape for v in values] or list(self.module_buffers) != list(saved["state"]):
            raise ValueError("the state was saved for another model or another number of replicas.")
        for tensor, value in zip(tensors, values, strict=True):
            tensor.copy_(value)


def recurrent_module(model: nn.Module) -> str | None:
    """Return the name of a recurrent module, of which `torch.func.vmap` cannot compute replicas together, or None."""
    names = (name or type(m).__name__ for name, m in model.named_modules() if isinstance(m, nn.RNNBase))
    return next(names, None)


def stacked_view(slot: Slot, buffers: Sequence[Tensor]) -> Tensor:
    """Return the view `[rows, *shape]` of a slot in every row of its buffer."""
    buffer = buffers[slot.buffer]
    offset = buffer.storage_offset() + slot.offset
    return buffer.as_strided((len(buffer), *slot.shape), (buffer.stride(0), *slot.stride), offset)


def repeat(value: Tensor, n: int) -> Tensor:
    """Return n copies of a tensor, stacked."""
    return value.detach().expand(n, *value.shape).clone()


def mean(value: Tensor) -> Tensor:
    """Return the mean over replicas in float32 or better; of integers, the first replica's."""
    if not is_inexact(value):
        return value[0]
    return value.to(accumulation_dtype(value.dtype)).mean(dim=0).to(value.dtype)
