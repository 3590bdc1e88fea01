"""Which hosts an elastic job runs on.

`driver` runs in `hvd-gossip launch`. It asks `discovery` for the hosts, starts an `agent` on each of them, and carries
out what `decisions` decides. Ranks talk to the agent of their host through `link`, and keep their `commits` in its
folder. `preloader` starts them without importing PyTorch again. Nothing here imports MPI, or opens a network port.
"""
