# An MLP on Fashion-MNIST, on 24 replicas; see scale.rst and default.rst in docs/studies.
# n24_tuning.yaml has chosen the learning rates. Methods that it does not tune take the rate of the one they vary.
# Learning rates are per replica, so their peak is 24 times as high.
folder: runs/fashion/n24
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.008333]}
  exponential: {algorithm: dpsgd, graph: exponential, learning_rates: [0.008333]}
  torus: {algorithm: dpsgd, graph: torus, learning_rates: [0.002946]}
  ring: {algorithm: dpsgd, graph: ring, learning_rates: [0.002946]}
  one_peer: {algorithm: dpsgd, graph: one_peer_exponential, learning_rates: [0.004167]}
  random_ring: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.008333]}
  Ada: {algorithm: dpsgd, graph: "ada:over=20", learning_rates: [0.008333]}
  pairs: {algorithm: dpsgd, graph: "base_k:k=1", learning_rates: [0.002083]}
  node_peers: {algorithm: dpsgd, graph: "node_peers:ranks_per_node=4", learning_rates: [0.002083]}
  gossip: {algorithm: "gossip:delay=true", compression: int4, seeds: [1, 2, 3], learning_rates: [0.008333]}
  4-bit_mean: {algorithm: allreduce, compression: int4, seeds: [1, 2, 3], learning_rates: [0.008333]}
  torus_shared_rate: {algorithm: dpsgd, graph: torus, learning_rates: [0.008333]}
  ring_shared_rate: {algorithm: dpsgd, graph: ring, learning_rates: [0.008333]}
  one_peer_shared_rate: {algorithm: dpsgd, graph: one_peer_exponential, learning_rates: [0.008333]}
  pairs_shared_rate: {algorithm: dpsgd, graph: "base_k:k=1", learning_rates: [0.008333]}
  node_peers_shared_rate: {algorithm: dpsgd, graph: "node_peers:ranks_per_node=4", learning_rates: [0.008333]}
scales: [24]
seeds: [1, 2, 3, 4, 5]
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  lr: {scaling: linear}
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
