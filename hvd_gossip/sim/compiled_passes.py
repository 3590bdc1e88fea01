"""The forward and backward pass of batched replicas as one compiled graph.

Dynamo cannot follow the rules and the checks that surround `vmap` here. So `make_fx` records the operators that they
lead to, and `torch.compile` gets those. The backward pass is recorded too, which keeps custom gradients.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any

import torch
from torch import nn

from hvd_gossip.utils.model_state import Snapshot
from hvd_gossip.utils.torch_internals import trace_operators, tree_flatten, tree_unflatten
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["CompiledPasses"]

MAX_GRAPHS = 8
"""A model whose attributes or shapes keep changing would spend all its time in the compiler."""


class CompiledPasses:
    """Compiles a pass once for each kind of arguments, and again if an attribute of the model has changed.

    Args:
        model: the model that the passes run.
        batch_size: only batches of this size are compiled. For the last one of an epoch, that would not pay off.
    """

    def __init__(self, model: nn.Module, batch_size: int) -> None:
        self.batch_size = batch_size
        self._model = model
        self._snapshot: Snapshot | None = None
        self._graphs: dict[Hashable, Callable[..., Any]] = {}
        self._count = 0

    def run(self, kind: Hashable, function: Callable[..., Any], *arguments: Any) -> Any:
        """Return `function(*arguments)`. All leaves of the arguments are tensors, and `kind` tells all else apart."""
        if self._snapshot is None or self._snapshot.changes():
            self._snapshot = Snapshot(self._model, [*self._model.parameters(), *self._model.buffers()])
            self._graphs = {}
        tensors, structure = tree_flatten(arguments)
        key = (kind, *((tensor.shape, tensor.stride()) for tensor in tensors))
        if key in self._graphs:
            return self._call(self._graphs[key], tensors)
        if self._count >= MAX_GRAPHS:
            return function(*arguments)
        self._count += 1
        try:
            graph = compile_function(lambda *leaves: function(*tree_unflatten(leaves, structure)), tensors)
            result = self._call(graph, tensors)
        except Exception as error:
            self._count = MAX_GRAPHS
            warn_user(f"The replicas run without torch.compile, which fails for them ({type(error).__name__}).")
            return function(*arguments)
        self._graphs[key] = graph
        return result

    @staticmethod
    def _call(graph: Callable[..., Any], tensors: list[torch.Tensor]) -> Any:
        # The graph holds its gradients and its casts as ordinary operators.
        with torch.no_grad():
            return graph(*tensors)


def compile_function(function: Callable[..., Any], tensors: list[torch.Tensor]) -> Callable[..., Any]:
    """Return the compiled operators that a function applies to tensors like these, without running them."""
    return torch.compile(trace_operators(function, tensors), dynamic=False, fullgraph=True)
