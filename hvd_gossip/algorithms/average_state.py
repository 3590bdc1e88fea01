"""Optimizer state averaging: average the state of the local optimizer whenever the model is averaged.

Whenever the wrapped algorithm computes `x <- W (...)`, this wrapper also computes `s <- W s` for every state tensor s
that has the shape of its parameter, such as momentum and Adam's moments. If the wrapped algorithm takes a global
average, `11^T/n` replaces W. Step counters and matrices such as Shampoo's are not averaged. Without this wrapper, all
optimizer state stays local.

The mean of s is preserved whenever the mean of x is. The state is not averaged in a step in which the replicas hold
different state tensors, which happens if a replica had no data or no gradient.

Requirements and memory: as for the wrapped algorithm. Communication per rank and average: the model and the optimizer
state.

Source: Yu, Jin and Yang, On the Linear Speedup Analysis of Communication Efficient Momentum SGD for Distributed
Non-Convex Optimization (2019), arXiv:1905.03817.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import torch

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State, Wrapper
from hvd_gossip.mixing.base import Average, Buffers, DelegatingMixer, Mixer, mean_scalar

__all__ = ["AverageState"]


class AverageState(Wrapper):
    """A wrapper that averages the optimizer state along with the model.

    Args:
        base: the algorithm to wrap. It must average the model itself.

    Raises:
        ValueError: `base` does not average the model itself, or corrects the momentum.
    """

    name = "average_state"
    averages_state = True

    def __init__(self, base: Algorithm) -> None:
        super().__init__(base)
        if not base.capabilities.mixes_parameters:
            raise ValueError(
                f"algorithm {self.name!r} cannot wrap {base.name!r}, which does not average the model itself. Use a "
                "base such as dpsgd, gradient_tracking, d2, exact_diffusion, delayed, quasi_global, local_sgd or "
                "gossip_pga."
            )
        if base.corrects_momentum:
            raise ValueError(
                f"algorithm {self.name!r} cannot be combined with correct_momentum, because it averages the momentum "
                "itself. Remove one of them."
            )
        self.capabilities = dataclasses.replace(
            base.capabilities,
            overlaps_forward=False,
            allows_compression=False,  # Adam's second moment must not become negative by rounding
            allows_local_steps=False,
            mixes_parameters=False,
            supports_shards=False,
            averages_every_step=False,  # Its averages already include the second moments
        )

    def averaged_steps(self, step_count: int, state: State) -> int:
        return self.base.averaged_steps(step_count, state)

    def first_averages(self, x: Buffers, state: State) -> Sequence[Average]:
        return self.base.first_averages(x, state)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        mixed = state.newest if self.base.mixes_copy else x
        return self.base.step(x, local, StateAveragingMixer(mixer, mixed, local), state)


class StateAveragingMixer(DelegatingMixer):
    """A mixer that averages the optimizer's state whenever it averages the model.

    Args:
        mixer: does the averaging.
        x: the model as the method mixes it, recognized as the same object.
        local: the optimizer.
    """

    def __init__(self, mixer: Mixer, x: Buffers, local: LocalOptimizer) -> None:
        super().__init__(mixer)
        self._x, self._local = x, local

    def mix(self, buffers: Buffers) -> None:
        super().mix(buffers)
        if buffers is self._x and (state := self._common_state()):
            super().mix(state)

    def allreduce_mean(self, buffers: Buffers) -> None:
        super().allreduce_mean(buffers)
        if buffers is self._x and (state := self._common_state()):
            super().allreduce_mean(state)

    def _common_state(self) -> Buffers:
        """Return the optimizer's state tensors if all replicas hold the same ones, else nothing."""
        state = self._local.state_tensors()
        key = torch.full(self._x[0].shape[:-1], float(state.key), dtype=torch.float64, device="cpu")
        is_same = key == mean_scalar(self._mixer, key)
        return state.buffers if mean_scalar(self._mixer, is_same.double()) == 1 else ()
