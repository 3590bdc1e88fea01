"""The buckets in which gradients travel: flat copies of them, which are made and written back in one launch each."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.compression.four_bits import BLOCK, count_blocks
from hvd_gossip.mixing.dtypes import as_real
from hvd_gossip.mixing.layout import Layout, Slot

__all__ = ["MAX_BUCKET_LENGTH", "Bucket", "Buckets", "Destination", "is_packed", "scale_for"]

MIN_BUCKET_LENGTH = 1 << 13
"""A shorter bucket would cost more in the headers of its messages than its overlap saves."""
MAX_BUCKET_LENGTH = 6 << 20
"""About the 25 MB of DistributedDataParallel."""
PEERS_PER_SCALE = 8
MAX_SCALE = 4
MIN_DIRECT_LENGTH = 1 << 17
"""Copying so many values takes a CPU about as long as one more call of a kernel."""

kind_of = attrgetter("shape", "dtype", "device")


def scale_for(peers: int, is_nccl: bool = False) -> int:
    """Return how much longer buckets may be. Many peers make messages short, and NCCL's calls hold up a GPU's host."""
    if is_nccl:
        return MAX_SCALE
    return min(MAX_SCALE, max(1, -(-peers // PEERS_PER_SCALE)))


class Part(NamedTuple):
    """A range of the real numbers of one parameter's gradient, and the number of zeros that follow it in a bucket."""

    member: int
    begin: int
    end: int
    padding: int
    is_whole: bool


class Bucket(NamedTuple):
    """A range of whole blocks of all gradients of one dtype and device, in real numbers, and what lies in it."""

    buffer: int
    begin: int
    end: int
    parts: tuple[Part, ...]

    @property
    def members(self) -> list[int]:
        """The indices of the parameters that reach into the bucket."""
        return [part.member for part in self.parts]


class Buckets:
    """Cuts the gradients of some parameters into buckets.

    Args:
        parameters: whose gradients are meant.
        part: within the limits of its length, a bucket ends with the tensor that fills this part of its buffer.
        scale: multiplies `MAX_BUCKET_LENGTH`.
        min_scale: multiplies `MIN_BUCKET_LENGTH`.

    Attributes:
        all: the buckets, in the order in which a backward pass probably fills them.
        slots: the place of each gradient in the buffers that are cut into buckets.
    """

    def __init__(self, parameters: Sequence[Tensor], part: float, scale: int = 1, min_scale: float = 1.0) -> None:
        self.parameters = list(parameters)
        self._layout = Layout(self.parameters, shared=False)
        self.slots = self._layout.slots
        self._part = part
        self._min_scale = min_scale
        self._zeros: dict[tuple[int, int], Tensor] = {}
        self._kinds = list(map(kind_of, self.parameters))
        self._converted: tuple[int, Tensor] | None = None
        self.cut(scale)

    def cut(self, scale: int) -> None:
        """Cut the gradients anew, for another scale."""
        self.scale = scale
        buffers = range(len(self._layout.kinds))
        buckets = [bucket for buffer in buffers for bucket in self._cut(buffer, scale * MAX_BUCKET_LENGTH)]
        self.all = sorted(buckets, key=lambda bucket: -min(bucket.members, default=0))
        self._kept: dict[tuple[int, int], Tensor] = {}

    def _cut(self, buffer: int, limit: int) -> list[Bucket]:
        dtype, _ = self._layout.kinds[buffer]
        width = 2 if dtype.is_complex else 1
        slots = {index: self.slots[index] for index in self._layout.members[buffer]}
        spans = {index: (slot.offset * width, slot.end * width) for index, slot in slots.items()}
        bounds = [count_blocks(self._layout.lengths[buffer] * width) * BLOCK]
        length = min(max(self._min_scale * MIN_BUCKET_LENGTH, self._part * bounds[0]), limit)
        for offset, _ in reversed(spans.values()):
            # A block that two tensors share waits for the later one.
            begin = count_blocks(offset) * BLOCK
            while bounds[-1] - begin > 2 * limit:
                bounds.append(bounds[-1] - limit)
            if bounds[-1] - begin >= length or begin == 0 < bounds[-1]:
                bounds.append(begin)
        return [Bucket(buffer, begin, end, find_parts(spans, begin, end)) for end, begin in pairwise(bounds)]

    def fit(self, indices: Sequence[int]) -> bool:
        """Return whether some parameters still have their planned shapes, dtypes and devices."""
        return [kind_of(self.parameters[index]) for index in indices] == [self._kinds[index] for index in indices]

    def memory_for(self, bucket: Bucket) -> Tensor:
        """Return a vector for the real numbers of a bucket.

        On a GPU, it lives only as long as it is needed. Main memory is kept, because new pages are slow.
        """
        key = bucket.buffer, bucket.begin
        if key in self._kept:
            return self._kept[key]
        dtype, device = self._layout.kinds[bucket.buffer]
        with torch.inference_mode(False):
            memory = torch.empty(bucket.end - bucket.begin, dtype=dtype.to_real(), device=device)
        if memory.is_cpu:
            self._kept[key] = memory
        return memory

    def gather(self, bucket: Bucket) -> Tensor:
        """Return a copy of the gradients of a bucket, with zeros for those that are missing."""
        memory = self.memory_for(bucket)
        pieces = []
        for member, begin, end, padding, is_whole in bucket.parts:
            gradient = self._flat_gradient(member)
            if gradient is None:
                pieces.append(memory.new_zeros(end - begin))
            else:
                pieces.append(gradient if is_whole else gradient[begin:end])
            if padding:
                pieces.append(self._padding(bucket.buffer, padding, memory))
        return torch.cat(pieces, out=memory)

    def _padding(self, buffer: int, length: int, like: Tensor) -> Tensor:
        if (buffer, length) not in self._zeros:
            self._zeros[buffer, length] = like.new_zeros(length)
        return self._zeros[buffer, length]

    def view_of(self, bucket: Bucket) -> Tensor | None:
        """Return the gradient of a bucket without a copy, if it lies within one tensor in main memory."""
        member, begin, end, padding, _ = bucket.parts[0]
        gradient = self.parameters[member].grad
        if len(bucket.parts) > 1 or padding or gradient is None or not gradient.is_cpu:
            return None
        return flat_view(gradient)[begin:end] if self.is_stored_alike(member, gradient) else None

    def _flat_gradient(self, index: int) -> Tensor | None:
        gradient = self.parameters[index].grad
        if gradient is None:
            return None
        if self.is_stored_alike(index, gradient):
            return flat_view(gradient)
        # A large sparse gradient reaches into many buckets.
        if self._converted is None or self._converted[0] != index:
            self._converted = index, flat_view(self.allocate(index).copy_(gradient.detach().to_dense()))
        return self._converted[1]

    def end_gathering(self) -> None:
        """Forget what was read of the gradients, since the script may change them now."""
        self._converted = None

    def allocate(self, index: int) -> Tensor:
        """Return a tensor for the gradient of a parameter, whose values lie in the order of the buckets."""
        slot = self.slots[index]
        dtype, device = self._layout.kinds[slot.buffer]
        return torch.empty_strided(slot.shape, slot.stride, dtype=dtype, device=device)

    def in_order(self, index: int, gradient: Tensor) -> Tensor:
        """Return a dense gradient, or a copy of it, whose memory has the order of the buckets."""
        slot = self.slots[index]
        if gradient.stride() == slot.stride or has_strides_of(gradient, slot):
            return gradient
        return self.allocate(index).copy_(gradient)

    def is_stored_alike(self, index: int, gradient: Tensor) -> bool:
        """Return whether the memory of a gradient is like that from `allocate`."""
        if type(gradient) is not Tensor or gradient.layout != torch.strided or gradient.is_neg():
            return False
        dtype = self._kinds[index][1]
        if dtype.is_complex and gradient.is_conj():
            return False
        slot = self.slots[index]
        has_strides = gradient.stride() == slot.stride or has_strides_of(gradient, slot)
        return has_strides and gradient.dtype is dtype


class Destination:
    """Writes the means of all buckets to `.grad`, in place where that is possible.

    Args:
        buckets: have the parameters.
        is_dense: for each parameter, whether it has a dense gradient on any rank.
        is_sparse: the same for a sparse one.
    """

    def __init__(self, buckets: Buckets, is_dense: Sequence[bool], is_sparse: Sequence[bool]) -> None:
        self._buckets = buckets
        self._is_dense = is_dense
        self._new: dict[int, Tensor] = {}
        self._vectors: dict[int, Tensor] = {}
        self._copies: dict[int, tuple[Tensor, list[Tensor], list[Tensor]]] = {}
        for index, parameter in enumerate(buckets.parameters):
            gradient = parameter.grad
            if not (is_dense[index] or is_sparse[index]):
                parameter.grad = None
                continue
            if gradient is None or not (is_dense[index] and buckets.is_stored_alike(index, gradient)):
                gradient = buckets.allocate(index)
                self._new[index] = gradient
            self._vectors[index] = flat_view(gradient)

    def direct_targets(self, bucket: Bucket) -> list[Tensor]:
        """Return the parts of the gradients that fill a bucket, or nothing if its mean should be copied to them."""
        # Unpacking takes a call for each part. A GPU copies faster than its host launches kernels.
        are_long = bucket.end - bucket.begin >= len(bucket.parts) * MIN_DIRECT_LENGTH
        if len(bucket.parts) > 1 and not (are_long and self._buckets.parameters[bucket.parts[0].member].is_cpu):
            return []
        targets = []
        for member, begin, end, padding, _ in bucket.parts:
            if padding or (end - begin) % BLOCK or member not in self._vectors:
                return []
            targets.append(self._vectors[member][begin:end])
        return targets

    def prepare(self, bucket: Bucket, mean: Tensor) -> None:
        """Create the views with which `write` copies from this vector."""
        lengths: list[int] = []
        targets = {}
        for member, begin, end, padding, is_whole in bucket.parts:
            if (vector := self._vectors.get(member)) is not None:
                targets[len(lengths)] = vector if is_whole else vector[begin:end]
            lengths += [end - begin, padding] if padding else [end - begin]
        pieces = mean.split_with_sizes(lengths)
        self._copies[id(mean)] = mean, list(targets.values()), [pieces[place] for place in targets]

    def write(self, bucket: Bucket, mean: Tensor) -> None:
        """Copy the mean of a bucket to its gradients."""
        if id(mean) not in self._copies:
            self.prepare(bucket, mean)
        _, targets, sources = self._copies.pop(id(mean))
        if targets:
            torch._foreach_copy_(targets, sources)

    def close(self) -> None:
        """Give the parameters the gradients that could not be written in place."""
        for index, mean in self._new.items():
            parameter = self._buckets.parameters[index]
            gradient = parameter.grad
            if not self._is_dense[index]:
                parameter.grad = mean.to_sparse(1)
            elif gradient is not None and is_packed(gradient):
                # Scripts and CUDA graphs may hold this tensor.
                gradient.data.copy_(mean)
            elif mean.stride() == parameter.stride():
                parameter.grad = mean
            else:
                parameter.grad = torch.empty_like(parameter).copy_(mean)


def find_parts(spans: dict[int, tuple[int, int]], begin: int, end: int) -> tuple[Part, ...]:
    """Return the parts of a bucket, given where each gradient lies. Gaps never reach across the end of a block."""
    inside = {index: span for index, span in spans.items() if max(span[0], begin) < min(span[1], end)}
    _, *following = [*(first for first, _ in inside.values()), end]
    parts = []
    for (index, (first, last)), next_first in zip(inside.items(), following, strict=True):
        is_whole = begin <= first and last <= end
        last = min(last, end)
        parts.append(Part(index, max(first, begin) - first, last - first, next_first - last, is_whole))
    return tuple(parts)


def flat_view(gradient: Tensor) -> Tensor:
    """Return the real numbers of a packed tensor in the order of its memory, without history or version counter."""
    values = gradient.data
    if values.stride() != (1,):
        values = values.as_strided((values.numel(),), (1,))
    return as_real(values) if values.dtype.is_complex else values


def has_strides_of(tensor: Tensor, slot: Slot) -> bool:
    strides = tensor.stride()
    return all(size == 1 or own == other for size, own, other in zip(slot.shape, strides, slot.stride, strict=True))


def is_packed(tensor: Tensor) -> bool:
    """Return whether the values of a tensor fill one range of memory, in any order."""
    if tensor.layout != torch.strided:
        return False
    return tensor.is_contiguous() or has_no_gaps(tensor.shape, tensor.stride())


@lru_cache(maxsize=1024)
def has_no_gaps(shape: torch.Size, strides: tuple[int, ...]) -> bool:
    return torch.empty_like(torch.empty_strided(shape, strides, device="meta")).stride() == strides
