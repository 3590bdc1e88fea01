"""Gossip without a graph in the simulator. `hvd_gossip.algorithms.gossip` describes the method.

A late mean gives the same model whenever it is applied, so the simulator applies it at once. Only the measurement of
the excess loss has to wait for the next step, as it does on ranks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

import torch

from hvd_gossip.algorithms.gossip import STATE_FORMAT, Delays, Excess
from hvd_gossip.algorithms.look_ahead import bounded_factor, inner_product, look_ahead
from hvd_gossip.compression.fingerprints import checksums
from hvd_gossip.migrations.states import upgrade_gossip
from hvd_gossip.mixing.base import Buffers, assign, copies
from hvd_gossip.mixing.dtypes import accumulation_dtype
from hvd_gossip.mixing.kernels.tensor_lists import TensorList
from hvd_gossip.sim.gradients import Gradients
from hvd_gossip.sim.optimizers import LocalOptimizers
from hvd_gossip.sim.stack import Stack, mean

__all__ = ["SimulatedGossip"]


class SimulatedGossip:
    """Surrounds a step with the mean gradient: `begin_step`, the mean and the update, and `end_update`.

    Attributes:
        delays: Decides which steps are late.
        clip_factor: The factor by which the last mean was clipped.
    """

    def __init__(self, stack: Stack, gradients: Gradients, optimizers: LocalOptimizers, tolerance: float) -> None:
        self._stack = stack
        self._gradients = gradients
        self._optimizers = optimizers
        self._tolerance = tolerance
        self._ahead: Buffers = ()
        self.restart()

    def restart(self) -> None:
        """Begin with blocking steps."""
        self.delays = Delays()
        self.clip_factor = 1.0
        self._common: Buffers = ()
        self._left: list[int] | None = None
        self._excess: Excess | None = None
        self._decrease = 0.0
        self._usual_norms = torch.zeros((), device="cpu")

    @property
    def _has_written(self) -> bool:
        return self._left != checksums(self._stack.buffers)

    def common_model(self) -> Buffers:
        """Return the common model as a single row, or nothing if it is the mean of the replicas."""
        return self._common if self._common and not self._has_written else ()

    def begin_step(self, may_delay: bool, clip_norm: float | None) -> bool:
        """Return to the common model, and return whether this step is late. If so, the replicas look ahead first."""
        delays = self.delays
        x = self._stack.buffers
        if self._excess:
            delays.observe(self._excess, self._tolerance)
        excess = None
        if self._has_written:
            self._average_writes(may_delay)
        elif self._common:
            excess = Excess(delays.run, self._mean_product(self._common) / 2, self._decrease)
            assign(x, self._common)
        is_late = may_delay and delays.allows_late_step
        delays.count_step(is_late)
        self._common = ()
        self._excess = excess if is_late else None
        if is_late:
            self._look_ahead(clip_norm)
        elif excess:
            delays.observe(excess, self._tolerance)
        return is_late

    def _average_writes(self, may_delay: bool) -> None:
        for buffer in self._stack.buffers:
            if not torch.equal(buffer, buffer[:1].expand_as(buffer)):
                buffer[:] = mean(buffer)
        if self.delays.is_delayed or (may_delay and self.delays.allows_late_step):
            self.delays.wait_for_plain_loop()

    def _mean_product(self, common: Buffers) -> float:
        total = inner_product(self._gradients.values, TensorList(self._stack.buffers), TensorList(common))
        return float(total) / self._stack.n

    def _clip_own_gradients(self, limit: float) -> None:
        views = [view.unsqueeze(-1).flatten(1) for view in self._gradients.views]
        norms = torch.stack([torch.linalg.vector_norm(view, dim=1) for view in views]).norm(dim=0)
        norms = norms.to(accumulation_dtype(norms.dtype))
        last = norms.new_tensor(self.clip_factor)
        factors, self._usual_norms = bounded_factor(norms, last, self._usual_norms.to(norms), limit)
        for values in self._gradients.values:
            values.mul_(factors[:, None])

    def _look_ahead(self, clip_norm: float | None) -> None:
        stack = self._stack
        common = [buffer[:1].clone() for buffer in stack.buffers]
        unclipped = () if clip_norm is None else copies(self._gradients.values)
        if clip_norm is not None:
            self._clip_own_gradients(clip_norm)
        for block in self._optimizers.blocks(fills_gradients=True):
            look_ahead(block.optimizer)
        if unclipped:
            assign(self._gradients.values, unclipped)
        # A stacked optimizer also steps the replicas that lack a gradient.
        parameters = zip(stack.views(stack.buffers), stack.views(common), self._gradients.present.T, strict=True)
        for ahead, x, present in parameters:
            if not present.all():
                ahead[~present] = x
        self._decrease = -self._mean_product(common)
        self._ahead = copies(stack.buffers)
        assign(stack.buffers, common)

    def end_update(self) -> None:
        """After the update of the common model, let the replicas of a late step be those that look ahead."""
        x = self._stack.buffers
        if self._ahead:
            self._common = [buffer[:1].clone() for buffer in x]
            assign(x, self._ahead)
            self._ahead = ()
        self._left = checksums(x)

    def state_dict(self) -> dict[str, Any]:
        """Return the state."""
        return {
            "format": STATE_FORMAT,
            "delays": asdict(self.delays),
            "clip_factor": self.clip_factor,
            "usual_norm": self._usual_norms.tolist(),
            "decrease": self._decrease,
            "common": list(self._common),
            "left": self._left,
            "excess": self._excess and list(self._excess),
        }

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Continue where `state_dict` was taken, or begin anew."""
        self.restart()
        if not state:
            return
        state = upgrade_gossip(state)
        self.delays = Delays(**state["delays"])
        usual = torch.tensor(state["usual_norm"], dtype=torch.float64, device="cpu")
        # Replicas may have been added since.
        self._usual_norms = usual if usual.numel() == self._stack.n else usual.mean()
        self._decrease = state["decrease"]
        self.clip_factor = state["clip_factor"]
        self._common = [row.to(x.device) for row, x in zip(state["common"], self._stack.buffers, strict=False)]
        self._left = state["left"]
        self._excess = state["excess"] and Excess(*state["excess"])
