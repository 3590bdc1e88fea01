"""What gives gossip on a graph the step sizes of allreduce: sampled statistics, the gain and shared second moments.

- `loop` connects the other parts to the optimizer's step.
- `trained` presents an optimizer's parameters as columns, so that the other parts run no Python code per tensor.
- `measurements` takes the samples, and `statistics` estimates the excess loss and the gradient noise from their sums.
- `second_moments` replaces each replica's squared gradient by the mean of all replicas.
- `gain` computes the gain of each tensor, and `local_update` applies it along with the momentum correction.
"""
