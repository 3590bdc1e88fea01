"""Mixing without MPI: the mixer protocol, flat buffers, kernels, and the mixers of stacked replicas."""
