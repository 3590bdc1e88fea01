"""The parts of the exchange by messages that need no ranks."""

import numpy as np

from hvd_gossip.comm.transport.dist_graph import edge_hash


def test_hashes_of_edges_do_not_collide():
    sources, destinations = (part.ravel() for part in np.meshgrid(np.arange(1000), 7 * np.arange(1000)))
    assert len(np.unique(edge_hash(sources, destinations))) == 1_000_000
