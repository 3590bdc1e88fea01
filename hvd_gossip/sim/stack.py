"""n replicas of a model as stacked tensors: parameters in `[n, d]` buffers, module buffers as `[n, …]`."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import chain
from operator import is_not
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel

from hvd_gossip.mixing.dtypes import accumulation_dtype, is_inexact
from hvd_gossip.mixing.kernels.updates import subtract
from hvd_gossip.mixing.layout import Layout
from hvd_gossip.sim.saved_replicas import saved_replicas, stacked_view
from hvd_gossip.sim.template import Template
from hvd_gossip.sim.vmap_rules import VmapRules, has_channels_last
from hvd_gossip.utils.batches import call_model, copy_batch
from hvd_gossip.utils.model_state import Change, Snapshot
from hvd_gossip.utils.saved_state import check_same_tensors, decode_changes, encode_changes

__all__ = ["Rows", "Stack", "recurrent_module"]

type Rows = slice | Tensor
"""Some of the replicas: a slice, whose tensors are views, or their indices."""


class Stack:
    """The stacked parameters and buffers of n replicas, which start as copies of one model.

    Each row of a buffer has the same layout as a rank's flat buffer, so compressors see the same vector. Each replica
    has its own trainable parameters and module buffers, such as BatchNorm statistics. Frozen parameters and Python
    attributes are shared until a replica changes them.

    Args:
        model: the initial model of every replica. It is kept as a template and is not modified.
        n: the number of replicas.

    Attributes:
        buffers: the parameters, as one `[n, d]` tensor per dtype and device. Gaps between parameters are zero.
        parameters: views into `buffers` of shape `[n, *shape]`, by name.
        module_buffers: the module buffers of shape `[n, *shape]`, by name.
        changes: what else each replica has changed in the model.
        has_lost_assignment: whether the model has assigned or resized a tensor in `call_with`, which loses that.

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
        self.trained = trained
        self.changes: list[list[Change]] = [[] for _ in range(n)]
        self.has_lost_assignment = False
        self.find_common: Callable[[], Sequence[Tensor]] = tuple
        self._has_channels_last = has_channels_last(model.parameters())
        self.layout = Layout(list(trained.values()))
        self.buffers = self.allocate()
        self.parameters = dict(zip(trained, self.views(self.buffers), strict=True))
        self.module_buffers = {name: repeat(b, n) for name, b in model.named_buffers()}
        for name, parameter in trained.items():
            self.parameters[name].copy_(parameter.detach().expand_as(self.parameters[name]))

    def keep(self, rows: Sequence[int]) -> None:
        """Keep the given replicas and discard the others."""
        self.n = len(rows)
        self.buffers = [buffer[rows] for buffer in self.buffers]
        self.parameters = dict(zip(self.parameters, self.views(self.buffers), strict=True))
        self.module_buffers = self.module_buffers_of(torch.tensor(rows, device="cpu"))
        self.changes = [self.changes[row] for row in rows]

    def allocate(self) -> list[Tensor]:
        """Return zero-filled buffers with the same layout as the parameter buffers."""
        pairs = zip(self.layout.kinds, self.layout.lengths, strict=True)
        return [torch.zeros(self.n, length, dtype=dtype, device=device) for (dtype, device), length in pairs]

    def views(self, buffers: Sequence[Tensor]) -> list[Tensor]:
        """Return one view of shape `[rows, *shape]` per parameter into the given buffers, which may omit rows."""
        return [stacked_view(slot, buffers) for slot in self.layout.slots]

    def pulled(self) -> Stack:
        """Return a stack that has a copy of the parameters and shares all other state with this stack."""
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

    def call_with(self, given_tensors: Mapping[str, Tensor], /, *inputs: Any, **named: Any) -> Any:
        """Run the model's forward pass with the given tensors in place of its own, and return the output."""
        tensors = dict(given_tensors)
        shapes = [tensor.shape for tensor in tensors.values()]
        outputs = functional_call(self.model, tensors, inputs, named)
        self.has_lost_assignment |= shapes != [getattr(tensor, "shape", None) for tensor in tensors.values()]
        self.has_lost_assignment |= any(map(is_not, tensors.values(), given_tensors.values()))
        return outputs

    def template(self) -> Template:
        """Return the argument of `use`. It is valid until the model is changed from outside."""
        return Template(self.model, self.trained)

    def use(self, index: int, template: Template | None = None) -> AbstractContextManager[nn.Module]:
        """Return a context in which the model is one replica, which keeps whatever happens to it."""
        return (template or self.template()).use(self.point(index), self.module_buffers_of(index), self.changes[index])

    @contextmanager
    def use_mean(self) -> Iterator[nn.Module]:
        """Let the model be the mean of all replicas inside. Counters and attributes are those of the first replica."""
        # Replicas that look ahead have a common model, which stands for their mean.
        rows = self.views(self.find_common() or self.buffers)
        parameters = dict(zip(self.parameters, map(mean, rows), strict=True))
        buffers = {name: mean_of_buffer(value) for name, value in self.module_buffers.items()}
        others = self._mean_of_changed()
        with self.preserved(), self.template().use(parameters, buffers, self.changes[0]) as model:
            state = model.state_dict() if others else {}
            for key, value in others.items():
                state[key].copy_(value)
            yield model

    def _mean_of_changed(self) -> dict[str, Tensor]:
        """Return the means of the entries of the model's `state_dict` that replicas keep among their `changes`."""
        if not any(self.changes):
            return {}
        saved = self._tensors()
        replicas = list(saved_replicas(saved))
        means = {}
        for key in {key for own in saved["own"] for key, value in own.items() if isinstance(value, Tensor)}:
            values = [replica.get(key) for replica in replicas]
            if len({getattr(value, "shape", None) for value in values}) > 1:
                raise ValueError(
                    f"The buffer {key!r} cannot be averaged, because its shape differs between replicas. If it is a "
                    "cache, register it with persistent=False."
                )
            means[key] = mean_of_buffer(torch.stack([replica[key] for replica in replicas]))
        return means

    @contextmanager
    def preserved(self) -> Iterator[None]:
        """Undo what happens inside to the replicas, except to their trained parameters."""
        copies = [change.content for own in self.changes for change in own if isinstance(change.content, Tensor)]
        ignored = [*self.model.parameters(), *copies]
        snapshot = Snapshot([self.model, self.changes, self.module_buffers], ignored)
        try:
            yield
        finally:
            snapshot.restore()

    def train(self, mode: bool = True) -> None:
        """Set the mode of all replicas, as `torch.nn.Module.train` does."""
        self.model.train(mode)
        for own in self.changes:
            for change in own:
                if change.path.endswith("."):
                    change.content.pop("training", None)

    @torch.no_grad()
    def outputs(self, rows: slice, inputs: Any) -> Tensor:
        """Run the given replicas on the same inputs, and return their outputs of shape `[rows, …]`."""
        if recurrent_module(self.model) or any(self.changes):
            template = self.template()
            outputs = []
            for index in range(self.n)[rows]:
                with self.use(index, template) as model:
                    outputs.append(call_model(model, model, copy_batch(inputs)))
            return torch.stack(outputs)

        def run(parameters: Mapping[str, Tensor], state: Mapping[str, Tensor]) -> Any:
            return call_model(partial(self.call_with, {**parameters, **state}), self.model, inputs)

        with self.batching():
            return vmap(run)(self.point(rows), self.module_buffers_of(rows))

    def batching(self) -> AbstractContextManager[Any]:
        """Return the context in which `vmap` runs the model."""
        if self.buffers[0].is_cpu:
            # With fused attention, vmap would warn and loop over the replicas.
            return sdpa_kernel(SDPBackend.MATH)
        return VmapRules(self._has_channels_last)

    def point(self, rows: Rows | int) -> dict[str, Tensor]:
        """Return the parameters of the given replicas, by name."""
        return {name: value[rows] for name, value in self.parameters.items()}

    def replica(self, index: int) -> nn.Module:
        """Return one replica as a standalone module."""
        with self.use(index) as model:
            return copy_of(model)

    def averaged(self) -> nn.Module:
        """Return the mean of all replicas as a module. Counters are taken from the first replica, as on rank 0."""
        with self.use_mean() as model:
            return copy_of(model)

    def consensus_distance(self) -> float:
        r"""Return `sqrt((1/n) sum_i ||x_i - x_mean||^2)` over all parameters, summed in float64."""
        total = 0.0
        for buffer in (*self.buffers, *self._changed_frozen()):
            dtype = torch.complex128 if buffer.is_complex() else torch.float64
            # A CPU needs pieces that fit its cache, and a GPU few waits.
            count = 1 << 20 if buffer.is_cpu else 1 << 25
            for piece in buffer.split(max(1, count // self.n), dim=1):
                value = piece.to(dtype)
                # Equal replicas are at distance 0, whatever their mean is rounded to.
                value = subtract(value, value[0])
                total += float((value - value.mean(dim=0)).abs().square().sum())
        return (total / self.n) ** 0.5

    def _changed_frozen(self) -> Iterator[Tensor]:
        """Yield each frozen parameter that some replica has changed, as `[n, values]`."""
        values = [{c.target: c.content for c in own if isinstance(c.target, nn.Parameter)} for own in self.changes]
        for parameter in dict.fromkeys(chain(*values)):
            rows = (own.get(parameter) for own in values)
            yield torch.stack([(row if isinstance(row, Tensor) else parameter).detach().flatten() for row in rows])

    def state_dict(self) -> dict[str, Any]:
        """Return the parameters, module buffers and changed attributes of all replicas, with their names."""
        snapshot = self._paths()
        return {**self._tensors(), "changes": [encode_changes(own, snapshot) for own in self.changes]}

    def _paths(self) -> Snapshot:
        return Snapshot(self.model, [*self.model.parameters(), *self.model.buffers()])

    def _tensors(self) -> dict[str, Any]:
        """Return what `saved_replicas` reads."""
        names = {id(tensor): name for name, tensor in (*self.trained.items(), *self.model.named_buffers())}
        entries = self.model.state_dict(keep_vars=True)
        keys = {key: names.get(id(value)) for key, value in entries.items()}
        template = self.template() if any(self.changes) else None
        return {
            "parameters": self.buffers,
            "state": self.module_buffers,
            "layout": self._saved_layout(),
            "keys": keys,
            "shared": {key: detached(value) for key, value in entries.items() if keys[key] is None},
            "own": [self._own_entries(index, template) if self.changes[index] else {} for index in range(self.n)],
        }

    def _saved_layout(self) -> dict[str, tuple[Any, ...]]:
        slots = zip(self.trained, self.layout.slots, strict=True)
        return {name: (slot.buffer, slot.offset, tuple(slot.shape), slot.stride) for name, slot in slots}

    def _own_entries(self, index: int, template: Template | None) -> dict[str, Any]:
        """Return the entries of a replica's `state_dict` without the parameters that are stored elsewhere."""
        changed = {id(change.target) for change in self.changes[index]}
        elsewhere = {id(parameter) for parameter in self.model.parameters()} - changed
        with self.use(index, template) as model:
            entries = model.state_dict(keep_vars=True).items()
            return {key: copy.deepcopy(detached(value)) for key, value in entries if id(value) not in elsewhere}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore a state returned by `state_dict`. Frozen parameters are loaded into the model itself.

        Raises:
            ValueError: the state was saved with a different model or number of replicas.
        """
        try:
            self.check_model(saved)
            if (count := len(saved["parameters"][0])) != self.n:
                raise ValueError(f"it has {count} replicas instead of {self.n}")
            self.load_changes(saved.get("changes") or [{}] * self.n)
        except ValueError as error:
            raise ValueError(f"the state was saved for another model or another number of replicas: {error}.") from None
        for buffer, value in zip(self.buffers, saved["parameters"], strict=True):
            buffer.copy_(value)
        for name, value in saved["state"].items():
            self.module_buffers[name].copy_(value)
        entries = self.model.state_dict()
        for key, value in saved.get("shared", {}).items():
            if isinstance(value, Tensor):
                entries[key].copy_(value)

    def load_changes(self, saved: Sequence[Mapping[str, Any]]) -> None:
        """Give each replica the changes that `encode_changes` has saved."""
        snapshot = self._paths()
        self.changes[:] = [decode_changes(own, snapshot, self.buffers[0].device) for own in saved]

    def check_model(self, saved: Mapping[str, Any]) -> None:
        """Raise a ValueError that names a difference between the model and that of a saved state, if there is one."""
        # A state without a layout has neither names nor frozen parameters.
        if "layout" in saved:
            own = self._tensors()
            check_same_tensors(shapes_of(saved), shapes_of(own))
            if frozen := sorted(saved["layout"].keys() ^ own["layout"].keys()):
                raise ValueError(f"{frozen[0]!r} is frozen in only one of the model and the saved state")
            if list(saved["layout"].items()) != list(own["layout"].items()):
                raise ValueError("the parameters have another dtype or memory format")
            for changes in saved["changes"][:1]:
                decode_changes(changes, self._paths(), torch.device("cpu"))
        if [buffer.shape[1] for buffer in saved["parameters"]] != self.layout.lengths:
            raise ValueError("the number of parameters differs")
        states = (saved["state"], self.module_buffers)
        check_same_tensors(*({name: rows.shape[1:] for name, rows in state.items()} for state in states))


def shapes_of(saved: Mapping[str, Any]) -> dict[str, torch.Size]:
    """Return the shapes in the `state_dict` of a saved stack's model, before replicas have changed any."""
    first = next(saved_replicas({**saved, "own": [{}]}))
    return {key: value.shape for key, value in first.items() if isinstance(value, Tensor)}


def detached(value: Any) -> Any:
    """Return a tensor without its history, and any other value as it is."""
    return value.detach() if isinstance(value, Tensor) else value


def copy_of(model: nn.Module) -> nn.Module:
    """Return a deep copy of a model, including results of a forward pass in its attributes, which PyTorch refuses."""
    found = Snapshot(model, [*model.parameters(), *model.buffers()]).objects.values()
    results = (value for value in found if isinstance(value, Tensor) and not value.is_leaf)
    return copy.deepcopy(model, {id(result): result.detach().clone() for result in results})


def recurrent_module(model: nn.Module) -> str | None:
    """Return the name of a recurrent module, of which `torch.func.vmap` cannot compute replicas together, or None."""
    names = (name or type(m).__name__ for name, m in model.named_modules() if isinstance(m, nn.RNNBase))
    return next(names, None)


def repeat(value: Tensor, n: int) -> Tensor:
    """Return n copies of a tensor, stacked."""
    return value.detach().expand(n, *value.shape).clone()


def mean(value: Tensor) -> Tensor:
    """Return the mean over replicas in float32 or better; of integers, the first replica's."""
    if not is_inexact(value):
        return value[0]
    return value.to(accumulation_dtype(value.dtype)).mean(dim=0).to(value.dtype)


def mean_of_buffer(value: Tensor) -> Tensor:
    """Return the `mean` as a new tensor. A constant keeps its values, which a sum could round or overflow."""
    is_constant = value.layout == torch.strided and torch.equal(value, value[:1].expand_as(value))
    return (value[0] if is_constant else mean(value)).clone()
