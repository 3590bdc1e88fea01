# 80 steps of a CNN with BatchNorm on Fashion-MNIST, on 96 replicas; see scale.rst and default.rst in docs/studies.
# The numbers in the names are peak learning rates. Gossip takes 0.025, which is best for allreduce on these seeds.
# Learning rates are per replica, so their peak is 96 times as high.
folder: runs/fashion/cnn
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.0002604]}
  allreduce_0.0125: {algorithm: allreduce, learning_rates: [0.0001302]}
  allreduce_0.05: {algorithm: allreduce, learning_rates: [0.0005208]}
  allreduce_0.1: {algorithm: allreduce, learning_rates: [0.001042]}
  allreduce_0.2: {algorithm: allreduce, learning_rates: [0.002083]}
  allreduce_0.4: {algorithm: allreduce, learning_rates: [0.004167]}
  allreduce_0.8: {algorithm: allreduce, learning_rates: [0.008333]}
  exponential_0.0125: {algorithm: dpsgd, graph: exponential, learning_rates: [0.0001302]}
  exponential_0.025: {algorithm: dpsgd, graph: exponential, learning_rates: [0.0002604]}
  exponential_0.05: {algorithm: dpsgd, graph: exponential, learning_rates: [0.0005208]}
  exponential_0.1: {algorithm: dpsgd, graph: exponential, learning_rates: [0.001042]}
  exponential_0.2: {algorithm: dpsgd, graph: exponential, learning_rates: [0.002083]}
  exponential_0.4: {algorithm: dpsgd, graph: exponential, learning_rates: [0.004167]}
  exponential_0.8: {algorithm: dpsgd, graph: exponential, learning_rates: [0.008333]}
scales: [96]
seeds: [1, 2, 3, 4, 5]
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  model: cnn
  data: {fraction: 0.25}
  epochs: 4
  lr: {warmup_epochs: 1, scaling: linear}
  evaluate: averaged
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
