"""An optimizer with sharded parameters, seen as a plain optimizer of this rank's shards.

The runner, the feedback loop and the mixers work on this view, and so need to know nothing about `DTensor`. The update
itself is still that of the real optimizer, on the real parameters.
"""

from __future__ import annotations

import weakref
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from hvd_gossip.algorithms.feedback.trained import whole_of
from hvd_gossip.torch.sharded.mesh import is_sharded, local
from hvd_gossip.utils.torch_internals import local_tensor, local_tensors, make_subclass

__all__ = ["Shard", "local_view"]


class Shard(nn.Parameter):
    """A plain tensor in the memory of a sharded parameter, whose gradient and flags are those of that parameter.

    The memory remains FSDP's. Since it is shared, the flat buffers copy it for each step instead of moving it.

    Attributes:
        whole: the sharded parameter.
    """

    whole: Any

    def __new__(cls, whole: Tensor) -> Any:
        """Return the local shard of a parameter."""
        shard = make_subclass(cls, local(whole))
        shard.whole = whole
        return shard

    @property
    def requires_grad(self) -> bool:
        """Whether the parameter is trained."""
        return self.whole.requires_grad

    @requires_grad.setter
    def requires_grad(self, value: bool) -> None:
        self.whole.requires_grad = value

    @property
    def grad(self) -> Tensor | None:
        """The local shard of the parameter's gradient."""
        gradient = self.whole.grad
        return None if gradient is None else local_tensor(gradient)

    @grad.setter
    def grad(self, value: Tensor | None) -> None:
        whole = self.whole
        if value is None:
            whole.grad = None
            return
        whole.grad = type(whole).from_local(
            value, whole.device_mesh, whole.placements, shape=whole.shape, stride=whole.stride()
        )

    def register_post_accumulate_grad_hook(self, hook: Callable[[Tensor], None]) -> Any:
        """Register a hook with the parameter; FSDP calls it after it has reduced the gradient."""
        reference = weakref.ref(self)

        def call(_: Tensor) -> None:
            if (shard := reference()) is not None:
                hook(shard)

        return self.whole.register_post_accumulate_grad_hook(call)

    def follow_memory(self) -> None:
        """Point to the parameter's memory again; FSDP replaces it when a model is moved, converted or loaded."""
        if self.data_ptr() != local_tensor(self.whole).data_ptr():
            self.data = local(self.whole)


class LocalState(Mapping[Tensor, dict[str, Any]]):
    """The state of an optimizer by shard, with the local part of each tensor."""

    def __init__(self, view: LocalView) -> None:
        self._view = view

    def __getitem__(self, parameter: Tensor) -> dict[str, Any]:
        state = self._view.optimizer.state.get(whole_of(parameter))
        if state is None:
            raise KeyError(parameter)
        return dict(zip(state, local_tensors(state.values()), strict=True))

    def __iter__(self) -> Iterator[Tensor]:
        return map(self._view.shard_of, self._view.optimizer.state)

    def __len__(self) -> int:
        return len(self._view.optimizer.state)


class LocalView:
    """Has the parameter groups and the state of an optimizer's shards. All other attributes are the optimizer's own.

    Args:
        optimizer: is not kept alive.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._reference = weakref.ref(optimizer)
        self._shards: dict[int, Shard] = {}
        self._groups: list[ChainMap[str, Any]] = []
        self._layout: list[tuple[int, int]] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reference(), name)

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The real optimizer."""
        optimizer = self._reference()
        assert optimizer is not None
        return optimizer

    @property
    def param_groups(self) -> list[ChainMap[str, Any]]:
        """The optimizer's groups, with shards in place of sharded parameters."""
        groups = self.optimizer.param_groups
        layout = [(id(group), len(group["params"])) for group in groups]
        if layout != self._layout:
            self._groups = [ChainMap({"params": list(map(self.shard_of, g["params"]))}, g) for g in groups]
            self._layout = layout
        return self._groups

    @property
    def state(self) -> LocalState:
        """The optimizer's state."""
        return LocalState(self)

    def shard_of(self, parameter: Tensor) -> Tensor:
        """Return the shard of a parameter, always the same object; a plain parameter stands for itself."""
        if not is_sharded(parameter):
            return parameter
        if id(parameter) not in self._shards:
            self._shards[id(parameter)] = Shard(parameter)
        return self._shards[id(parameter)]

    def follow_memory(self) -> None:
        """Let all shards point to the current memory of their parameters."""
        for shard in self._shards.values():
            shard.follow_memory()


def local_view(optimizer: torch.optim.Optimizer) -> Any:
    """Return a `LocalView` that is also an instance of the optimizer's class, by which its update is recognized."""
    kind = type(optimizer)
    return type(kind.__name__, (LocalView, kind), {"__module__": kind.__module__})(optimizer)
