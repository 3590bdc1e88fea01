"""The gradient of each replica's own loss at its own parameters, written into one `[n, d]` buffer.

`torch.func.vmap` computes replicas in chunks, so that a chunk's activations stay in the cache. If that fails, or would
lose something that the model does, the replicas are computed one by one, as on ranks. Each new kind of batch is first
compared with a plain replica, and every pass is watched for code that a script may switch on later.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import vmap

from hvd_gossip.sim.batches import Batch, Batches, Group, UnstackableError, each_batch, group_batches, split_group
from hvd_gossip.sim.compiled_passes import CompiledPasses
from hvd_gossip.sim.dropout import MaskLayout, MaskRecorder, ReplicaMasks
from hvd_gossip.sim.random_streams import RandomStreams
from hvd_gossip.sim.stack import Stack, recurrent_module, repeat
from hvd_gossip.sim.template import unfreezing_error
from hvd_gossip.sim.vmap_checks import AutogradWatch, DtypeWatch, Results, find_difference, trial_point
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
        randomness: "ranks" draws a replica's random numbers as its rank would, which needs chunk = 1 except for
            dropout on a CPU; "different" draws others for each replica, at any chunk.
        seed: replica i begins with the random numbers of rank i of `hvd-gossip train --seed`.

    Attributes:
        values: gradients, `[n, d]` for each of the stack's buffers, zero where there is none.
        present: which parameters of which replica have one, `[n, parameters]`.
        obstacle: why the replicas cannot be computed together, once that has been found.
        compared: the kinds of batches for which `vmap` has given the results of a plain replica.
        fitting_chunk: the number of replicas that a GPU has room for, which replaces the default of `chunk`.
        compiled: compiles the passes of replicas that are computed together, or None.
        weights: the factor of each replica's gradient, `[n]`, or None for 1. A factor of 0 also removes NaN.
    """

    def __init__(self, stack: Stack, loss: Loss, chunk: int | None, randomness: str, seed: int) -> None:
        self.stack, self.loss, self.chunk = stack, loss, chunk
        self.randomness = randomness
        self._allocate()
        self.streams = RandomStreams(stack.n, seed, stack.buffers[0].device)
        recurrent = recurrent_module(stack.model)
        self.obstacle = recurrent and f"{recurrent!r} is recurrent"
        self.fitting_chunk: int | None = None
        self.compiled: CompiledPasses | None = None
        self.weights: Tensor | None = None
        self._frozen = {name: p for name, p in stack.model.named_parameters() if name not in stack.trained}
        self.compared: set[str] = set()
        self._written_buffers: dict[str, list[str]] = {}
        self._masks: dict[Hashable, list[MaskLayout]] = {}
        self._precision = DtypeWatch()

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

        Raises:
            ValueError: a parameter has been unfrozen.
        """
        for name, parameter in self._frozen.items():
            if parameter.requires_grad:
                raise unfreezing_error(name)
            # An optimizer may hold it, and would apply a gradient that is left from earlier training.
            parameter.grad = None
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
        for index, batch in batches.items():
            with self.streams.use(index), self.stack.use(index, template):
                losses[index], gradients = self._plain_pass(batch)
                self._write(index, gradients)

    @torch.enable_grad()
    def _plain_pass(self, batch: Batch) -> tuple[Tensor, Sequence[Tensor | None]]:
        """Return the loss and the gradients of the replica that the model is at the moment."""
        parameters = list(self.stack.trained.values())
        loss = self.loss(self.stack.model, *batch)
        check_scalar(loss)
        # A script may train the same model with a DistributedOptimizer, which must not count these passes.
        if any(map(is_own_hook, self._hooks())):
            return loss.detach(), torch.autograd.grad(loss, parameters, allow_unused=True)
        loss.backward()
        return loss.detach(), [parameter.grad for parameter in parameters]

    def _hooks(self) -> list[Callable[..., Any]]:
        return [hook for parameter in self.stack.trained.values() for hook in tensor_hooks(parameter)]

    def _compute_together(self, batches: Batches, losses: Tensor, is_done: Tensor) -> None:
        """Compute replicas in chunks until all are done, or an `obstacle` is found."""
        try:
            if any(self.stack.changes) or not all(map(is_own_hook, self._hooks())):
                raise LostEffectError("replicas have state of their own, or parameters have hooks")
            if not all(parameter.requires_grad for parameter in self.stack.trained.values()):
                raise LostEffectError("a parameter has been frozen")
            for group in group_batches(batches, self.stack.n):
                for part in split_group(group, self._chunk_length(group)):
                    with self._explained():
                        losses[part.rows] = self._compute_part(part)
                    is_done[part.rows] = True
        except (LostEffectError, UnstackableError) as error:
            self.obstacle = str(error)
            if self.chunk:
                warn_user(f"chunk={self.chunk} has no effect: replicas are computed one by one, because {error}.")

    def _chunk_length(self, group: Group) -> int:
        """Return how many replicas of a group are computed together."""
        return self.chunk or self.fitting_chunk or min(self.stack.n, max(1, CHUNK_SAMPLES // max(1, group.batch_size)))

    @contextmanager
    def _explained(self) -> Iterator[None]:
        """Turn a failure of `vmap` into a `LostEffectError`, or a `ValueError` if the user has asked for chunks."""
        try:
            yield
        except LostEffectError:
            raise
        except Exception as error:
            if self.chunk and isinstance(error, RuntimeError):
                raise ValueError(self._advice(str(error))) from error
            # A mistake in the model shows again when it is called without vmap.
            raise LostEffectError(f"vmap fails ({type(error).__name__})") from error

    def _compute_part(self, part: Group) -> Tensor:
        """Compute some replicas at once, or leave them as they were and raise an error."""
        key = (part.kind, part.layout, self.stack.model.training)
        masks = self._masks.get(key, [])
        try:
            return self._compute_with_masks(part, masks)
        except RuntimeError:
            if self.randomness == "different" or not self.stack.buffers[0].is_cpu:
                raise
            # The cause may be dropout that is not known yet, or that the script has switched on or off.
            self._masks[key] = self._record_masks(part)
            if self._masks[key] == masks:
                raise
        return self._compute_with_masks(part, self._masks[key])

    def _compute_with_masks(self, part: Group, masks: list[MaskLayout]) -> Tensor:
        """Do `_compute_part` for a model that draws exactly these dropout masks."""
        # Under vmap, a model cannot branch on values. One trial per kind of batch is therefore enough.
        kind = repr((part.kind, self.stack.model.training, *map(tuple, masks)))
        if kind not in self._written_buffers:
            self._try(part, kind, masks)
        point = self.stack.point(part.rows)
        state = self.stack.module_buffers_of(part.rows)
        before = {name: state[name].clone() for name in self._written_buffers[kind]}
        try:
            with self.streams.generators(part.indices if masks else []) as generators:
                run = partial(self._batched_pass, masks=masks, generators=generators)
                if self.compiled and not masks and part.batch_size == self.compiled.batch_size:
                    run = partial(self.compiled.run, kind, run)
                losses, gradients = run(point, state, part.batch)
        except Exception:
            for name, value in before.items():
                self.stack.module_buffers[name][part.rows] = value
            raise
        self._write(part.rows, gradients)
        self.stack.write_module_buffers(part.rows, state)
        return losses

    @torch.enable_grad()
    def _batched_pass(
        self,
        parameters: Mapping[str, Tensor],
        state: dict[str, Tensor],
        batch: Batch,
        masks: list[MaskLayout],
        generators: Sequence[torch.Generator],
    ) -> tuple[Tensor, Sequence[Tensor | None]]:
        """Return the losses and the gradients of stacked replicas, which draw their masks from the generators."""
        point = {name: value.detach().requires_grad_() for name, value in parameters.items()}
        watch = AutogradWatch()
        self.stack.has_lost_assignment = False
        randomness = "different" if masks or self.randomness == "different" else "error"
        with self.stack.batching(), ReplicaMasks(masks, generators) if masks else nullcontext():
            losses = vmap(self._loss, randomness=randomness)(point, state, *batch, watch=watch)
        if watch.question:
            raise LostEffectError(f"the model or a backward hook uses {watch.question}, which vmap hides")
        if self.stack.has_lost_assignment:
            raise LostEffectError("the forward pass assigns or resizes a buffer")
        check_scalar(losses[0])
        # A gradient reaches the model's own parameters only through references that `functional_call` cannot replace.
        originals = self.stack.trained.values()
        # The sum of all losses has each replica's own gradient.
        gradients = torch.autograd.grad(losses.sum(), [*point.values(), *originals], allow_unused=True)
        if any(gradient is not None for gradient in gradients[len(point) :]):
            raise LostEffectError("the model keeps references to its parameters outside of their modules")
        return losses.detach(), gradients[: len(point)]

    def _try(self, part: Group, kind: str, masks: list[MaskLayout]) -> None:
        """Check on copies of a replica that `vmap` does everything that a rank would do.

        Raises:
            LostEffectError: it does not.
        """

        def compute(nudge: int) -> tuple[Results, Results]:
            return self._try_batched(part, kind, masks, nudge), self._try_plain(part, nudge)

        device = self.stack.buffers[0].device
        with torch.random.fork_rng([device] if device.type == "cuda" else []):
            # A resumed run does not compare again, so that it cannot decide differently.
            if kind in self.compared:
                self._try_batched(part, kind, masks, 0)
            elif name := find_difference(compute):
                raise LostEffectError(f"vmap changes {name}")
        self.compared.add(kind)

    def _copies(self, part: Group, nudge: int) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Return parameters and buffers for a trial, which are made from those of the part's first replica."""
        row = part.indices[0]
        buffers = {name: value.clone() for name, value in self.stack.module_buffers_of(row).items()}
        return trial_point(self.stack.point(row), nudge, self._precision.dtypes), buffers

    def _try_batched(self, part: Group, kind: str, masks: list[MaskLayout], nudge: int) -> Results:
        """Return the results of the first of two replicas under `vmap`, and note which buffers the model writes."""
        stack = self.stack
        parameters, buffers = self._copies(part, nudge)
        point = {name: repeat(value, 2) for name, value in parameters.items()}
        state = {name: repeat(value, 2) for name, value in buffers.items()}
        pair = part._replace(tensors=[torch.stack([tensor[0], tensor[-1]]) for tensor in part.tensors])
        generators = [torch.Generator().manual_seed(seed) for seed in range(2)]
        snapshot = Snapshot(stack.model, [*stack.trained.values(), *stack.model.buffers()])
        try:
            with seeded(0, with_torch=False):
                losses, gradients = self._batched_pass(point, state, pair.batch, masks, generators)
                if not are_python_generators_unused(0):
                    raise LostEffectError("the model draws random numbers from NumPy or Python")
        finally:
            changes = snapshot.restore()
        if changes:
            raise LostEffectError(f"the forward pass changes {readable(changes[0].path) or 'an attribute'}")
        if not all(has_content(point[name][0], value) for name, value in parameters.items()):
            raise LostEffectError("the forward pass changes parameters")
        self._written_buffers[kind] = [name for name in buffers if not has_content(state[name][0], buffers[name])]
        random_states = torch.stack([generator.get_state() for generator in generators])
        results = self._results(losses, gradients, state, random_states)
        return {name: value[0].clone() for name, value in results.items()}

    def _try_plain(self, part: Group, nudge: int) -> Results:
        """Return the results of a replica without `vmap`."""
        parameters, buffers = self._copies(part, nudge)
        batch = part.copy_first()
        with seeded(0), self.stack.template().use(parameters, buffers, []), self._precision:
            loss, gradients = self._plain_pass(batch)
            random_state = torch.get_rng_state()
        return self._results(loss, gradients, buffers, random_state)

    def _record_masks(self, part: Group) -> list[MaskLayout]:
        """Return the layouts of the dropout masks that a replica draws without `vmap`."""
        parameters, buffers = self._copies(part, 0)
        batch = part.copy_first()
        recorder = MaskRecorder()
        with seeded(0), self.stack.template().use(parameters, buffers, []), torch.enable_grad(), recorder:
            self.loss(self.stack.model, *batch)
        return recorder.layouts

    def _results(
        self, loss: Tensor, gradients: Sequence[Tensor | None], buffers: Mapping[str, Tensor], random_state: Tensor
    ) -> Results:
        named = zip(self.stack.trained, gradients, strict=True)
        results = {"the loss": loss}
        results |= {f"the gradient of {name!r}": gradient for name, gradient in named if gradient is not None}
        results |= {f"the buffer {name!r}": value for name, value in buffers.items()}
        if self.randomness == "ranks":
            results["the state of the random number generator"] = random_state
        return results

    def _advice(self, error: str) -> str:
        if "randomness" in error and self.randomness == "ranks":
            return (
                "the model draws random numbers, and only those of dropout on a CPU can be batched. Use chunk=1 to "
                "give each replica the random numbers of its rank, or randomness='different', which is faster but "
                "draws different numbers."
            )
        return f"replicas of this model cannot be computed together. Use chunk=1 (torch.func.vmap: {error})"

    def _loss(self, point: dict[str, Tensor], state: dict[str, Tensor], *batch: Any, watch: AutogradWatch) -> Tensor:
        with watch:
            return self.loss(partial(self.stack.call_with, point | state), *batch)

    @torch.no_grad()
    def _write(self, rows: Any, gradients: Sequence[Tensor | None]) -> None:
        for view, gradient in zip(self.views, gradients, strict=True):
            view[rows] = 0 if gradient is None else gradient.to_dense()
        if self.weights is not None:
            for values in self.values:
                weights = self.weights[rows, None].to(values.dtype)
                values[rows] = (values[rows] * weights).where(weights != 0, 0)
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
