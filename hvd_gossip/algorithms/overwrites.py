"""Whether the step of an optimizer overwrites parameters with values that do not depend on them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.utils.torch_internals import TorchDispatchMode, tree_leaves

__all__ = ["Dependence", "tracing"]

COPIES = (torch.ops.aten.copy_.default, torch.ops.aten._foreach_copy_.default)


class Dependence(TorchDispatchMode):
    """Follows the values of parameters through PyTorch's operators, from storage to storage.

    Where in doubt, memory depends on the parameters: a kernel that PyTorch does not see overwrites nothing.

    Args:
        parameters: before the step.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        super().__init__()
        self._dependent = set(addresses(parameters))

    def overwrites(self, parameters: Sequence[Tensor]) -> bool:
        """Return whether any of these parameters has a value that no earlier value of a parameter has entered."""
        return not self._dependent.issuperset(addresses(parameters))

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        inputs = addresses(tree_leaves((args[1:] if function in COPIES else args, kwargs)))
        # Operators on lists of tensors write to their first argument and return nothing.
        written = args[:1] if result is None else result
        if not self._dependent.isdisjoint(inputs):
            self._dependent.update(addresses(tree_leaves(written)))
        else:
            # A copy into a part of a storage leaves the rest as it is.
            whole = [tensor for tensor in dense(tree_leaves(written)) if tensor.nbytes == len(tensor.untyped_storage())]
            self._dependent.difference_update(addresses(whole))
        return result


def dense(values: Iterable[Any]) -> list[Tensor]:
    """Return the tensors among some values that have a storage of their own."""
    tensors = (value for value in values if type(value) in (Tensor, torch.nn.Parameter))
    return [tensor for tensor in tensors if tensor.layout == torch.strided and tensor.numel()]


def addresses(values: Iterable[Any]) -> list[int]:
    """Return the addresses of the storages of the tensors among some values."""
    return [tensor.untyped_storage().data_ptr() for tensor in dense(values)]


@contextmanager
def tracing(parameters: Sequence[Tensor]) -> Iterator[Dependence]:
    """Follow the values of parameters inside; compiled functions run eagerly, so that their operators are seen."""
    with torch.compiler.set_stance("force_eager"), Dependence(parameters) as dependence:
        yield dependence
