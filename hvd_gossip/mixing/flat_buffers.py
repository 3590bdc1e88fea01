"""Parameters and gradients in flat buffers, one buffer for each dtype and device: averaging packs nothing."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from hvd_gossip.mixing.layout import Layout, Slot, alias
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.tensors import is_packed
from hvd_gossip.utils.torch_internals import count_tensors

__all__ = ["Claim", "FlatGradients", "FlatParameters", "write_gradients"]


_owners: weakref.WeakValueDictionary[int, Claim] = weakref.WeakValueDictionary()
"""Of several optimizers that train a parameter, only the last one may have it in its buffers.

The keys are ids: `torch.utils.swap_tensors` refuses a tensor to which there is a weak reference."""


def unaliased(parameters: Sequence[Tensor]) -> list[bool]:
    """Return for each parameter whether it can move: neither another tensor than these nor a process has its memory."""
    storages = [parameter.untyped_storage() for parameter in parameters]
    users = Counter(map(id, storages))
    return [count_tensors(s) <= users[id(s)] and not (s.device.type == "cpu" and s.is_shared()) for s in storages]


def is_in_larger_storage(parameter: Tensor) -> bool:
    """Return whether a parameter is a part of a larger storage on a GPU.

    cuDNN packs the weights of a recurrent layer in this way. If they moved, it would warn and pack them in every pass.
    """
    return accelerator.has_streams(parameter) and parameter.nbytes < parameter.untyped_storage().nbytes()


class Claim:
    """Takes parameters from the optimizers that have had them so far, for as long as this object lives.

    Attributes:
        is_superseded: whether a later optimizer has any of the parameters.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.is_superseded = False
        for key in map(id, parameters):
            if (owner := _owners.get(key, self)) is not self:
                owner.is_superseded = True
            _owners[key] = self


class FlatParameters(Claim):
    """Parameters in flat buffers, each with a storage of its own there; values, shapes and strides stay.

    A parameter can also be *outside*: a script has replaced its `.data`, or has kept a tensor over its memory, which
    would not follow it, or cuDNN has packed it. Between `gather` and `scatter` the buffers hold those too.

    The storage of a parameter in a buffer cannot be resized: PyTorch resizes only storages that own their memory.

    Args:
        parameters: what the optimizer updates; tied ones once or several times.
        keeps_aliases: whether parameters stay outside as long as other tensors have their memory.

    Attributes:
        buffers: one contiguous vector for each dtype and device; gaps between parameters start as zeros.
        layout: where each parameter lies in them.
    """

    def __init__(self, parameters: Sequence[Tensor], keeps_aliases: bool = False) -> None:
        super().__init__(parameters)
        self.parameters = list(parameters)
        self.layout = Layout(self.parameters)
        self._keeps_aliases = keeps_aliases
        self._ids = list(map(id, self.parameters))
        self._users = Counter(self.layout.slots)
        self._outside: list[int] = []
        self._borrowed: list[tuple[Tensor, Tensor]] = []
        self.buffers = self.layout.allocate()
        self.move_to(self.buffers)

    @property
    def kinds(self) -> list[tuple[torch.dtype, int]]:
        """Dtype and length of each buffer."""
        return [(buffer.dtype, buffer.numel()) for buffer in self.buffers]

    def move_to(self, vectors: Sequence[Tensor]) -> None:
        """Let the buffers, which stay the same objects, and the parameters lie in these vectors of zeros."""
        for buffer, vector in zip(self.buffers, vectors, strict=True):
            buffer.data = vector
        self._views = [slot.view(self.buffers) for slot in self.layout.slots]
        self._addresses = list(map(Tensor.data_ptr, self._views))
        self._storages: dict[Slot, torch.UntypedStorage] = {}
        self._move_in(self._find_outside())

    def _find_outside(self) -> list[int]:
        addresses = list(map(Tensor.data_ptr, self.parameters))
        if addresses == self._addresses:
            return []
        return [index for index, address in enumerate(addresses) if address != self._addresses[index]]

    def _find_fitting(self, indices: list[int]) -> list[int]:
        """Return those of some parameters that still have the shape, the dtype and the device of their slots."""
        return [index for index in indices if self.layout.fits(index, self.parameters[index])]

    def _is_taken(self, index: int) -> bool:
        """Return whether a script still has the slot of a parameter that is outside, as after `old = p.data`."""
        storage = self._storages.get(self.layout.slots[index])
        return storage is not None and count_tensors(storage) > 0

    @torch.inference_mode(False)
    def _move_in(self, indices: list[int]) -> list[int]:
        """Move parameters into their slots where nobody can notice that; return the others."""
        moving = indices
        if self._keeps_aliases:
            free = zip(indices, unaliased([self.parameters[index] for index in indices]), strict=True)
            moving = [index for index, is_free in free if is_free and self._may_move(index)]
        made: dict[Slot, Tensor] = {}
        for index in moving:
            if (slot := self.layout.slots[index]) not in made:
                # A view would have the storage of the whole buffer, and savers take such tensors for tied ones.
                buffer = self.buffers[slot.buffer]
                first = int(buffer.storage_offset())
                values = alias(buffer, first + slot.offset, first + slot.end)
                made[slot] = values.as_strided(slot.shape, slot.stride)
                self._storages[slot] = made[slot].copy_(self.parameters[index].detach()).untyped_storage()
            self.parameters[index].data = made[slot]
        return sorted(set(indices) - set(moving))

    def _may_move(self, index: int) -> bool:
        parameter = self.parameters[index]
        if _owners.get(id(parameter), self) is not self or self._is_taken(index) or is_in_larger_storage(parameter):
            return False
        return torch.empty_like(parameter, device="meta").stride() == self._views[index].stride()

    def gather(self) -> None:
        """Let the buffers hold all parameters, until `scatter`."""
        if outside := self._find_outside():
            outside = self._move_in(self._find_fitting(outside))
            taken = filter(self._is_taken, outside) if self._storages else ()
            self._borrowed = [(self._views[i], self._views[i].clone()) for i in taken]
            self._copy([self._views[i] for i in outside], [self.parameters[i].data for i in outside])
        self._outside = outside

    def scatter(self) -> None:
        """Write the buffers' values into the parameters that are outside."""
        if outside := self._outside:
            pairs = [*self._borrowed, *((self.parameters[i].data, self._views[i]) for i in outside)]
            self._copy(*zip(*pairs, strict=True))
            self._outside, self._borrowed = [], []

    def _copy(self, targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
        if self._borrowed:
            # One parameter may lie in the slot of another.
            sources = [source.clone() for source in sources]
        if targets:
            torch._foreach_copy_(list(targets), list(sources))

    def __enter__(self) -> list[Tensor]:
        self.gather()
        return self.buffers

    def __exit__(self, *exception: object) -> None:
        self.scatter()

    @property
    def has_outside(self) -> bool:
        """Whether a gathered parameter is outside."""
        return bool(self._outside)

    @property
    def has_aliases(self) -> bool:
        """Whether a gathered parameter is outside, or other tensors than the parameters have their memory."""
        return bool(self._outside) or any(count_tensors(s) > self._users[slot] for slot, s in self._storages.items())

    def move_out(self) -> None:
        """Give the parameters that are still here other memory, so that a frozen layer keeps no whole buffer alive."""
        for parameter, address in zip(self.parameters, self._addresses, strict=True):
            if parameter.data_ptr() == address and unaliased([parameter])[0]:
                parameter.data = parameter.data.clone()

    def fill_gaps(self, vectors: Sequence[Tensor]) -> None:
        """Copy what lies between the parameters; a compressor of low rank puts values there, and reads them again."""
        filled = [vector.clone() for vector in vectors]
        for slot, view in zip(self.layout.slots, self._views, strict=True):
            slot.view(filled).copy_(view)
        self._copy(self.buffers, filled)

    def slots_of(self, tensors: Iterable[Tensor]) -> list[Slot]:
        """Return the slots of the parameters that have the memory of these tensors."""
        places = {(tensor.data_ptr(), tensor.numel()) for tensor in tensors if tensor.layout == torch.strided}
        pairs = zip(self.parameters, self.layout.slots, strict=True)
        return [slot for parameter, slot in pairs if (parameter.data_ptr(), parameter.numel()) in places]

    def build_gradients(self) -> FlatGradients:
        """Return buffers for the gradients, with the order of values that these have."""
        return FlatGradients(self.parameters, self._views)

    def is_intact(self, parameters: Sequence[Tensor]) -> bool:
        """Return whether exactly these parameters lie in the buffers."""
        return list(map(id, parameters)) == self._ids and not self._find_outside()

    def has_room_for(self, parameters: Sequence[Tensor]) -> bool:
        """Return whether these are the parameters, with the shapes, dtypes and devices that they had."""
        outside = self._find_outside()
        return list(map(id, parameters)) == self._ids and self._find_fitting(outside) == outside


def write_gradients(parameters: Sequence[Tensor], values: Sequence[Tensor | None]) -> None:
    """Copy values to `.grad`, in place if possible, because scripts and CUDA graphs may hold these tensors."""
    targets = []
    sources = []
    for parameter, value in zip(parameters, values, strict=True):
        gradient = parameter.grad
        if value is None:
            parameter.grad = None
        elif value.is_sparse:
            parameter.grad = value.to(parameter.dtype)
        elif gradient is not None and is_packed(gradient):
            # A write through `data` leaves a gradient's history as it is.
            targets.append(gradient.data)
            sources.append(value)
        else:
            with torch.inference_mode(False):
                # Fused optimizers expect the parameter's memory format.
                parameter.grad = torch.empty_like(parameter).copy_(value)
    if targets:
        torch._foreach_copy_(targets, sources)


class FlatGradients:
    """Gradients that are gathered into flat buffers for an exchange, and then copied back.

    Two flags for each parameter travel behind the gradients: whether it has one, and whether that is sparse. A
    parameter that no replica has a gradient for keeps none, so that its optimizer skips it.

    Args:
        parameters: whose gradients are meant.
        like: tensors whose strides give the order of values (default: the parameters).

    Attributes:
        values: the buffers without their flags.
    """

    def __init__(self, parameters: Sequence[Tensor], like: Sequence[Tensor] = ()) -> None:
        self.parameters = list(parameters)
        self._layout = Layout(like or self.parameters, shared=False, extra=2)
        self.buffers = self._layout.allocate()
        self._views = [slot.view(self.buffers) for slot in self._layout.slots]
        self.values = [b[:length] for b, length in zip(self.buffers, self._layout.lengths, strict=True)]
        self._own_flags: list[list[tuple[bool, bool]]] = []

    def gather(self) -> list[Tensor]:
        """Copy every gradient into its slot, zeros where there is none; return the buffers."""
        self._own_flags = []
        for buffer, members, length in zip(self.buffers, self._layout.members, self._layout.lengths, strict=True):
            gradients = [self.parameters[i].grad for i in members]
            self._put([self._views[i] for i in members], gradients)
            # A replica that skips a parameter steps with the others' mean gradient, unless none has one.
            flags = [(g is not None, g is not None and g.is_sparse) for g in gradients]
            values = torch.tensor(flags, dtype=buffer.dtype, device="cpu")
            buffer[length:] = accelerator.to_device(values.flatten(), buffer.device)
            self._own_flags.append(flags)
        return self.buffers

    @staticmethod
    def _put(views: list[Tensor], gradients: list[Tensor | None]) -> None:
        dense = {}
        for place, gradient in enumerate(gradients):
            if gradient is None:
                views[place].zero_()
            elif gradient.is_sparse:
                views[place].copy_(gradient.to_dense())
            else:
                dense[place] = gradient
        if dense:
            torch._foreach_copy_([views[place] for place in dense], list(dense.values()))

    def scatter(self, shared: bool = True) -> None:
        """Give every parameter its exchanged gradient; rows that are zero everywhere leave a sparse one.

        Args:
            shared: whether the flags are those of all replicas; else a parameter without a gradient of its own gets one
                where that is not zero.
        """
        for index, members in enumerate(self._layout.members):
            values: list[Tensor | None] = []
            for member, (present, sparse) in zip(members, self._read_flags(index), strict=True):
                view = self._views[member]
                if present or (not shared and bool(view.any())):
                    values.append(view.to_sparse(1) if sparse else view)
                else:
                    values.append(None)
            write_gradients([self.parameters[member] for member in members], values)

    def _read_flags(self, index: int) -> Sequence[Sequence[bool]]:
        """Return for each parameter of a buffer whether any replica has a gradient, and whether any is sparse."""
        buffer = self.buffers[index]
        if accelerator.has_streams(buffer) and set(self._own_flags[index]) == {(True, False)}:
            # Reading would wait for the GPU, and a replica that has all gradients needs no flags of the others.
            return self._own_flags[index]
        return buffer[self._layout.lengths[index] :].view(-1, 2).abs().gt(0).tolist()
