"""What makes gossip follow allreduce training: sampled statistics, the gain, the group size, momentum correction."""
