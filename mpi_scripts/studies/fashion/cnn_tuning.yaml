# The learning rates of cnn.yaml on validation data. This single seed misses the rate that is best for allreduce.
# Learning rates are per replica, so their peak is 96 times as high.
folder: runs/fashion/cnn_tuning
implementations:
  allreduce:
    algorithm: allreduce
    learning_rates: [0.0001302, 0.0002604, 0.0005208, 0.001042, 0.002083, 0.004167, 0.008333]
  exponential:
    algorithm: dpsgd
    graph: exponential
    learning_rates: [0.0001302, 0.0002604, 0.0005208, 0.001042, 0.002083, 0.004167, 0.008333]
scales: [96]
seeds: [0]
tune_only: true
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
