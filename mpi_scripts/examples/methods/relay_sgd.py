"""RelaySGD: each replica relays the models of a whole tree, so that all get the same weight.

`y = x + u(x, g)`,  `m[i -> j] <- y + sum_{k != j} m[k -> i]`,  `x <- (y + sum_j m[j -> i]) / count`

The count of the models in each message is relayed in the same way. A model arrives one step later for each hop.

    mpirun -n 7 hvd-gossip train --extension relay_sgd.py --algorithm relay_sgd --graph binary_tree

Source: Vogels et al., RelaySum for Decentralized Deep Learning on Heterogeneous Data (2021), arXiv:2110.04175.
"""

from typing import NamedTuple

import networkx as nx
import torch

from hvd_gossip.algorithms import ALGORITHMS, Algorithm, Buffers, Capabilities, LocalOptimizer, Mixer, Requirements
from hvd_gossip.graphs import Schedule


class State(NamedTuple):
    """The last message from each neighbor for each buffer, and then their counts. It is empty at first."""

    received: list[torch.Tensor]


class RelaySGD(Algorithm):
    """RelaySGD on one tree."""

    name = "relay_sgd"
    requirements = Requirements(symmetric=True, doubly_stochastic=True, static=True)
    capabilities = Capabilities(allows_compression=False, supports_groups=False)

    def prepare(self, schedule: Schedule) -> Schedule:
        graph = super().prepare(schedule)(0).to_networkx().to_undirected()
        if graph.number_of_edges() - nx.number_of_selfloops(graph) != schedule.n - 1:
            raise ValueError(f"relay_sgd needs a tree, such as binary_tree, but {schedule.name!r} has a cycle.")
        return schedule

    def init(self, x: Buffers) -> State:
        return State([])

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        local.update()
        values = [buffer.unsqueeze(-2) for buffer in (*x, torch.ones_like(x[0][..., :1]))]
        slots = mixer.neighbor_weights().shape[-2]
        old = state.received or [torch.zeros_like(value).repeat_interleave(slots, dim=-2) for value in values]
        messages = [value + m.sum(dim=-2, keepdim=True) - m for value, m in zip(values, old, strict=True)]
        *models, counts = mixer.neighbor_alltoall(messages)
        for buffer, received in zip(x, models, strict=True):
            buffer.add_(received.sum(dim=-2)).div_(1 + counts.sum(dim=-2).to(buffer))
        return State([*models, counts])


ALGORITHMS["relay_sgd"] = RelaySGD
