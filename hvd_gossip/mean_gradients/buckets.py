"""Copies of the gradients in flat buffers, cut into the buckets that travel one after the other."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.mean_gradients.four_bits import BLOCK, library
from hvd_gossip.mixing.dtypes import as_real
from hvd_gossip.mixing.kernels.packed_blocks import address
from hvd_gossip.mixing.layout import Layout

__all__ = ["Bucket", "Buckets", "Fingerprint", "fingerprint", "read_fingerprints"]

MIN_BUCKET_LENGTH = 1 << 13
"""A shorter bucket would cost more in the headers of its messages than its overlap saves."""
MAX_BUCKET_LENGTH = 6 << 20
"""About the 25 MB of DistributedDataParallel."""
COLUMNS = 1021
"""A fingerprint on a GPU weights the sums of so many columns. A prime does not line up with the rows of a matrix."""

Fingerprint = int | Tensor
"""A number that changes with the values of a tensor. That of a GPU stays there until it is read."""


class Bucket(NamedTuple):
    """A range of whole blocks of a buffer, in real numbers, and the indices of the parameters that reach into it."""

    buffer: int
    begin: int
    end: int
    members: list[int]


class Buckets:
    """The buffers of some parameters' gradients.

    The gradients themselves stay the script's own until `write_mean`, whatever happens to their copies.

    Args:
        parameters: whose gradients are meant.
        part: within the limits of its length, a bucket ends with the tensor that fills this part of its buffer.

    Attributes:
        all: the buckets, in the order in which a backward pass probably fills them.
    """

    def __init__(self, parameters: Sequence[Tensor], part: float) -> None:
        self.parameters = list(parameters)
        self._layout = Layout(self.parameters, shared=False)
        buckets = [bucket for buffer in range(len(self._layout.kinds)) for bucket in self._cut(buffer, part)]
        self.all = sorted(buckets, key=lambda bucket: -min(bucket.members, default=0))

    def _cut(self, buffer: int, part: float) -> list[Bucket]:
        dtype, _ = self._layout.kinds[buffer]
        width = 2 if dtype.is_complex else 1
        slots = {index: self._layout.slots[index] for index in self._layout.members[buffer]}
        bounds = [whole_blocks(self._layout.lengths[buffer] * width)]
        length = min(max(MIN_BUCKET_LENGTH, part * bounds[0]), MAX_BUCKET_LENGTH)
        for slot in reversed(slots.values()):
            # A block that two tensors share waits for the later one.
            begin = whole_blocks(slot.offset * width)
            while bounds[-1] - begin > 2 * MAX_BUCKET_LENGTH:
                bounds.append(bounds[-1] - MAX_BUCKET_LENGTH)
            if bounds[-1] - begin >= length or begin == 0 < bounds[-1]:
                bounds.append(begin)
        buckets = []
        for end, begin in pairwise(bounds):
            members = [index for index, slot in slots.items() if slot.offset * width < end and slot.end * width > begin]
            buckets.append(Bucket(buffer, begin, end, members))
        return buckets

    @cached_property
    def buffers(self) -> list[Tensor]:
        """One vector for each dtype and device. An optimizer that turns out to gossip never allocates them."""
        sizes = zip(self._layout.kinds, self._layout.lengths, strict=True)
        with torch.inference_mode(False):
            return [torch.zeros(whole_blocks(length), dtype=dtype, device=device) for (dtype, device), length in sizes]

    @cached_property
    def _views(self) -> list[Tensor]:
        with torch.inference_mode(False):
            return [slot.view(self.buffers) for slot in self._layout.slots]

    def values_of(self, bucket: Bucket) -> Tensor:
        """Return the real numbers of a bucket."""
        return as_real(self.buffers[bucket.buffer])[bucket.begin : bucket.end]

    def fits(self, index: int) -> bool:
        """Return whether a parameter still has the shape, the dtype and the device that it had."""
        parameter = self.parameters[index]
        view = self._views[index]
        return (parameter.shape, parameter.dtype, parameter.device) == (view.shape, view.dtype, view.device)

    def copy_in(self, index: int) -> None:
        """Copy the gradient of a parameter into its buffer, or zeros if it has none."""
        gradient = self.parameters[index].grad
        view = self._views[index]
        if gradient is None:
            view.zero_()
        else:
            view.copy_(gradient.detach().to_dense())

    def copy_with_fingerprint(self, index: int) -> Fingerprint:
        """Do `copy_in`, and return the fingerprint of the gradient. In main memory, one pass does both."""
        gradient = self.parameters[index].grad
        view = self._views[index]
        kernels = library()
        if kernels and gradient is not None and view.is_cpu and is_stored_alike(gradient, view):
            return int(kernels.fingerprint(address(gradient), ctypes.c_size_t(view.nbytes), address(view)))
        self.copy_in(index)
        return fingerprint(gradient)

    def write_mean(self, is_dense: Sequence[bool], is_sparse: Sequence[bool]) -> None:
        """Give the parameters what the buffers hold, given which of them have either kind of gradient on any rank."""
        for parameter, view, dense, sparse in zip(self.parameters, self._views, is_dense, is_sparse, strict=True):
            gradient = parameter.grad
            if not dense:
                parameter.grad = view.to_sparse(1) if sparse else None
            elif gradient is not None and is_packed(gradient):
                # Scripts and CUDA graphs may hold this tensor, and `create_graph=True` has given it a history.
                gradient.data.copy_(view)
            else:
                parameter.grad = torch.empty_like(parameter).copy_(view)


def whole_blocks(length: int) -> int:
    return length + -length % BLOCK


def is_packed(tensor: Tensor) -> bool:
    """Return whether the values of a tensor fill one range of memory, in any order."""
    if tensor.layout != torch.strided:
        return False
    return tensor.is_contiguous() or torch.empty_like(tensor, device="meta").stride() == tensor.stride()


def is_stored_alike(gradient: Tensor, view: Tensor) -> bool:
    """Return whether a copy of the bytes of a gradient gives its values to a view of the same shape and device."""
    if type(gradient) is not Tensor or gradient.layout != torch.strided or gradient.is_conj() or gradient.is_neg():
        return False
    return gradient.dtype == view.dtype and gradient.stride() == view.stride()


def fingerprint(tensor: Tensor | None) -> Fingerprint:
    """Return a fingerprint of the values of a tensor. Version counters would miss writes through `.data`."""
    if tensor is None:
        return -1
    if not is_packed(tensor):
        tensor = tensor.detach().to_dense().contiguous()
    if tensor.is_cpu and (kernels := library()):
        return int(kernels.fingerprint(address(tensor), ctypes.c_size_t(tensor.nbytes), None))
    values = as_real(tensor.detach().as_strided([tensor.numel()], [1]).resolve_conj().resolve_neg())
    words = values.view(torch.int32 if values.itemsize >= 4 else torch.int16)
    whole = len(words) - len(words) % COLUMNS
    sums = words[whole:]
    if whole:
        sums = torch.cat([sums, words[:whole].view(-1, COLUMNS).sum(0, dtype=torch.int64)])
    # A plain sum would miss a new order, and the negation of values of which half are positive.
    weights = torch.arange(3, 3 + 2 * len(sums), 2, device=words.device).pow_(5)
    return (sums * weights).sum()


def read_fingerprints(fingerprints: Sequence[Fingerprint]) -> list[int]:
    """Return fingerprints as numbers. The host waits once for each GPU."""
    by_device: dict[torch.device, list[Tensor]] = {}
    for value in fingerprints:
        if isinstance(value, Tensor):
            by_device.setdefault(value.device, []).append(value)
    numbers = {device: iter(torch.stack(values).tolist()) for device, values in by_device.items()}
    return [next(numbers[value.device]) if isinstance(value, Tensor) else value for value in fingerprints]
