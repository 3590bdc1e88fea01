"""Optimizers that keep weights of their own, from which each step computes the parameters anew.

Examples are float32 master weights, schedule-free optimizers and MADGRAD. Their next step would undo an average, so
whatever an average adds to a parameter is added to these weights too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms.overwrites import tracing
from hvd_gossip.mixing.kernels.updates import subtract
from hvd_gossip.mixing.layout import memory_like
from hvd_gossip.utils.tensors import norms

__all__ = ["OWN_ATTRIBUTES", "STARTING_POINT", "KeptWeights", "has_custom_step", "tensors_in"]

EXAMINED_STEPS = 20
"""Weights are looked for in so many steps; some optimizers, such as Lookahead, first move them after several."""
TRACED_STEP = 3
"""If no weights have been found in so many steps, the next one is traced to see whether it needs any."""
MAX_DISTANCE = 0.25
"""Weights are at most this part of the norm of the parameters away from them."""
STARTING_POINT = "x0"
"""Dual averaging, as in MADGRAD, computes the parameters from this entry of its state, which never moves."""
OWN_ATTRIBUTES = ("defaults", "gossip", "param_groups", "state")

Pairs = list[tuple[Tensor, Tensor]]
"""Parameters, each with a tensor of its shape that an optimizer keeps for it."""


def has_custom_step(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer's update is neither PyTorch's nor this package's, which keep no weights."""
    steps = [vars(kind)["step"] for kind in type(optimizer).__mro__ if "step" in vars(kind)]
    modules = [getattr(step, "__module__", None) or "" for step in steps]
    return not all(module.startswith(("torch.optim.", "hvd_gossip.")) for module in modules)


class KeptWeights:
    """Finds the weights that an optimizer keeps by their values, and moves them along with the averages.

    A tensor counts as weights if it is close to its parameter and the updates move it. One that stays where training
    began, such as the anchor of a regularizer, is left alone.

    Args:
        optimizer: is not kept alive; None where no average changes its parameters.

    Attributes:
        is_custom: whether the optimizer may keep weights.
        names: of the entries and attributes of the optimizer that hold weights.
    """

    def __init__(self, optimizer: torch.optim.Optimizer | None) -> None:
        self.is_custom = optimizer is not None and has_custom_step(optimizer)
        self.names: set[str] = set()
        self._steps_left = EXAMINED_STEPS if self.is_custom else 0
        self._overwrites = False
        self._rejected: set[str] = set()
        self._resting_norms: dict[str, float] = {}
        self._before: dict[int, Tensor] = {}
        self._pairs: Pairs = []

    @property
    def is_needed(self) -> bool:
        """Whether the optimizer keeps weights, or may still turn out to."""
        return bool(self.names or self._steps_left)

    def find(self, optimizer: torch.optim.Optimizer) -> dict[str, Pairs]:
        """Return the weights by name."""
        found = find_tensors(optimizer) if self.names else {}
        return {name: pairs for name, pairs in found.items() if name in self.names}

    @torch.no_grad()
    def begin(self, optimizer: torch.optim.Optimizer) -> None:
        """Remember the parameters before an average changes them."""
        if not self.names:
            return
        self._pairs = [pair for pairs in self.find(optimizer).values() for pair in pairs]
        self._remember(parameter for parameter, _ in self._pairs)

    def _remember(self, parameters: Iterable[Tensor]) -> None:
        for parameter in parameters:
            key = id(parameter)
            self._before[key] = memory_like(parameter, self._before.get(key)).copy_(parameter)

    @torch.no_grad()
    def follow(self, arrived: Collection[int] | None = None) -> None:
        """Move the weights as far as the parameters have moved since `begin`: those with these ids, or all."""
        due = [pair for pair in self._pairs if arrived is None or id(pair[0]) in arrived]
        self._pairs = [pair for pair in self._pairs if arrived is not None and id(pair[0]) not in arrived]
        for parameter, weights in due:
            weights.add_(subtract(parameter.to(weights), self._before[id(parameter)].to(weights)))

    @contextmanager
    def following(self, optimizer: torch.optim.Optimizer | None) -> Iterator[None]:
        """Let the weights follow an average that takes place inside; an optimizer that is gone has none."""
        if optimizer is None or not self.names:
            yield
            return
        self.begin(optimizer)
        yield
        self.follow()

    def update(self, optimizer: torch.optim.Optimizer, step: Callable[..., Any], *arguments: Any) -> Any:
        """Return the result of the optimizer's own step, which may lie between two averages.

        Raises:
            ValueError: the step overwrites the parameters from weights that cannot be found.
        """
        self.follow()
        if self._steps_left:
            with torch.no_grad():
                self._remember(trainable(optimizer))
        if self._steps_left == EXAMINED_STEPS - TRACED_STEP and not self.names:
            result = self._trace(optimizer, step, arguments)
        else:
            result = step(*arguments)
        if self._steps_left:
            self._examine(optimizer)
        # Weights that have not moved yet, as in a warmup, can be found until the last examined step.
        if self._overwrites and not self.is_needed:
            raise ValueError(
                f"The step of {type(optimizer).__name__} overwrites the parameters with weights of its own, which "
                "undoes every average, so each rank would train alone. Use algorithm='allreduce', or keep these "
                "weights as tensors in optimizer.state."
            )
        self.begin(optimizer)
        return result

    def _trace(self, optimizer: torch.optim.Optimizer, step: Callable[..., Any], arguments: Sequence[Any]) -> Any:
        """Take a step, and note whether it overwrites the parameters from weights that have not been found."""
        with tracing(trainable(optimizer)) as dependence:
            result = step(*arguments)
        self._overwrites = dependence.overwrites(trainable(optimizer))
        return result

    @torch.no_grad()
    def _examine(self, optimizer: torch.optim.Optimizer) -> None:
        if all(parameter.grad is None for parameter in trainable(optimizer)):
            return
        for name, pairs in find_tensors(optimizer).items():
            known = [pair for pair in pairs if id(pair[0]) in self._before and pair[0].grad is not None]
            if known and name not in self.names and name not in self._rejected:
                self._judge(name, known)
        self._steps_left -= 1
        if not self.is_needed:
            self._before = {}

    def _judge(self, name: str, pairs: Pairs) -> None:
        """Accept or reject the tensors of a name, unless they have not moved yet."""
        parameters, tensors = zip(*pairs, strict=True)
        if name == STARTING_POINT:
            self.names.add(name)
            return
        # While Lookahead's slow weights rest, the parameters leave them behind, further on some ranks than on others.
        if not self._has_moved(name, tensors, [self._before[id(parameter)] for parameter in parameters]):
            return
        gradients: list[Any] = [parameter.grad for parameter in parameters]
        away = distance(tensors, parameters)
        if away <= MAX_DISTANCE * math.hypot(*norms(parameters)) and away < distance(tensors, gradients):
            self.names.add(name)
        else:
            self._rejected.add(name)

    def _has_moved(self, name: str, tensors: Sequence[Tensor], before: Sequence[Tensor]) -> bool:
        norm = math.hypot(*norms(tensors))
        if name in self._resting_norms:
            return norm != self._resting_norms[name]
        self._resting_norms[name] = norm
        return distance(tensors, before) > 0

    def state_dict(self) -> dict[str, Any]:
        """Return what has been found; later in training, values no longer tell weights from other tensors."""
        return {"names": sorted(self.names), "steps_left": self._steps_left, "resting_norms": dict(self._resting_norms)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken."""
        self.names = set(state["names"])
        self._pairs = []
        self._steps_left = state["steps_left"]
        self._resting_norms = dict(state["resting_norms"])


def distance(tensors: Sequence[Tensor], others: Sequence[Tensor]) -> float:
    """Return the Euclidean distance between two lists of tensors."""
    differences = (tensor - other.to_dense().to(tensor.device) for tensor, other in zip(tensors, others, strict=True))
    return math.hypot(*(norms([difference])[0] for difference in differences))


def trainable(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """Return the parameters that an optimizer may update."""
    return [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad or p.grad is not None]


def find_tensors(optimizer: torch.optim.Optimizer) -> dict[str, Pairs]:
    """Return the tensors that an optimizer keeps for its parameters: in its state, its groups or its attributes."""
    found: dict[str, Pairs] = {}
    for parameter, entries in getattr(optimizer, "state", {}).items():
        if isinstance(parameter, Tensor) and isinstance(entries, Mapping):
            for name, value in entries.items():
                if name != "step":
                    found.setdefault(str(name), []).extend(pair_up([parameter], [value]))
    parameters = []
    for group in optimizer.param_groups:
        parameters += group["params"]
        for name, value in group.items():
            if name != "params" and isinstance(value, list):
                found.setdefault(f"param_groups.{name}", []).extend(pair_up(group["params"], tensors_in(value)))
    for name, value in vars(optimizer).items():
        if name not in OWN_ATTRIBUTES:
            found[f"self.{name}"] = pair_up(parameters, tensors_in(value))
    return without_repeats(found)


def without_repeats(found: Mapping[str, Pairs]) -> dict[str, Pairs]:
    """Leave out the parameters themselves, and tensors that the optimizer reaches by a second name."""
    seen = {parameter.data_ptr() for pairs in found.values() for parameter, _ in pairs}
    unique: dict[str, Pairs] = {}
    for name, pairs in found.items():
        unique[name] = [pair for pair in pairs if pair[1].data_ptr() not in seen]
        seen.update(tensor.data_ptr() for _, tensor in pairs)
    return unique


def tensors_in(value: Any, depth: int = 3) -> list[Tensor]:
    """Return the tensors in nested lists and dictionaries, or the parameters of an inner optimizer."""
    if isinstance(value, Tensor):
        return [value]
    if isinstance(value, torch.optim.Optimizer):
        value = [group["params"] for group in value.param_groups]
    if isinstance(value, Mapping):
        value = list(value.values())
    if not depth or not isinstance(value, list | tuple):
        return []
    return [tensor for item in value for tensor in tensors_in(item, depth - 1)]


def pair_up(parameters: Sequence[Tensor], tensors: Sequence[Any]) -> Pairs:
    """Match tensors with all parameters or with the trainable ones, one by one or as the parts of a single vector."""
    if not tensors or not all(map(is_plain_float, tensors)):
        return []
    for members in (parameters, [p for p in parameters if p.requires_grad or p.grad is not None]):
        lengths = [parameter.numel() for parameter in members]
        parts = [tensor.detach() for tensor in tensors]
        if len(parts) == 1 and parts[0].shape == (sum(lengths),):
            parts = list(parts[0].split(lengths))
        if len(parts) == len(members) and all(map(fits, parts, members)):
            return [(parameter, part.view(parameter.shape)) for parameter, part in zip(members, parts, strict=True)]
    return []


def is_plain_float(value: Any) -> bool:
    """Return whether a value is a dense floating-point tensor; subclasses hold quantized or sharded values."""
    return type(value) in (Tensor, torch.nn.Parameter) and value.is_floating_point() and value.layout == torch.strided


def fits(tensor: Tensor, parameter: Tensor) -> bool:
    """Return whether a tensor has the shape of a real parameter, or is a vector of as many values."""
    return not parameter.is_complex() and tensor.shape in (parameter.shape, (parameter.numel(),))
