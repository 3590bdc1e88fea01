"""Decides what a call of PyTorch's clipping means for optimizers that take allreduce's step sizes on a graph."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from torch import Tensor

from hvd_gossip.torch.engine.gradient_probe import Clip
from hvd_gossip.torch.engine.runner import OptimizerRunner

__all__ = ["clip_on_graphs"]

OTHER_CLIPPING = (
    "On a graph, clipping SGD's gradients by value or by another norm than the 2-norm would shorten the steps. Use "
    "clip_grad_norm_ with the 2-norm, or algorithm='mean'. To clip each rank's own gradient, do so inside "
    "`with optimizer.no_sync():`, or use algorithm='dpsgd'."
)


def clip_on_graphs(
    runners: Iterable[OptimizerRunner],
    parameters: Sequence[Tensor],
    limit: float | Tensor,
    norm: Tensor | None = None,
    norm_type: float | None = None,
) -> None:
    """Tell runners of a call that is about to clip by a norm, or else by value.

    Raises:
        ValueError: The ranks have to clip by a common factor, and this call has none.
    """
    ids = set(map(id, parameters))
    concerned = [runner for runner in runners if not ids.isdisjoint(runner.parameters.whole_ids)]
    active = [runner for runner in concerned if not is_replaced(runner, concerned)]
    for runner in concerned:
        probe = runner.gradient_probe
        if not runner.algorithm.uses_gain or not probe.concerns(parameters):
            continue
        # Of several optimizers for the same parameters, only the newest one sees the backward passes.
        if not probe.clips_whole_gradient(sharing(runner, concerned)[-1].backward_passes):
            continue
        clip = None if norm is None else Clip(ids, norm, limit)
        probe.first_clip = probe.first_clip or clip
        if not runner.method.shares_clipping:
            continue
        rivals = sharing(runner, active)
        candidates = [rival for rival in rivals if rival.method.shares_clipping and rival.algorithm.uses_gain]
        if runner not in candidates[-1:]:
            probe.clips_own = True
        elif probe.clips_own:
            continue
        elif clip and norm_type == 2:
            runner.clip_together(clip)
        elif rivals == candidates:
            raise ValueError(OTHER_CLIPPING)


def sharing(runner: OptimizerRunner, runners: Iterable[OptimizerRunner]) -> list[OptimizerRunner]:
    """Return those of some runners that train any of a runner's parameters."""
    return [other for other in runners if not other.parameters.whole_ids.isdisjoint(runner.parameters.whole_ids)]


def is_replaced(runner: OptimizerRunner, runners: Iterable[OptimizerRunner]) -> bool:
    """Return whether another runner of its parameters has been used twice since it. After once, they may take turns."""
    return any(other.last_uses[0] > runner.last_uses[1] for other in sharing(runner, runners))
