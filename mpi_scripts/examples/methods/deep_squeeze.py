"""DeepSqueeze: replicas average compressed models, and add what the compression has lost to their next message.

`y = x + u(x, g)`,  `v = y + e`,  `e <- v - C(v)`,  `x <- y + eta (W - I) C(v)`

    mpirun -n 4 hvd-gossip train --extension deep_squeeze.py --algorithm deep_squeeze:eta=0.2 --graph ring

Source: Tang et al., DeepSqueeze: Decentralization Meets Error-Compensated Compression (2019), arXiv:1907.07346.
"""

from typing import NamedTuple

import torch

from hvd_gossip import compression
from hvd_gossip.algorithms import ALGORITHMS, Algorithm, Buffers, Capabilities, LocalOptimizer, Mixer, Requirements


class State(NamedTuple):
    """The error e of each buffer."""

    errors: list[torch.Tensor]


class DeepSqueeze(Algorithm):
    """DeepSqueeze with a compressor, given as a spec string, and the consensus step size eta."""

    name = "deep_squeeze"
    requirements = Requirements(symmetric=True, doubly_stochastic=True)
    capabilities = Capabilities(allows_compression=False, supports_groups=False, supports_shards=False)

    def __init__(self, compressor: str = "sign", eta: float = 0.1) -> None:
        if not 0 < eta <= 1:
            raise ValueError(f"eta must be above 0 and at most 1, but got {eta}.")
        self.compressor = compression.compressor(compressor)
        self.eta = eta

    def init(self, x: Buffers) -> State:
        return State([torch.zeros_like(buffer) for buffer in x])

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        local.update()
        for error, buffer in zip(state.errors, x, strict=True):
            error.add_(buffer)
        sent, mixed = mixer.mix_compressed(state.errors, self.compressor, seed=local.step_index)
        for buffer, error, own, average in zip(x, state.errors, sent, mixed, strict=True):
            error.sub_(own)
            buffer.add_(average - own, alpha=self.eta)
        return state


ALGORITHMS["deep_squeeze"] = DeepSqueeze
