"""What a step with the mean gradient needs besides `hvd_gossip.mean_gradients`: loss scaling, and equal replicas."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.mean_gradients.agreement import Agreement, Step
from hvd_gossip.mean_gradients.exchange import Compression, RankNetwork
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.torch.engine.equal_replicas import EqualReplicas, options_of
from hvd_gossip.torch.engine.non_finite import correct_scaler, gradients_of, has_overflow, unscale

__all__ = ["MeanSteps"]


class MeanSteps:
    """Prepares the updates of an optimizer whose ranks average gradients. It has nothing to do until `connect`.

    Args:
        world: the ranks.
        factor: of the mean, which is n for a sum and otherwise 1.

    Attributes:
        replicas: keeps the replicas equal.
        agreement: averages the gradients, or None.
        bits: 4 if the mean is rounded to so many bits, and otherwise None.
    """

    def __init__(self, world: World, factor: int) -> None:
        self._world = world
        self._factor = factor
        self.replicas = EqualReplicas(world)
        self.agreement: Agreement | None = None
        self.bits: int | None = None
        self.compression: Compression = None
        self._parameters: Sequence[Tensor] = ()
        self._loaded: Mapping[str, Any] | None = None

    def connect(
        self, parameters: Mapping[int, Tensor], choice: TransportChoice, compression: Compression, traffic: Traffic
    ) -> None:
        """Average the gradients of these parameters, by position, from now on. All ranks call this together."""
        self.disconnect()
        network = RankNetwork(self._world, choice, compression, traffic)
        self.agreement = Agreement(self._world, parameters, network, self._factor)
        self.agreement.reducer.loaded = self._loaded
        self._loaded = None
        self._parameters = list(parameters.values())
        self.compression = compression
        self.bits = None if network.packed_depth is None else 4

    def disconnect(self) -> None:
        """Stop averaging, on all ranks together."""
        if self.agreement:
            self._loaded = self.agreement.reducer.state_dict()
            self.agreement.close()
        self.forget()

    def forget(self) -> None:
        """Stop averaging without a message, because a rank has died."""
        self.agreement = None
        self.bits = None

    def add_gradient(self, parameter: Tensor, passes_per_step: int) -> None:
        """Take a gradient from a backward pass."""
        if self.agreement and not self._world.is_freed:
            self.agreement.add_gradient(parameter, passes_per_step)

    def discard(self) -> None:
        """Note that the script resets the gradients."""
        if self.agreement:
            self.agreement.discard()

    def prepare_update(self, optimizer: Any, step_count: int) -> tuple[bool, int]:
        """Give all ranks the same gradients and replicas. Return whether they update, and their step count."""
        assert self.agreement is not None
        has_scaler = getattr(optimizer, "found_inf", None) is not None
        overflow = has_scaler and bool(optimizer.found_inf)
        scale = optimizer.grad_scale if has_scaler else None
        replica = self.replicas.fingerprint(self._parameters, step_count)
        step = Step(
            replica, hash(tuple(options_of(optimizer).values())), has_scaler, overflow, partial(unscale, optimizer)
        )
        vote = self.agreement.step(step, 1.0 if scale is None else float(scale))
        step_count = self.replicas.make_equal(optimizer, self._parameters, step_count, vote.differs("replica"))
        if vote.differs("options"):
            self.replicas.share_options(optimizer)
        skips = vote.any("has scaler") and (vote.any("overflow") or self._has_overflowed_in_transit(optimizer))
        if has_scaler and skips != overflow:
            correct_scaler(optimizer, skips)
        return not skips, step_count

    def _has_overflowed_in_transit(self, optimizer: Optimizer) -> bool:
        return self.compression is torch.float16 and has_overflow(gradients_of(optimizer))

    def state_dict(self) -> dict[str, Any]:
        """Return this object's entries of the runner's state."""
        state = self.agreement.reducer.state_dict() if self.agreement else self._loaded
        return {"mean_gradients": state} if state else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load these entries. A rank may call this alone."""
        loaded = state.get("mean_gradients", {})
        if self.agreement:
            self.agreement.reducer.loaded = loaded
        else:
            self._loaded = loaded
