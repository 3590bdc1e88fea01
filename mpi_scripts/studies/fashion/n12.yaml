# An MLP on Fashion-MNIST, on 12 replicas; see scale.rst and default.rst in docs/studies.
# n12_tuning.yaml has chosen the learning rates. Methods that it does not tune take the rate of the one they vary.
# Learning rates are per replica, so their peak is 12 times as high.
folder: runs/fashion/n12
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.008333]}
  exponential: {algorithm: dpsgd, graph: exponential, learning_rates: [0.008333]}
  torus: {algorithm: dpsgd, graph: torus, learning_rates: [0.004167]}
  ring: {algorithm: dpsgd, graph: ring, learning_rates: [0.008333]}
  one_peer: {algorithm: dpsgd, graph: one_peer_exponential, learning_rates: [0.008333]}
  random_ring: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.002083]}
  Ada: {algorithm: dpsgd, graph: "ada:over=20", learning_rates: [0.008333]}
  pairs: {algorithm: dpsgd, graph: "base_k:k=1", learning_rates: [0.008333]}
  node_peers: {algorithm: dpsgd, graph: "node_peers:ranks_per_node=4", learning_rates: [0.004167]}
  torus_shared_rate: {algorithm: dpsgd, graph: torus, learning_rates: [0.008333]}
  random_ring_shared_rate: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.008333]}
  node_peers_shared_rate: {algorithm: dpsgd, graph: "node_peers:ranks_per_node=4", learning_rates: [0.008333]}
scales: [12]
seeds: [1, 2, 3, 4, 5]
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  lr: {scaling: linear}
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
