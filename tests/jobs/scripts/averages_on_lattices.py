"""Average on dense lattices; print the bytes that leave this rank's host, and those that `traffic` has counted."""

import json
from pathlib import Path

import torch

from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.graphs import schedule
from hvd_gossip.graphs.topologies import lattices
from hvd_gossip.mixing.matrix import MatrixMixer

LENGTH = 300_000


def bytes_of_host() -> int:
    """Return what this host has sent so far, once all ranks have come here."""
    ranks.barrier()
    lines = Path("/proc/self/net/dev").read_text().splitlines()
    sent = next(int(line.split()[9]) for line in lines if "eth0:" in line)
    ranks.barrier()
    return sent


# Otherwise only 16 ranks would have several blocks.
lattices.MAX_MERGED_BLOCKS = 1
world.start()
ranks = world.current()
cases = [(4, None, "mpi"), (4, torch.bfloat16, "mpi"), (6, None, "mpi"), (4, None, "gloo")]
found = []
for k, compression, backend in cases:
    graph = schedule(f"ring_lattice:k={k}", ranks.size)
    values = torch.randn(ranks.size, LENGTH, generator=torch.Generator().manual_seed(0))
    x = values[ranks.rank].clone()
    choice = TransportChoice(ranks, backend)
    choice.follow([x])
    mixer = NeighborMixer(ranks, graph, compression, choice=choice)
    before = bytes_of_host()
    mixer.set_round(0, 0)
    mixer.mix([x])
    found.append([bytes_of_host() - before, mixer.traffic.bytes])
    simulator = MatrixMixer(graph, compression)
    simulator.set_round(0, 0)
    simulator.mix([values])
    torch.testing.assert_close(x, values[ranks.rank])
    assert mixer.traffic.bytes == simulator.sent[ranks.rank]
print(json.dumps(found))
