"""The user's model as one replica after another, with everything that its forward pass changes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property

import torch
from torch import Tensor, nn

from hvd_gossip.utils.model_state import Change, Snapshot, apply
from hvd_gossip.utils.torch_internals import own_buffers

__all__ = ["Template", "unfreezing_error"]


class Template:
    """Runs a model with the state of a replica. The model must not be changed between two uses.

    Parameters keep their identity and only point to other memory, so their hooks and all references to them work as
    they do on a rank.

    Args:
        model: the model that all replicas share.
        trained: its parameters of which each replica has its own values, by name.
    """

    def __init__(self, model: nn.Module, trained: Mapping[str, Tensor]) -> None:
        self._model = model
        self._trained = trained
        self._frozen = {id(p): name for name, p in model.named_parameters() if name not in trained}
        self._buffers = dict(model.named_buffers())
        names = {id(buffer): name for name, buffer in self._buffers.items()}
        holders = map(own_buffers, model.modules())
        self._places = [(held, key, names[id(b)]) for held in holders for key, b in held.items() if b is not None]
        self._owners = Counter(name for _, _, name in self._places)
        self._snapshot = Snapshot(model, [*trained.values(), *self._buffers.values()])

    @contextmanager
    def use(
        self, parameters: Mapping[str, Tensor], buffers: Mapping[str, Tensor], changes: list[Change]
    ) -> Iterator[nn.Module]:
        """Let the model be one replica inside. What happens to the model is written to the arguments.

        Args:
            parameters: the values of its trained parameters.
            buffers: the values of its buffers.
            changes: all other ways in which it differs from the model, such as attributes.

        Raises:
            ValueError: the model has started to train a frozen parameter.
        """
        originals = [(parameter, parameter.data, parameter.grad) for parameter in self._trained.values()]
        # The model may keep a buffer in an attribute when it assigns a new one, so it gets copies instead of views.
        copies = {name: value.clone() for name, value in buffers.items()}
        for name, parameter in self._trained.items():
            parameter.grad = None
            parameter.data = parameters[name]
        for held, key, name in self._places:
            if name in copies:
                held[key] = copies[name]
        apply(changes)
        # Autocast would reuse the 16-bit copy of another replica's weights.
        torch.clear_autocast_cache()
        try:
            yield self._model
        finally:
            self._write_back(parameters, buffers, copies)
            for parameter, data, gradient in originals:
                parameter.data = data
                parameter.grad = gradient
            changes[:] = self._snapshot.restore()
            torch.clear_autocast_cache()
        if thawed := next(filter(None, (self._frozen.get(id(c.target)) for c in changes if c.content is True)), None):
            raise unfreezing_error(thawed)

    @contextmanager
    def holding(self, parameters: Sequence[Tensor]) -> Iterator[None]:
        """Let the modules hold other objects in place of the trained parameters inside."""
        originals = list(self._trained.values())
        try:
            for module, key, index in self._holders:
                setattr(module, key, parameters[index])
            yield
        finally:
            for module, key, index in self._holders:
                setattr(module, key, originals[index])

    @cached_property
    def _holders(self) -> list[tuple[nn.Module, str, int]]:
        """Each module that holds a trained parameter, with the parameter's name there and its index."""
        indices = {id(parameter): index for index, parameter in enumerate(self._trained.values())}
        return [
            (module, key, indices[id(parameter)])
            for module in self._model.modules()
            for key, parameter in module.named_parameters(recurse=False, remove_duplicate=False)
            if id(parameter) in indices
        ]

    @torch.no_grad()
    def _write_back(
        self, parameters: Mapping[str, Tensor], buffers: Mapping[str, Tensor], copies: Mapping[str, Tensor]
    ) -> None:
        """Store the replica's tensors. A buffer that no longer fits its row is left to become a `Change`."""
        for name, parameter in self._trained.items():
            if parameter.data_ptr() != parameters[name].data_ptr():
                parameters[name].copy_(parameter)
        for held, key, name in self._places:
            value = held[key] if key in held else None
            row = buffers.get(name)
            if value is None or row is None or (value.shape, value.dtype) != (row.shape, row.dtype):
                continue
            if value is copies[name] or self._owners[name] == 1:
                row.copy_(value)
                held[key] = self._buffers[name]


def unfreezing_error(name: str) -> ValueError:
    """Return the error for a frozen parameter that now requires a gradient."""
    return ValueError(
        f"The model unfreezes {name!r} during training, but the simulator trains a fixed set of parameters. "
        "Train on ranks, or simulate each stage as a run of its own."
    )
