"""The gradient of each replica's own loss at its own parameters, written into one `[n, d]` buffer.

`torch.func.vmap` computes replicas in chunks, so that a chunk's activations stay in the cache. If that fails, or would
lose something that the model does, the replicas are computed one by one, as on ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import vmap

from hvd_gossip.sim.batches import Batch, Batches, Group, UnstackableError, each_batch, group_batches, split_group
from hvd_gossip.sim.random_streams import RandomStreams
from hvd_gossip.sim.stack import Stack, recurrent_module
from hvd_gossip.utils.model_state import Snapshot, has_content
from hvd_gossip.utils.saved_state import readable
from hvd_gossip.utils.seeding import are_python_generators_unused, seeded
from hvd_gossip.utils.torch_internals import tensor_hooks
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["Gradients", "Loss", "cross_entropy"]

CHUNK_SAMPLES = 1024
"""Replicas are computed together until they have so many samples."""
Loss = Callable[..., Tensor]
"""`loss(model, *batch)` of one replica returns a scalar; `model` is called as a module is."""


def cross_entropy(model: Callable[[Tensor], Tensor], inputs: Tensor, labels: Tensor) -> Tensor:
    """Return the cross entropy of a classifier, the mean over the batch."""
    return nn.functional.cross_entropy(model(inputs), labels)


class LostEffectError(Exception):
    """The model does something that `vmap` would silently lose."""


class Gradients:
    """Gradients of all replicas.

    Args:
        stack: the replicas.
        loss: what is minimized.
        chunk: replicas computed together; 1 for one by one, None for as many as have 1,024 samples, if possible.
        randomness: "ranks" draws a replica's random numbers as its rank would, which needs chunk = 1; "different" draws
            others for each replica, at any chunk.
        seed: replica i begins with the random numbers of rank i of `hvd-gossip train --seed`.

    Attributes:
        values: gradients, `[n, d]` for each of the stack's buffers, zero where there is none.
        present: which parameters of which replica have one, `[n, parameters]`.
        obstacle: why the replicas cannot be computed together, once that has been found.
        max_chunk: the largest number of replicas that are computed together if `chunk` is None.
    """

    def __init__(self, stack: Stack, loss: Loss, chunk: int | None, randomness: str, seed: int) -> None:
        self.stack, self.loss, self.chunk = stack, loss, chunk
        self.randomness = randomness
        self._allocate()
        self.streams = RandomStreams(stack.n, seed, stack.buffers[0].device)
        vmap_randomness = "different" if randomness == "different" else "error"
        self._losses = vmap(self._loss, randomness=vmap_randomness)
        recurrent = recurrent_module(stack.model)
        self.obstacle = recurrent and f"{recurrent!r} is recurrent"
        self.max_chunk = stack.n
        self._checked: set[Hashable] = set()

    def _allocate(self) -> None:
        self.values = self.stack.allocate()
        self.views = self.stack.views(self.values)
        self.present = torch.zeros(self.stack.n, len(self.views), dtype=torch.bool, device="cpu")

    def keep(self, rows: Sequence[int]) -> None:
        """Go on with some of the replicas, which `stack` holds already."""
        self._allocate()
        self.streams.keep(rows)

    def compute(self, batches: Batches, keep: bool = False) -> Tensor:
        """Compute all gradients, and return the losses `[n]`, NaN for a replica without a batch.

        Args:
            batches: of all replicas; None for those without one.
            keep: leave the gradients of replicas without a batch as they are.
        """
        losses = self.values[0].new_full((self.stack.n,), torch.nan, dtype=self.values[0].dtype.to_real())
        if not keep and any(batch is None for batch in batches):
            self.present.fill_(False)
            for value in self.values:
                value.zero_()
        is_done = torch.zeros(self.stack.n, dtype=torch.bool, device="cpu")
        if not self._is_one_by_one:
            self._compute_together(batches, losses, is_done)
        if self._is_one_by_one:
            left = {index: batch for index, batch in each_batch(batches, self.stack.n).items() if not is_done[index]}
            self._compute_one_by_one(left, losses)
        return losses

    @property
    def _is_one_by_one(self) -> bool:
        return self.chunk == 1 or self.stack.n == 1 or self.obstacle is not None

    def _compute_one_by_one(self, batches: Mapping[int, Batch], losses: Tensor) -> None:
        """Compute each replica exactly as its rank would."""
        template = self.stack.template()
        parameters = list(self.stack.trained.values())
        # A script may train the same model with a DistributedOptimizer, which must not count these passes.
        has_optimizer = any(map(is_own_hook, self._hooks()))
        for index, batch in batches.items():
            with torch.enable_grad(), self.streams.use(index), self.stack.use(index, template) as model:
                loss = self.loss(model, *batch)
                check_scalar(loss)
                if has_optimizer:
                    self._write(index, torch.autograd.grad(loss, parameters, allow_unused=True))
                else:
                    loss.backward()
                    self._write(index, [parameter.grad for parameter in parameters])
            losses[index] = loss.detach()

    def _hooks(self) -> list[Callable[..., Any]]:
        return [hook for parameter in self.stack.trained.values() for hook in tensor_hooks(parameter)]

    def _compute_together(self, batches: Batches, losses: Tensor, is_done: Tensor) -> None:
        """Compute replicas in chunks until all are done, or an `obstacle` is found."""
        try:
            if any(self.stack.changes) or not all(map(is_own_hook, self._hooks())):
                raise LostEffectError("replicas have state of their own, or parameters have hooks")
            for group in group_batches(batches, self.stack.n):
                for part in split_group(group, self._chunk_length(group)):
                    # Under vmap, a model cannot branch on values. One check per kind of batch is therefore enough.
                    kind = (part.kind, self.stack.model.training)
                    losses[part.rows] = self._compute_part(part) if kind in self._checked else self._check_part(part)
                    self._checked.add(kind)
                    is_done[part.rows] = True
        except (LostEffectError, UnstackableError) as error:
            self.obstacle = str(error)
            if self.chunk:
                warn_user(f"chunk={self.chunk} has no effect: replicas are computed one by one, because {error}.")

    def _chunk_length(self, group: Group) -> int:
        """Return how many replicas of a group are computed together."""
        first = group.tensors[0]
        samples = first.shape[1] if first.dim() > 1 else 1
        return self.chunk or min(self.max_chunk, max(1, CHUNK_SAMPLES // max(1, samples)))

    def _compute_part(self, part: Group, before: Mapping[str, Tensor] | None = None) -> Tensor:
        """Compute some replicas at once. Given a copy of their parameters, check how the model uses these."""
        point = {name: value.detach().requires_grad_() for name, value in self.stack.point(part.rows).items()}
        state = self.stack.module_buffers_of(part.rows)
        # A gradient reaches the model's own parameters only through references that `functional_call` cannot replace.
        originals = [p for p in self.stack.model.parameters() if p.requires_grad] if before else []
        with torch.enable_grad():
            with self.stack.batched_attention():
                losses = self._losses(point, state, *part.batch)
            check_scalar(losses[0])
            # The sum of all losses has each replica's own gradient.
            gradients = torch.autograd.grad(losses.sum(), [*point.values(), *originals], allow_unused=True)
        if any(gradient is not None for gradient in gradients[len(point) :]):
            raise LostEffectError("the model keeps references to its parameters outside of their modules")
        if before and not all(has_content(point[name], value) for name, value in before.items()):
            raise LostEffectError("the forward pass changes parameters")
        self._write(part.rows, gradients[: len(point)])
        self.stack.write_module_buffers(part.rows, state)
        return losses.detach()

    def _check_part(self, part: Group) -> Tensor:
        """Do `_compute_part` if it does everything that ranks would do, and otherwise leave the replicas as they were.

        Raises:
            LostEffectError: it does not, or `vmap` fails and the user has not asked for chunks.
        """
        stack = self.stack
        before = {name: value.clone() for name, value in stack.point(part.rows).items()}
        # A buffer that is resized reaches into the rows of other replicas.
        buffers = {name: value.clone() for name, value in stack.module_buffers.items()}
        snapshot = Snapshot(stack.model, [*stack.trained.values(), *stack.model.buffers()])
        stack.has_lost_assignment = False
        try:
            with seeded(0, with_torch=False):
                losses = self._compute_part(part, before)
                if not are_python_generators_unused(0):
                    raise LostEffectError("the model draws random numbers from NumPy or Python")
            if stack.has_lost_assignment:
                raise LostEffectError("the forward pass assigns or resizes a buffer")
            if changes := snapshot.changes():
                raise LostEffectError(f"the forward pass changes {readable(changes[0].path) or 'an attribute'}")
        except Exception as error:
            snapshot.restore()
            for name, value in before.items():
                stack.parameters[name][part.rows] = value
            for name, value in buffers.items():
                stack.module_buffers[name].copy_(value)
            if isinstance(error, LostEffectError):
                raise
            if self.chunk and isinstance(error, RuntimeError):
                raise ValueError(self._advice(str(error))) from error
            # A mistake in the model shows again when it is called without vmap.
            raise LostEffectError(f"vmap fails ({type(error).__name__})") from error
        return losses

    def _advice(self, error: str) -> str:
        if "randomness" in error and self.randomness == "ranks":
            return (
                "the model draws random numbers. Use chunk=1 to give each replica the random numbers of its rank, or "
                "randomness='different', which is faster but draws different numbers."
            )
        return f"replicas of this model cannot be computed together. Use chunk=1 (torch.func.vmap: {error})"

    def _loss(self, point: dict[str, Tensor], state: dict[str, Tensor], *batch: Any) -> Tensor:
        return self.loss(partial(self.stack.call_with, point | state), *batch)

    @torch.no_grad()
    def _write(self, rows: Any, gradients: Sequence[Tensor | None]) -> None:
        for view, gradient in zip(self.views, gradients, strict=True):
            view[rows] = 0 if gradient is None else gradient.to_dense()
        self.present[rows] = self.present.new_tensor([gradient is not None for gradient in gradients])


def is_own_hook(hook: Callable[..., Any]) -> bool:
    """Return whether this package has registered a hook, and not the user."""
    function = hook.func if isinstance(hook, partial) else hook
    return str(getattr(function, "__module__", "")).startswith("hvd_gossip.")


def check_scalar(loss: Tensor) -> None:
    """Check that a loss is one number.

    Raises:
        ValueError: it is not.
    """
    if loss.numel() != 1:
        raise ValueError(f"the loss of a replica must be a scalar, such as a mean, but got shape {tuple(loss.shape)}.")
