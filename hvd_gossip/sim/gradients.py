"""The gradient of each replica's own loss at its own parameters, written into one `[n, d]` buffer.

`torch.func.vmap` computes replicas in chunks, so that a chunk's activations stay in the cache, or one by one as on
ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import vmap

from hvd_gossip.sim.batches import Batch, Group, group_batches, split_group
from hvd_gossip.sim.random_streams import RandomStreams
from hvd_gossip.sim.stack import Stack

__all__ = ["Gradients", "Loss", "cross_entropy"]

CHUNK_SAMPLES = 1024
"""Replicas are computed together until they have so many samples."""
Loss = Callable[..., Tensor]
"""`loss(model, *batch)` of one replica returns a scalar; `model` is called as a module is."""


def cross_entropy(model: Callable[[Tensor], Tensor], inputs: Tensor, labels: Tensor) -> Tensor:
    """Return the cross entropy of a classifier, the mean over the batch."""
    return nn.functional.cross_entropy(model(inputs), labels)


class Gradients:
    """Gradients of all replicas.

    Args:
        stack: the replicas.
        loss: what is minimized.
        chunk: replicas computed together; 1 for one by one, None for as many as have 1,024 samples.
        randomness: "ranks" draws a replica's random numbers as its rank would, which needs chunk = 1; "different" draws
            others for each replica, at any chunk.
        seed: replica i begins with the random numbers of rank i of `hvd-gossip train --seed`.

    Attributes:
        values: gradients, `[n, d]` for each of the stack's buffers, zero where there is none.
        present: which parameters of which replica have one, `[n, parameters]`.
    """

    def __init__(self, stack: Stack, loss: Loss, chunk: int | None, randomness: str, seed: int) -> None:
        self.stack, self.loss, self.chunk = stack, loss, chunk
        self.randomness = randomness
        self._allocate()
        self.streams = RandomStreams(stack.n, seed, stack.buffers[0].device)
        vmap_randomness = "different" if randomness == "different" else "error"
        self._losses = vmap(self._loss, randomness=vmap_randomness)

    def _allocate(self) -> None:
        self.values = self.stack.allocate()
        self.views = self.stack.views(self.values)
        self.present = torch.zeros(self.stack.n, len(self.views), dtype=torch.bool, device="cpu")

    def keep(self, rows: Sequence[int]) -> None:
        """Go on with some of the replicas, which `stack` holds already."""
        self._allocate()
        self.streams.keep(rows)

    def compute(self, batches: Batch | Sequence[Batch | None], keep: bool = False) -> Tensor:
        """Compute all gradients, and return the losses `[n]`, NaN for a replica without a batch.

        Args:
            batches: of all replicas; None for those without one.
            keep: leave the gradients of replicas without a batch as they are.
        """
        groups = group_batches(batches, self.stack.n)
        losses = self.values[0].new_full((self.stack.n,), torch.nan, dtype=self.values[0].dtype.to_real())
        if not keep and sum(len(group.batch[0]) for group in groups) < self.stack.n:
            self.present.fill_(False)
            for value in self.values:
                value.zero_()
        for group in groups:
            for part in split_group(group, self._chunk_length(group)):
                losses[part.rows] = self._compute_part(part)
        return losses

    def _chunk_length(self, group: Group) -> int:
        """Return how many replicas of a group are computed together."""
        batch = group.batch[0]
        samples = batch.shape[1] if batch.dim() > 1 else 1
        return self.chunk or (1 if self.stack.n == 1 else max(1, CHUNK_SAMPLES // max(1, samples)))

    def _compute_part(self, part: Group) -> Tensor:
        if self.chunk == 1 or self.stack.n == 1:
            assert isinstance(part.rows, slice) or len(part.rows) == 1
            index = part.rows.start if isinstance(part.rows, slice) else int(part.rows)
            return self._compute_one(index, tuple(tensor[0] for tensor in part.batch))
        # vmap computes the losses of all replicas at once; their sum has each replica's own gradient.
        point = self._leaves(self.stack.point(part.rows))
        state = self.stack.module_buffers_of(part.rows)
        with torch.enable_grad():
            losses = self._vmapped(point, state, part.batch)
            self._write(part.rows, torch.autograd.grad(losses.sum(), list(point.values()), allow_unused=True))
        self.stack.write_module_buffers(part.rows, state)
        return losses.detach()

    def _compute_one(self, index: int, batch: Batch) -> Tensor:
        """Compute one replica exactly as its rank would do it."""
        point = self._leaves(self.stack.point(index))
        with torch.enable_grad(), self.streams.use(index):
            loss = self._loss(point, self.stack.module_buffers_of(index), *batch)
            check_scalar(loss)
            self._write(index, torch.autograd.grad(loss, list(point.values()), allow_unused=True))
        return loss.detach()

    def _vmapped(self, point: dict[str, Tensor], state: dict[str, Tensor], batch: Batch) -> Tensor:
        try:
            with self.stack.batched_attention():
                losses = self._losses(point, state, *batch)
        except RuntimeError as error:
            raise ValueError(self._advice(str(error))) from error
        check_scalar(losses[0])
        return losses

    def _advice(self, error: str) -> str:
        if "randomness" in error and self.randomness == "ranks":
            return (
                "the model draws random numbers. Use chunk=1 to give each replica the random numbers of its rank, or "
                "randomness='different', which is faster but draws different numbers."
            )
        return f"replicas of this model cannot be computed together. Use chunk=1 (torch.func.vmap: {error})"

    def _loss(self, point: dict[str, Tensor], state: dict[str, Tensor], *batch: Any) -> Tensor:
        return self.loss(lambda *inputs: self.stack.call(point, state, *inputs), *batch)

    @staticmethod
    def _leaves(point: dict[str, Tensor]) -> dict[str, Tensor]:
        return {name: value.detach().requires_grad_() for name, value in point.items()}

    @torch.no_grad()
    def _write(self, rows: Any, gradients: Sequence[Tensor | None]) -> None:
        for view, gradient in zip(self.views, gradients, strict=True):
            view[rows] = 0 if gradient is None else gradient
        self.present[rows] = self.present.new_tensor([gradient is not None for gradient in gradients])


def check_scalar(loss: Tensor) -> None:
    """Check that a loss is one number.

    Raises:
        ValueError: it is not.
    """
    if loss.numel() != 1:
        raise ValueError(f"the loss of a replica must be a scalar, such as a mean, but got shape {tuple(loss.shape)}.")
