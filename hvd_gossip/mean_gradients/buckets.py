"""Cuts gradients into buckets, which are flat copies. Views of a bucket's mean then replace its gradients.

The place of each gradient is planned once. A step then hands whole lists of tensors to PyTorch's `_foreach`
operators, and copies a gradient on its own only if it is stored differently from the plan.

A mean is copied back only where the script could notice a view: it holds the gradient, or keeps gradients across steps.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from functools import partial
from itertools import chain, pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.compression.four_bits import BLOCK, count_blocks
from hvd_gossip.mixing.dtypes import as_real
from hvd_gossip.mixing.layout import Layout, kind_of
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.tensors import FormCache, is_packed
from hvd_gossip.utils.torch_internals import count_tensors, owns_gradient

__all__ = ["MAX_BUCKET_LENGTH", "Bucket", "Buckets", "Destination", "scale_for"]

MIN_BUCKET_LENGTH = 1 << 13
"""A shorter bucket of float32 would cost the host more time than its overlap saves, even on a slow link."""
MAX_BUCKET_LENGTH = 6 << 20
"""About the 25 MB of DistributedDataParallel."""
PEERS_PER_SCALE = 8
MAX_SCALE = 4
MIN_VIEW_LENGTH = 1 << 13
"""Copying this many values takes about as long as replacing a gradient by a view."""
MIN_VIEWED_PART = 0.9
"""Views keep their whole bucket alive, so they have to fill this fraction of it."""

type Range = tuple[int, int, int]
"""The `buffer`, `begin` and `end` of a `Bucket`."""


def scale_for(peers: int, is_nccl: bool = False) -> int:
    """Return how much longer buckets may be. Many peers make messages short, and NCCL's calls hold up a GPU's host."""
    if is_nccl:
        return MAX_SCALE
    return min(MAX_SCALE, max(1, -(-peers // PEERS_PER_SCALE)))


class Part(NamedTuple):
    """The range of one gradient that lies in a bucket, counted in real numbers.

    Attributes:
        member: The index of the parameter.
        begin: The start of the range within the gradient.
        end: The end of the range within the gradient.
        offset: The start of the range within the bucket.
        padding: The number of zeros that follow the range in the bucket.
        is_whole: Whether the range is the whole gradient.
    """

    member: int
    begin: int
    end: int
    offset: int
    padding: int
    is_whole: bool

    def of(self, gradient: Tensor) -> Tensor:
        """Return this range of a gradient that is stored as planned, as a vector of the gradient's dtype."""
        return flat_view(gradient)[self.begin : self.end].view(gradient.dtype)


class Bucket(NamedTuple):
    """A range of whole blocks within the gradients of one dtype and device, counted in real numbers.

    Attributes:
        buffer: The index of the dtype and device.
        begin: The start of the range.
        end: The end of the range.
        parts: The ranges of the gradients that lie in it.
        members: The index of each part's parameter.
        parameters: These parameters.
        kinds: Their planned shapes, dtypes and devices.
        split: The numbers of the parts that are not whole.
        places: The arguments of `as_strided` for each part, and then for each padding.
        fitting: Keeps the result of `fits`.
        unplanned: Keeps the places of the gradients that have to be converted.
    """

    buffer: int
    begin: int
    end: int
    parts: tuple[Part, ...]
    members: list[int]
    parameters: list[Tensor]
    kinds: list[tuple[torch.Size, torch.dtype, torch.device]]
    split: list[int]
    places: list[tuple[Sequence[int], Sequence[int], int]]
    fitting: FormCache[bool]
    unplanned: FormCache[list[int]]

    def fits(self) -> bool:
        """Return whether the parameters still have their planned shapes, dtypes and devices."""
        return self.fitting.get(self.parameters, lambda: list(map(kind_of, self.parameters)) == self.kinds)

    def suits_views(self) -> bool:
        """Return whether replacing its whole gradients by views saves time, and costs little memory."""
        lengths = [part.end - part.begin for part in self.parts if part.is_whole]
        least = max(MIN_VIEWED_PART * (self.end - self.begin), MIN_VIEW_LENGTH * len(lengths))
        return len(self.parts) > 1 and sum(lengths) >= least

    def pair_up(self, views: list[Tensor], gradients: Sequence[Tensor | None]) -> tuple[list[Tensor], list[Tensor]]:
        """Return the views and the matching ranges of the members' gradients, leaving out the missing gradients."""
        ranges = list(gradients)
        for number in self.split:
            if (gradient := ranges[number]) is not None:
                ranges[number] = self.parts[number].of(gradient)
        present = [values for values in ranges if values is not None]
        if len(present) == len(ranges):
            return views[: len(ranges)], present
        return [view for view, values in zip(views, ranges, strict=False) if values is not None], present


class Buckets:
    """Cuts the gradients of some parameters into buckets. Parameters are identified by their indices.

    Args:
        parameters: The parameters.
        part: A bucket ends with the tensor that fills this fraction of its buffer, within the limits on its length.
        scale: A factor for `MAX_BUCKET_LENGTH`.
        min_scale: A factor for `MIN_BUCKET_LENGTH`.

    Attributes:
        all: The buckets, in the order in which a backward pass probably fills them.
        lenders: Those whose views may replace their gradients, by their `id`.
        members: The parameters of each dtype and device.
        allocators: For each gradient, a function that returns an empty tensor that is stored as planned.
    """

    def __init__(self, parameters: Sequence[Tensor], part: float, scale: int = 1, min_scale: float = 1.0) -> None:
        self.parameters = list(parameters)
        self._layout = Layout(self.parameters, shared=False)
        self.members = self._layout.members
        self._slots = self._layout.slots
        self._is_complex = any(parameter.is_complex() for parameter in self.parameters)
        # The dtype, the strides, and the flags for lazy negation and conjugation that each gradient should have.
        self._forms = [(p.dtype, slot.stride, False, False) for p, slot in zip(parameters, self._slots, strict=True)]
        self.allocators = [
            partial(torch.empty_strided, slot.shape, slot.stride, dtype=p.dtype, device=p.device)
            for p, slot in zip(parameters, self._slots, strict=True)
        ]
        self._converted: tuple[int, Tensor] | None = None
        self._views: dict[int, list[Tensor]] = {}
        self._unwritable = FormCache[tuple[list[int], list[int]]]()
        shortest = min_scale * MIN_BUCKET_LENGTH
        longest = scale * MAX_BUCKET_LENGTH
        ranges = [self._choose_ranges(buffer, part, shortest, longest) for buffer in range(len(self.members))]
        self.cut(list(chain.from_iterable(ranges)))

    @property
    def ranges(self) -> list[Range]:
        """The range of each bucket."""
        return [(bucket.buffer, bucket.begin, bucket.end) for bucket in self.all]

    def can_cut(self, ranges: Sequence[Range]) -> bool:
        """Return whether the `ranges` of other buckets cover as many values of each buffer as these do."""
        return ends_of(ranges) == ends_of(self.ranges)

    def cut(self, ranges: Sequence[Range]) -> None:
        """Cut the gradients into these buckets."""
        spans = list(map(self._spans, range(len(self.members))))
        buckets = [self._plan(buffer, begin, end, spans[buffer]) for buffer, begin, end in ranges]
        self.all = sorted(buckets, key=lambda bucket: -min(bucket.members, default=0))
        self.lenders = {id(bucket): bucket for bucket in self.all if bucket.suits_views()}
        self._kept: dict[int, Tensor] = {}
        # The memory of each bucket's last views, and the number of our own tensors that use it.
        self._lent: dict[int, tuple[weakref.ref[torch.UntypedStorage], int]] = {}

    def _width(self, buffer: int) -> int:
        dtype, _ = self._layout.kinds[buffer]
        return 2 if dtype.is_complex else 1

    def _spans(self, buffer: int) -> dict[int, tuple[int, int]]:
        """Return where each gradient of a buffer begins and ends, counted in real numbers."""
        width = self._width(buffer)
        slots = {index: self._slots[index] for index in self.members[buffer]}
        return {index: (slot.offset * width, slot.end * width) for index, slot in slots.items()}

    def _choose_ranges(self, buffer: int, part: float, shortest: float, longest: int) -> list[Range]:
        bounds = [count_blocks(self._layout.lengths[buffer] * self._width(buffer)) * BLOCK]
        length = min(max(shortest, part * bounds[0]), longest)
        for offset, _ in reversed(self._spans(buffer).values()):
            # A block that two tensors share waits for the later one.
            begin = count_blocks(offset) * BLOCK
            while bounds[-1] - begin > 2 * longest:
                bounds.append(bounds[-1] - longest)
            if bounds[-1] - begin >= length or begin == 0 < bounds[-1]:
                bounds.append(begin)
        return [(buffer, begin, end) for end, begin in pairwise(bounds)]

    def _plan(self, buffer: int, begin: int, end: int, spans: dict[int, tuple[int, int]]) -> Bucket:
        parts = find_parts(spans, begin, end)
        width = self._width(buffer)
        places: list[tuple[Sequence[int], Sequence[int], int]] = []
        paddings = []
        for part in parts:
            slot = self._slots[part.member]
            offset = part.offset // width
            length = (part.end - part.begin) // width
            places.append((slot.shape, slot.stride, offset) if part.is_whole else ((length,), (1,), offset))
            if part.padding:
                paddings.append(((part.padding // width,), (1,), offset + length))
        members = [part.member for part in parts]
        parameters = [self.parameters[member] for member in members]
        dtype, device = self._layout.kinds[buffer]
        kinds = [(self._slots[member].shape, dtype, device) for member in members]
        split = [number for number, part in enumerate(parts) if not part.is_whole]
        places += paddings
        return Bucket(buffer, begin, end, parts, members, parameters, kinds, split, places, FormCache(), FormCache())

    def fits(self, index: int) -> bool:
        """Return whether a parameter still has its planned shape, dtype and device."""
        return self._layout.fits(index, self.parameters[index])

    def memory_for(self, bucket: Bucket) -> Tensor:
        """Return a vector for the real numbers of a bucket.

        On a GPU, it lives only as long as it is needed. Main memory is kept, because new pages are slow.
        """
        key = id(bucket)
        if key in self._lent and is_in_use(*self._lent.pop(key)):
            # The script keeps gradients. Each further one would keep a whole bucket alive.
            self.lenders.pop(key, None)
            self._kept.pop(key, None)
        if key in self._kept:
            return self._kept[key]
        dtype, device = self._layout.kinds[bucket.buffer]
        with torch.inference_mode(False):
            memory = torch.empty(bucket.end - bucket.begin, dtype=dtype.to_real(), device=device)
        if memory.is_cpu:
            self._kept[key] = memory
        return memory

    def views(self, bucket: Bucket, memory: Tensor) -> list[Tensor]:
        """Return the views of a bucket's `places` in a vector. They are kept for as long as that vector is."""
        key = id(memory)
        if key not in self._views:
            assert memory.storage_offset() == 0
            dtype, _ = self._layout.kinds[bucket.buffer]
            with torch.inference_mode(False):
                # Views of the vector itself would keep it alive.
                values = memory.data.view(dtype)
                self._views[key] = [values.as_strided(*place) for place in bucket.places]
            weakref.finalize(memory, self._views.pop, key).atexit = False
        return self._views[key]

    def lend(self, bucket: Bucket, memory: Tensor, receivers: Sequence[Tensor]) -> None:
        """Replace the whole gradients of a bucket by views of a vector. It is not written again while any is left."""
        views = self.views(bucket, memory)
        storage = memory.untyped_storage()
        is_kept = memory is self._kept.get(id(bucket))
        self._lent[id(bucket)] = weakref.ref(storage), count_tensors(storage) if is_kept else 0
        accelerator.keep_for_current_stream(memory)
        with torch.inference_mode(False):
            for part, view in zip(bucket.parts, views, strict=False):
                if part.is_whole:
                    # A new tensor has a version counter of its own, and counts as a user of the storage.
                    receivers[part.member].grad = view.data

    @torch.no_grad()
    def gather(self, bucket: Bucket) -> Tensor:
        """Return a copy of the gradients of a bucket, with zeros for those that are missing."""
        memory = self.memory_for(bucket)
        views = self.views(bucket, memory)
        gradients = [parameter.grad for parameter in bucket.parameters]
        for place in bucket.unplanned.get(gradients, partial(self.find_unplanned, bucket.members, gradients)):
            if (gradient := gradients[place]) is not None:
                gradients[place] = self._convert(bucket.members[place], gradient)
        targets, sources = bucket.pair_up(views, gradients)
        if sources:
            torch._foreach_copy_(targets, sources)
        if len(targets) < len(views):
            missing = [view for view, gradient in zip(views, gradients, strict=False) if gradient is None]
            torch._foreach_zero_(missing + views[len(gradients) :])
        return memory

    def view_of(self, bucket: Bucket) -> Tensor | None:
        """Return the gradient of a bucket without a copy, if it lies within one tensor in main memory."""
        part = bucket.parts[0]
        gradient = self.parameters[part.member].grad
        if len(bucket.places) > 1 or gradient is None or not gradient.is_cpu:
            return None
        return None if self.find_unplanned(bucket.members, [gradient]) else flat_view(gradient)[part.begin : part.end]

    def has_strides(self, index: int, tensor: Tensor) -> bool:
        """Return whether a tensor has exactly the strides of a parameter's view."""
        return tensor.stride() == self._slots[index].stride

    def in_order(self, index: int, gradient: Tensor) -> Tensor:
        """Return a dense gradient, or a copy of it, whose memory has the order of the buckets."""
        return gradient if gradient.stride() == self._forms[index][1] else self.allocators[index]().copy_(gradient)

    def _convert(self, index: int, gradient: Tensor) -> Tensor:
        """Return a dense copy of a gradient that is stored as planned."""
        # A large sparse gradient reaches into many buckets.
        if self._converted is None or self._converted[0] != index:
            self._converted = index, self.allocators[index]().copy_(gradient.detach().to_dense())
        return self._converted[1]

    def end_gathering(self) -> None:
        """Forget what was read of the gradients, since the script may change them now."""
        self._converted = None

    def find_unplanned(self, indices: Sequence[int], gradients: Sequence[Tensor | None]) -> list[int]:
        """Return the places in the list of the gradients that are missing, or not stored like those of `allocators`."""
        places = []
        for place, (index, gradient) in enumerate(zip(indices, gradients, strict=True)):
            if type(gradient) is not Tensor or gradient.layout is not torch.strided:
                places.append(place)
                continue
            form = (gradient.dtype, gradient.stride(), gradient.is_neg(), self._is_complex and gradient.is_conj())
            if form != self._forms[index] and not self._accept(index, form):
                places.append(place)
        return places

    def find_unwritable(self, indices: list[int], gradients: Sequence[Tensor | None]) -> tuple[list[int], list[int]]:
        """Return the places of the gradients that cannot take a mean in place, and of those that have a history."""

        def find() -> tuple[list[int], list[int]]:
            # An inference tensor has no version counter, and is replaced like a missing gradient.
            ordinary = [None if gradient is None or gradient.is_inference() else gradient for gradient in gradients]
            recorded = [place for place, g in enumerate(ordinary) if g is not None and g.requires_grad]
            return self.find_unplanned(indices, ordinary), recorded

        return self._unwritable.get(gradients, find, key=indices)

    def _accept(self, index: int, form: tuple[torch.dtype, tuple[int, ...], bool, bool]) -> bool:
        """Return whether a form differs only in the strides of dimensions of size 1, and then expect it from now on."""
        dtype, strides, is_neg, is_conj = form
        slot = self._slots[index]
        if is_neg or is_conj or dtype is not self._forms[index][0] or len(strides) != len(slot.stride):
            return False
        if any(size != 1 and own != other for size, own, other in zip(slot.shape, strides, slot.stride, strict=True)):
            return False
        self._forms[index] = form
        return True


class Destination:
    """Puts the means of all buckets into `.grad`: as views if nobody can notice that, and otherwise in place.

    Args:
        buckets: The buckets and their parameters.
        is_dense: For each parameter, whether it has a dense gradient on any rank.
        is_sparse: For each parameter, whether it has a sparse gradient on any rank.
        receivers: Tensors like the parameters that get the means instead.
        follows_pass: Whether a backward pass has just written the gradients. Otherwise they stay where they are,
            since a CUDA graph may write to their addresses.
    """

    def __init__(
        self,
        buckets: Buckets,
        is_dense: Sequence[bool],
        is_sparse: Sequence[bool],
        receivers: Sequence[Tensor] = (),
        follows_pass: bool = False,
    ) -> None:
        self._buckets = buckets
        self._receivers = receivers or buckets.parameters
        self._is_dense = is_dense
        self._follows_pass = follows_pass
        self._new: dict[int, Tensor] = {}
        # Receivers have no gradients yet, and a view costs less than a new tensor.
        lenders = {id(bucket): bucket for bucket in buckets.all} if receivers else buckets.lenders
        self._lenders = {key for key, bucket in lenders.items() if all(map(self._may_replace, bucket.members))}
        viewed = {part.member for key in self._lenders for part in lenders[key].parts if part.is_whole}
        indices = [index for index in range(len(is_dense)) if index not in viewed]
        gradients: list[Any] = [self._receivers[index].grad if is_dense[index] else None for index in indices]
        unwritable, recorded = buckets.find_unwritable(indices, gradients)
        self._targets: dict[int, Tensor] = dict(zip(indices, gradients, strict=True))
        for place in recorded:
            # A write through `data` leaves the history of a gradient usable.
            self._targets[indices[place]] = gradients[place].data
        for place in unwritable:
            index = indices[place]
            if is_dense[index] or is_sparse[index]:
                self._new[index] = buckets.allocators[index]()
                self._targets[index] = self._new[index]
            else:
                self._receivers[index].grad = None
                del self._targets[index]

    def _may_replace(self, index: int) -> bool:
        receiver = self._receivers[index]
        if not (self._is_dense[index] and self._buckets.has_strides(index, receiver)):
            return False
        if receiver.grad is None:
            return True
        return self._follows_pass and is_plain(receiver.grad, receiver.dtype) and owns_gradient(receiver)

    def direct_target(self, bucket: Bucket) -> Tensor | None:
        """Return the range of a single gradient that fills a bucket, if there is one."""
        part = bucket.parts[0]
        target = self._targets.get(part.member)
        return None if len(bucket.places) > 1 or target is None else flat_view(target)[part.begin : part.end]

    def write(self, bucket: Bucket, mean: Tensor) -> None:
        """Give the mean of a bucket to its gradients."""
        gradients = list(map(self._targets.get, bucket.members))
        sources, targets = bucket.pair_up(self._buckets.views(bucket, mean), gradients)
        if targets:
            torch._foreach_copy_(targets, sources)
        if id(bucket) in self._lenders:
            self._buckets.lend(bucket, mean, self._receivers)

    def close(self) -> None:
        """Give the parameters the gradients that could not be written in place."""
        for index, mean in self._new.items():
            parameter = self._receivers[index]
            gradient = parameter.grad
            if not self._is_dense[index]:
                parameter.grad = mean.to_sparse(1)
            elif gradient is not None and is_packed(gradient) and not gradient.is_inference():
                # Scripts and CUDA graphs may hold this tensor.
                gradient.data.copy_(mean)
            elif parameter.stride() == mean.stride():
                parameter.grad = mean
            else:
                parameter.grad = torch.empty_like(parameter).copy_(mean)


def is_plain(gradient: Tensor, dtype: torch.dtype) -> bool:
    """Return whether a gradient is an ordinary dense tensor of this dtype, without a history."""
    is_dense = type(gradient) is Tensor and gradient.layout is torch.strided
    return is_dense and gradient.dtype is dtype and not gradient.requires_grad


def is_in_use(memory: weakref.ref[torch.UntypedStorage], own_users: int) -> bool:
    """Return whether more than this many tensors use some memory, or another process may do so."""
    storage = memory()
    if storage is None:
        return False
    return count_tensors(storage) > own_users or (storage.device.type == "cpu" and storage.is_shared())


def ends_of(ranges: Sequence[Range]) -> dict[int, int]:
    """Return where the last range of each buffer ends."""
    return {buffer: end for buffer, _, end in sorted(ranges)}


def find_parts(spans: dict[int, tuple[int, int]], begin: int, end: int) -> tuple[Part, ...]:
    """Return the parts of a bucket, given where each gradient lies. Gaps never reach across the end of a block."""
    inside = {index: span for index, span in spans.items() if max(span[0], begin) < min(span[1], end)}
    _, *following = [*(first for first, _ in inside.values()), end]
    parts = []
    for (index, (first, last)), next_first in zip(inside.items(), following, strict=True):
        is_whole = begin <= first and last <= end
        last = min(last, end)
        start = max(first, begin)
        parts.append(Part(index, start - first, last - first, start - begin, next_first - last, is_whole))
    return tuple(parts)


def flat_view(gradient: Tensor) -> Tensor:
    """Return the real numbers of a packed tensor in the order of its memory, without history or version counter."""
    values = gradient.data
    if values.stride() != (1,):
        values = values.as_strided((values.numel(),), (1,))
    return as_real(values) if values.dtype.is_complex else values
