"""ClippedGossip under attack: no neighbor can pull a replica further than tau times its weight.

`y = x + u(x, g)`,  `x_i <- y_i + sum_j W[i, j] clip(y_j - y_i, tau)`

The first replicas are Byzantine: they send noise, and are not scored. With `tau=inf`, the others run D-PSGD.

    mpirun -n 4 hvd-gossip train --extension clipped_gossip.py --algorithm clipped_gossip:attackers=1 --graph ring

Source: He, Karimireddy and Jaggi, Byzantine-Robust Decentralized Learning via ClippedGossip (2022), arXiv:2202.01545.
"""

import torch

from hvd_gossip.algorithms import ALGORITHMS, Algorithm, Buffers, Capabilities, LocalOptimizer, Mixer


class ClippedGossip(Algorithm):
    """ClippedGossip with the radius tau, among attackers whose noise has the standard deviation sigma."""

    name = "clipped_gossip"
    capabilities = Capabilities(allows_compression=False, supports_groups=False)

    def __init__(self, tau: float = 1.0, attackers: int = 0, sigma: float = 0.3) -> None:
        if not tau > 0:
            raise ValueError(f"tau must be above 0, but got {tau}.")
        self.tau = tau
        self.sigma = sigma
        self.unscored = range(attackers)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: None) -> None:
        local.update()
        is_attacker = local.replica_index < len(self.unscored)
        for buffer in x:
            noise = self.sigma * local.draw(torch.randn, buffer.shape[-1], dtype=buffer.dtype)
            buffer.copy_(torch.where(is_attacker, noise, buffer))

        theirs = mixer.neighbor_allgather(x)
        pulls = [other - own.unsqueeze(-2) for own, other in zip(x, theirs, strict=True)]
        factors = (self.tau / local.norm(pulls)).clamp(max=1)
        weights = mixer.neighbor_weights().to(factors)
        local.record("clipped fraction", (factors < 1).sum(dim=-2) / (weights > 0).sum(dim=-2).clamp(min=1))
        for buffer, pull in zip(x, pulls, strict=True):
            buffer += (weights * factors * pull).sum(dim=-2)


ALGORITHMS["clipped_gossip"] = ClippedGossip
