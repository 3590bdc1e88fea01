"""What makes gossip follow allreduce training: sampled statistics, the gain, the group size, momentum correction.

- `loop` connects the other parts to the optimizer's step.
- `trained` presents an optimizer's parameters as columns, so that the other parts run no Python code per tensor.
- `measurements` takes the samples, and `statistics` estimates the excess loss and the gradient noise from their sums.
- `controller` plans each step. It chooses among the group sizes, bits and periods of `ladders`, and asks `delays`.
- `averages` takes exact averages. A checkpoint stores the start of a delayed one, and a resumed job repeats it.
- `anchor` takes few-bit averages. A checkpoint stores the result of a delayed one.
- `second_moments` replaces each replica's squared gradient by the mean of all replicas.
- `gain` computes the gain of each tensor, and `local_update` applies it along with the momentum correction.
"""
