"""Data and replicas: one on each MPI rank, or all stacked in one process."""
