"""Notices whether a script has edited gradients, on a GPU usually without waiting for it.

A *fingerprint* of the values notices any edit, but the host has to wait for it. A *seal* notices on the host that a
write has been enqueued. It also breaks for some reads, and it misses the `torch._foreach` functions of a GPU when they
write through `.data`. So fingerprints check the seals now and then, and replace them once a script has broken one.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.comm.runtime.collective_checks import digest
from hvd_gossip.compression.four_bits import KERNELS, cpu
from hvd_gossip.mean_gradients.buckets import is_packed
from hvd_gossip.mixing.dtypes import as_real
from hvd_gossip.utils.torch_internals import read_seal, set_seal

__all__ = ["CHECKED_EVERY", "HeldMean", "SentGradients", "fingerprint", "read_fingerprints"]

CHECKED_EVERY = 100
"""The most steps between two comparisons of the values on a GPU."""
COLUMNS = 1021
"""Operators weight the sums of so many columns. A prime does not line up with the rows of a matrix."""

Fingerprint = int | Tensor
"""A number that changes with the values of a tensor. That of a GPU stays there until it is read."""
MISSING = "no gradient"
"""The seal of a gradient that is None."""


class Record(NamedTuple):
    """What is known of a gradient. One of the two may be None."""

    fingerprint: Fingerprint | None
    seal: Hashable | None


class SentGradients:
    """Tells whether gradients are still those that were sent during the backward pass."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._records: dict[int, Record] = {}
        self._checks = 0
        self._trusts_seals = True

    def __contains__(self, index: int) -> bool:
        return index in self._records

    def add(self, index: int) -> None:
        """Note the gradient of a parameter as it is now."""
        gradient = self._parameters[index].grad
        uses_seal = self._trusts_seals and can_seal(gradient)
        is_checked = not uses_seal or self._checks % CHECKED_EVERY == 0
        # Taking a fingerprint would break the seal.
        value = fingerprint(gradient) if is_checked else None
        new_seal = seal(gradient) if uses_seal else None
        if value is None and new_seal is None:
            value = fingerprint(gradient)
        self._records[index] = Record(value, new_seal)

    def are_unchanged(self) -> bool:
        """Return False if a gradient may have changed since it was added."""
        if not self._records:
            return True
        self._checks += 1
        are_same = True
        before = []
        after = []
        for index, record in self._records.items():
            gradient = self._parameters[index].grad
            if record.seal is not None and not is_intact(gradient, record.seal):
                self._trusts_seals = False
                are_same &= record.fingerprint is not None
            if record.fingerprint is not None:
                before.append(record.fingerprint)
                after.append(fingerprint(gradient))
        numbers = read_fingerprints(before + after)
        are_same &= numbers[: len(before)] == numbers[len(before) :]
        self._trusts_seals &= are_same
        return are_same

    def clear(self) -> None:
        """Forget the gradients."""
        self._records = {}


class HeldMean:
    """Lets ranks compare the mean gradient after their scripts have had it, and may for example have clipped it."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._indices = {id(parameter): index for index, parameter in enumerate(parameters)}
        self._seals: list[Hashable] | None = None
        self._edits: list[object] = []
        self._count = 0
        self.trusts_seals = True

    def hand_out(self) -> None:
        """Note that all ranks have the same gradients now."""
        self.forget()
        if self.trusts_seals and self._count % CHECKED_EVERY:
            self._seal()
        self._count += 1

    def forget(self) -> None:
        """Let only the values count from now on."""
        self._seals = None
        self._edits = []

    @contextmanager
    def editing(self, parameters: Sequence[Tensor], description: object) -> Iterator[None]:
        """Let an edit inside keep the seals. Its result depends only on its description and on these gradients."""
        indices = [self._indices.get(id(parameter)) for parameter in parameters if parameter.grad is not None]
        is_known = None not in indices and self.history() is not None
        yield
        if is_known:
            self._edits.append((indices, description))
            self._seal()

    def _seal(self) -> None:
        gradients = [parameter.grad for parameter in self._parameters]
        self._seals = list(map(seal, gradients)) if all(map(can_seal, gradients)) else None

    def history(self) -> int | None:
        """Return a number for the edits since `hand_out`, or None unless all of them are known."""
        gradients = [parameter.grad for parameter in self._parameters]
        if self._seals is None or None in self._seals or not all(map(is_intact, gradients, self._seals)):
            return None
        return digest(self._edits)

    def values(self) -> int:
        """Return a number for the values of the gradients."""
        return digest(read_fingerprints([fingerprint(parameter.grad) for parameter in self._parameters]))


def can_seal(gradient: Tensor | None) -> bool:
    """Return whether a gradient is missing, or has memory of its own on a GPU. On a CPU, fingerprints cost no wait."""
    if gradient is None:
        return True
    if type(gradient) is not Tensor or not gradient.is_cuda or not is_packed(gradient):
        return False
    storage = gradient.untyped_storage()
    # Memory that another library knows of cannot be resized.
    return storage.nbytes() == gradient.nbytes and storage.resizable() and not gradient.is_inference()


def seal(gradient: Tensor | None) -> Hashable:
    return MISSING if gradient is None else set_seal(gradient)


def is_intact(gradient: Tensor | None, old_seal: Hashable) -> bool:
    return old_seal == (MISSING if gradient is None else read_seal(gradient))


def fingerprint(tensor: Tensor | None) -> Fingerprint:
    """Return a fingerprint of the values of a tensor. It may differ between kinds of device."""
    if tensor is None or not tensor.numel():
        return -1
    if not is_packed(tensor):
        tensor = tensor.detach().to_dense().contiguous()
    number = fingerprint_of_memory(tensor.detach().resolve_conj().resolve_neg())
    # A transposed matrix has the same memory.
    return number if tensor.is_contiguous() else number + 1 + hash(tensor.stride()) % 2**32


def fingerprint_of_memory(tensor: Tensor) -> Fingerprint:
    if tensor.is_cpu and cpu.library():
        return cpu.fingerprint(tensor)
    values = as_real(tensor.as_strided([tensor.numel()], [1]))
    words = values.view(torch.int32 if values.itemsize >= 4 else torch.int16)
    if fused := KERNELS.triton(words.device):
        return fused.fingerprint(words)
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
