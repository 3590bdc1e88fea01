# An MLP on Fashion-MNIST, on 336 replicas; see scale.rst and default.rst in docs/studies.
# n336_tuning.yaml has chosen the learning rates. Methods that it does not tune take the rate of the one they vary.
# Learning rates are per replica, so their peak is 336 times as high.
folder: runs/fashion/n336
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.00119]}
  exponential: {algorithm: dpsgd, graph: exponential, learning_rates: [0.0008418]}
  torus: {algorithm: dpsgd, graph: torus, learning_rates: [0.0005952]}
  ring: {algorithm: dpsgd, graph: ring, learning_rates: [0.0002104]}
  one_peer: {algorithm: dpsgd, graph: one_peer_exponential, learning_rates: [0.0004209]}
  random_ring: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.0005952]}
  Ada: {algorithm: dpsgd, graph: "ada:over=20", learning_rates: [0.0008418]}
  pairs: {algorithm: dpsgd, graph: "base_k:k=1", learning_rates: [0.0004209]}
  node_peers: {algorithm: dpsgd, graph: "node_peers:ranks_per_node=4", learning_rates: [0.0008418]}
  gossip: {algorithm: "gossip:delay=true", compression: int4, seeds: [1, 2, 3], learning_rates: [0.00119]}
  4-bit_mean: {algorithm: allreduce, compression: int4, seeds: [1, 2, 3], learning_rates: [0.00119]}
  exponential_shared_rate: {algorithm: dpsgd, graph: exponential, learning_rates: [0.00119]}
  torus_shared_rate: {algorithm: dpsgd, graph: torus, learning_rates: [0.00119]}
  ring_shared_rate: {algorithm: dpsgd, graph: ring, learning_rates: [0.00119]}
  one_peer_shared_rate: {algorithm: dpsgd, graph: one_peer_exponential, learning_rates: [0.00119]}
  random_ring_shared_rate: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.00119]}
  Ada_shared_rate: {algorithm: dpsgd, graph: "ada:over=20", learning_rates: [0.00119]}
  pairs_shared_rate: {algorithm: dpsgd, graph: "base_k:k=1", learning_rates: [0.00119]}
  node_peers_shared_rate: {algorithm: dpsgd, graph: "node_peers:ranks_per_node=4", learning_rates: [0.00119]}
  gossip_Ada_dense: {algorithm: gossip, graph: ada, evaluate: averaged, merge: false, learning_rates: [0.001684]}
  gossip_Ada: {algorithm: gossip, graph: "ada:over=20", evaluate: averaged, merge: false, learning_rates: [0.00119]}
  gossip_random_ring:
    algorithm: gossip
    graph: random_ring
    evaluate: averaged
    merge: false
    learning_rates: [0.0008418]
  Ada_dense: {algorithm: dpsgd, graph: ada, evaluate: averaged, merge: false, learning_rates: [0.001684]}
scales: [336]
seeds: [1, 2, 3, 4, 5]
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  lr: {scaling: linear}
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
