"""Fuses consecutive buckets of DistributedDataParallel, because each exchange costs the host of a GPU the same time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.futures import Future
from torch.nn import Module

from hvd_gossip.comm.transport.script_group import Promise, ScriptGroup
from hvd_gossip.compression.four_bits import BLOCK, count_blocks
from hvd_gossip.mean_gradients.buckets import MAX_BUCKET_LENGTH, MAX_SCALE
from hvd_gossip.mean_gradients.reducer import BUCKET_PART
from hvd_gossip.utils import accelerator

__all__ = ["Fusion", "Prepare", "length_for"]

type Prepare = Callable[[list[Tensor], list[Any]], Callable[[], None]]
"""Returns the function that averages some buckets, given their gradients and all of their parameters."""


def length_for(model: Module, is_nccl: bool) -> int:
    """Return the length from which buckets are sent. Over NCCL, it is that of the optimizer's buckets."""
    trained = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    length = min(int(BUCKET_PART * trained), MAX_SCALE * MAX_BUCKET_LENGTH)
    return count_blocks(length) * BLOCK if is_nccl else 0


class Fusion:
    """Holds the buckets of one model back until they are long enough together.

    Args:
        group: Carries the exchanges.
        model: The model, or None if something may wait for a bucket before the last one has arrived.

    Attributes:
        length: The number of values from which buckets are sent. It is 0 if each is sent on its own.
    """

    def __init__(self, group: ScriptGroup, model: Module | None) -> None:
        self._group = group
        self._ids = {id(p) for p in model.parameters() if p.requires_grad} if model is not None else set()
        self._usual_length = length_for(model, not group.blocks_host) if model is not None else 0
        self.length = self._usual_length
        self._clear()

    def _clear(self) -> None:
        self._promises: list[Promise] = []
        self._parameters: list[Any] = []
        self._marks: list[accelerator.Mark] = []

    def adopt(self, length: int | None) -> bool:
        """Take the length of a loaded state, or else the usual one. Return whether the state's was possible."""
        is_possible = bool(self._ids) or not length
        self.length = length if is_possible and length is not None else self._usual_length
        return is_possible

    def add(self, gradients: Tensor, parameters: Sequence[Any], is_last: bool, prepare: Prepare) -> Future[Tensor]:
        """Return the future of a bucket's mean. It may begin only when later buckets have been added."""
        if id(parameters[0]) not in self._ids:
            return self._group.start(prepare([gradients], list(parameters)), gradients)
        held = self._promises[0].values if self._promises else gradients
        if gradients.numel() >= self.length or (gradients.dtype, gradients.device) != (held.dtype, held.device):
            self.send(prepare)
        promise = self._group.promise(gradients)
        self._promises.append(promise)
        self._parameters += parameters
        if is_last or sum(waiting.values.numel() for waiting in self._promises) >= self.length:
            self.send(prepare)
        else:
            # The hook of a later bucket may run on another stream.
            self._marks += accelerator.marks([gradients])
        return promise.future

    def send(self, prepare: Prepare) -> None:
        """Start the mean of the buckets that are held back, if there are any."""
        promises = self._promises
        if not promises:
            return
        marks = self._marks
        average = prepare([promise.values for promise in promises], self._parameters)
        self._clear()

        def exchange() -> None:
            accelerator.follow(marks)
            average()

        self._group.fulfill(exchange, promises)
