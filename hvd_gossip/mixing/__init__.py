"""Mixing without MPI: the mixer protocol, flat buffers, kernels, and the mixers of stacked replicas."""

from hvd_gossip.compat.aliases import keep_old_names

keep_old_names(__name__)
