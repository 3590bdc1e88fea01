# Runs on validation data that choose the learning rates of n24.yaml, with a seed that is not used there.
# Learning rates are per replica, so their peak is 24 times as high.
folder: runs/fashion/n24_tuning
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.002083, 0.004167, 0.005893, 0.008333, 0.01179, 0.01667]}
  exponential:
    algorithm: dpsgd
    graph: exponential
    learning_rates: [0.002083, 0.004167, 0.005893, 0.008333, 0.01179, 0.01667]
  torus: {algorithm: dpsgd, graph: torus, learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167, 0.008333]}
  ring: {algorithm: dpsgd, graph: ring, learning_rates: [0.002083, 0.002946, 0.004167, 0.005893, 0.008333]}
  one_peer:
    algorithm: dpsgd
    graph: one_peer_exponential
    learning_rates: [0.002083, 0.002946, 0.004167, 0.005893, 0.008333]
  random_ring:
    algorithm: dpsgd
    graph: random_ring
    learning_rates: [0.002083, 0.004167, 0.005893, 0.008333, 0.01179, 0.01667]
  Ada:
    algorithm: dpsgd
    graph: "ada:over=20"
    learning_rates: [0.002083, 0.004167, 0.005893, 0.008333, 0.01179, 0.01667]
  pairs:
    algorithm: dpsgd
    graph: "base_k:k=1"
    learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167, 0.008333]
  node_peers:
    algorithm: dpsgd
    graph: "node_peers:ranks_per_node=4"
    learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167, 0.008333]
scales: [24]
seeds: [0]
tune_only: true
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  lr: {scaling: linear}
  evaluate: averaged
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
