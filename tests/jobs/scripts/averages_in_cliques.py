"""Average in cliques of ranks and of nodes; print the models that leave this rank's host in a round of each."""

import json
from pathlib import Path

import numpy as np
import torch

from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime import world
from hvd_gossip.graphs import StaticSchedule, complete, schedule
from hvd_gossip.graphs.topologies.derived import GroupMeans
from hvd_gossip.mixing.base import Average, assign
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.matrix import MatrixMixer

LENGTH = 400_000


def bytes_of_host() -> int:
    """Return what this host has sent so far, once all ranks have come here."""
    ranks.barrier()
    lines = Path("/proc/self/net/dev").read_text().splitlines()
    sent = next(int(line.split()[9]) for line in lines if "eth0:" in line)
    ranks.barrier()
    return sent


world.start()
ranks = world.current()
all_nodes = StaticSchedule(GroupMeans("nodes", complete(3), np.unique(ranks.nodes(), return_inverse=True)[1]))
cases = {
    "all nodes": (all_nodes, None),
    "all nodes, bf16": (all_nodes, torch.bfloat16),
    "complete": (schedule("complete", ranks.size), None),
}
models = {}
for name, (graph, compression) in cases.items():
    for overlaps in (False, True):
        values = torch.randn(ranks.size, LENGTH, generator=torch.Generator().manual_seed(0))
        parameters = FlatParameters([values[ranks.rank].clone()])
        mixer = NeighborMixer(ranks, graph, compression, overlap=overlaps)
        mixer.bind(parameters)
        simulator = MatrixMixer(graph, compression)
        before = bytes_of_host()
        mixer.set_round(0, 0)
        x = parameters.buffers
        assign(x, mixer.start(Average(x), None if overlaps else x).wait())
        models[name] = (bytes_of_host() - before) / (4 * LENGTH)
        simulator.set_round(0, 0)
        simulator.mix([values])
        torch.testing.assert_close(parameters.buffers[0], values[ranks.rank])
        assert mixer.traffic.bytes == simulator.sent[ranks.rank]
print(json.dumps([ranks.rank, models]))
