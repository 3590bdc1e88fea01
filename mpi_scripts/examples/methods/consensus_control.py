"""Consensus control by epochs: the graph gets denser while the replicas are too far apart, and otherwise sparser.

    mpirun -n 8 hvd-gossip train --extension consensus_control.py --graph consensus_control:target=0.3

Source: Kong et al., Consensus Control for Decentralized Deep Learning (2021), arXiv:2102.04828, which repeats the
average within a step instead of changing the graph.
"""

from hvd_gossip import graphs

LEVELS = ("one_peer_exponential", "random_ring", "exponential", "complete")


class ConsensusControl:
    """Moves one level up if the consensus distance is above the target, and one down if it is below half of it."""

    period = None
    measure = "consensus_distance"

    def __init__(self, n: int, target: float = 0.3) -> None:
        self.name = f"consensus_control:target={target}"
        self.n = n
        self.target = target
        self.schedules = [graphs.schedule(name, n) for name in LEVELS]
        self.level = len(LEVELS) - 1

    def __call__(self, round: int, epoch: int = 0) -> graphs.Topology:
        """Return the graph of a round."""
        return self.schedules[self.level](round)

    def decide(self, epoch: int, measured: float) -> str:
        """Choose the level of the next epoch, and return what the record says about it."""
        if measured > self.target:
            self.level = min(self.level + 1, len(LEVELS) - 1)
        elif measured < self.target / 2:
            self.level = max(self.level - 1, 0)
        return LEVELS[self.level]

    def state_dict(self) -> int:
        """Return what a checkpoint has to hold."""
        return self.level

    def load_state_dict(self, state: int) -> None:
        """Continue where `state_dict` was taken."""
        self.level = state


graphs.GRAPHS["consensus_control"] = ConsensusControl
