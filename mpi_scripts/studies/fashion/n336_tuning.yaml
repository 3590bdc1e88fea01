# Runs on validation data that choose the learning rates of n336.yaml, with a seed that is not used there.
# Learning rates are per replica, so their peak is 336 times as high.
folder: runs/fashion/n336_tuning
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.0002976, 0.0005952, 0.0008418, 0.00119, 0.001684, 0.002381]}
  exponential:
    algorithm: dpsgd
    graph: exponential
    learning_rates: [0.0002976, 0.0004209, 0.0005952, 0.0008418, 0.00119]
  torus: {algorithm: dpsgd, graph: torus, learning_rates: [0.0002976, 0.0004209, 0.0005952, 0.0008418, 0.00119]}
  ring:
    algorithm: dpsgd
    graph: ring
    learning_rates: [0.0000744, 0.0001052, 0.0001488, 0.0002104, 0.0002976, 0.0005952, 0.00119]
  one_peer:
    algorithm: dpsgd
    graph: one_peer_exponential
    learning_rates: [0.0002976, 0.0004209, 0.0005952, 0.0008418, 0.00119]
  random_ring:
    algorithm: dpsgd
    graph: random_ring
    learning_rates: [0.0002976, 0.0004209, 0.0005952, 0.0008418, 0.00119]
  Ada:
    algorithm: dpsgd
    graph: "ada:over=20"
    learning_rates: [0.0002976, 0.0005952, 0.0008418, 0.00119, 0.001684, 0.002381]
  pairs:
    algorithm: dpsgd
    graph: "base_k:k=1"
    learning_rates: [0.0001488, 0.0002104, 0.0002976, 0.0004209, 0.0005952, 0.00119]
  node_peers:
    algorithm: dpsgd
    graph: "node_peers:ranks_per_node=4"
    learning_rates: [0.0002976, 0.0004209, 0.0005952, 0.0008418, 0.00119]
  gossip_Ada_dense: {algorithm: gossip, graph: ada, learning_rates: [0.0008418, 0.00119, 0.001684, 0.002381]}
  gossip_Ada: {algorithm: gossip, graph: "ada:over=20", learning_rates: [0.0008418, 0.00119, 0.001684]}
  gossip_random_ring: {algorithm: gossip, graph: random_ring, learning_rates: [0.0005952, 0.0008418, 0.00119]}
  Ada_dense: {algorithm: dpsgd, graph: ada, learning_rates: [0.0008418, 0.00119, 0.001684, 0.002381]}
scales: [336]
seeds: [0]
tune_only: true
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  lr: {scaling: linear}
  evaluate: averaged
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
