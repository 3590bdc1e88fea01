"""CHOCO-SGD: replicas send compressed differences and average public copies of each other's models.

`x <- x + u(x, g)`,  `q = C(x - v)`,  `v <- v + q`,  `s <- s + W q`,  `x <- x + gamma (s - v)`

v is the public copy of x, which neighbors can reconstruct from q alone, and s = W v. Both start at 0. Averaging
preserves the mean of x. Requires a symmetric, static W and a compressor that is a contraction.

Memory: two copies of the model. Communication per rank and step: the compressed q to each neighbor.

Source: Koloskova, Stich and Jaggi, Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
Communication (2019), arXiv:1902.00340.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, assign
from hvd_gossip.algorithms.requirements import Capabilities, Requirements
from hvd_gossip.compression import Compressor, compressor as build_compressor
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.mixing.kernels.updates import subtract
from hvd_gossip.utils.option_checks import check_range

__all__ = ["Choco"]


class State(NamedTuple):
    """The state of CHOCO-SGD.

    Attributes:
        public: v, the copy of x that the neighbors know.
        neighbor_average: s = W v.
    """

    public: list[Tensor]
    neighbor_average: list[Tensor]


class Choco(Algorithm):
    """D-PSGD with compressed communication.

    Args:
        compressor: a `Compressor`, or a spec string such as "top_k:fraction=0.01". Inside another spec string, put a
            compressor with several options in parentheses.
        gamma: the consensus step size, in (0, 1]. Use a smaller value for stronger compression.

    Raises:
        ValueError: the compressor is unknown or not a contraction, or gamma is out of range.
    """

    name = "choco"
    requirements = Requirements(symmetric=True, doubly_stochastic=True, static=True)
    capabilities = Capabilities(
        allows_compression=False, allows_local_steps=True, supports_groups=False, supports_shards=False
    )

    def __init__(self, compressor: str | Compressor = "top_k:fraction=0.1", gamma: float = 0.5) -> None:
        self.compressor = build_compressor(compressor)
        if not self.compressor.is_contraction:
            raise ValueError(f"algorithm 'choco' requires a compressor that is a contraction, but got {compressor!r}.")
        self.gamma = check_range("gamma", gamma, 1e-6, 1, algorithm=self.name)

    def init(self, x: Buffers) -> State:
        return State([torch.zeros_like(b) for b in x], [torch.zeros_like(b) for b in x])

    def keeps_parameters(self, state: State) -> bool:
        return True

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        if local.is_replaced():
            # Compressed differences would take many steps to tell the new x, and pull at it meanwhile.
            assign(state.public, x)
            assign(state.neighbor_average, x)
            mixer.mix(state.neighbor_average)
        local.update()
        # An infinite parameter, such as a masked logit, would spoil all values that a compressor combines with it.
        differences = [subtract(b, v).masked_fill_(b.isinf(), 0) for b, v in zip(x, state.public, strict=True)]
        seed = local.step_index * len(x)
        sent, mixed = mixer.mix_compressed(differences, self.compressor, seed)
        for b, v, s, q, wq in zip(x, *state, sent, mixed, strict=True):
            v.add_(q)
            s.add_(wq.to(s.dtype))
            b.add_(subtract(s, v), alpha=self.gamma)
        return state
