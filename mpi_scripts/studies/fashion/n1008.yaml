# An MLP on Fashion-MNIST, on 1,008 replicas; see scale.rst, ada.rst and default.rst in docs/studies.
# n1008_tuning.yaml has chosen the learning rates. Methods that it does not tune take the rate of the one they vary.
# Learning rates are per replica, so their peak is 1,008 times as high.
folder: runs/fashion/n1008
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.0001984]}
  exponential: {algorithm: dpsgd, graph: exponential, learning_rates: [0.0001984]}
  torus: {algorithm: dpsgd, graph: torus, learning_rates: [0.0001403]}
  ring: {algorithm: dpsgd, graph: ring, learning_rates: [0.00007015]}
  one_peer: {algorithm: dpsgd, graph: one_peer_exponential, learning_rates: [0.0001403]}
  random_ring: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.0001984]}
  Ada: {algorithm: dpsgd, graph: "ada:over=20", learning_rates: [0.0001403]}
  pairs: {algorithm: dpsgd, graph: "base_k:k=1", learning_rates: [0.00009921]}
  node_peers: {algorithm: dpsgd, graph: "node_peers:ranks_per_node=4", learning_rates: [0.0001984]}
  Ada_by_feedback: {algorithm: dpsgd, graph: "ada_feedback:target=0.01", learning_rates: [0.0001403]}
  Ada_by_distance:
    algorithm: dpsgd
    graph: "ada_feedback:target=0.8,measure=consensus_distance"
    learning_rates: [0.0001403]
  Ada_dense_late: {algorithm: dpsgd, graph: "ada:over=20,reverse=true", learning_rates: [0.0003968]}
  lattice: {algorithm: dpsgd, graph: "ring_lattice:k=56", learning_rates: [0.0001403]}
  random_regular: {algorithm: dpsgd, graph: "random_regular:d=56", learning_rates: [0.0002806]}
  groups: {algorithm: dpsgd, graph: "base_k:k=56", learning_rates: [0.0001984]}
  random_ring_longer: {algorithm: dpsgd, graph: random_ring, epochs: 80, learning_rates: [0.0001984]}
  one_peer_longer: {algorithm: dpsgd, graph: one_peer_exponential, epochs: 80, learning_rates: [0.0001403]}
  gossip: {algorithm: "gossip:delay=true", compression: int4, seeds: [1, 2, 3], learning_rates: [0.0001984]}
  4-bit_mean: {algorithm: allreduce, compression: int4, seeds: [1, 2, 3], learning_rates: [0.0001984]}
  torus_shared_rate: {algorithm: dpsgd, graph: torus, learning_rates: [0.0001984]}
  ring_shared_rate: {algorithm: dpsgd, graph: ring, learning_rates: [0.0001984]}
  one_peer_shared_rate: {algorithm: dpsgd, graph: one_peer_exponential, learning_rates: [0.0001984]}
  Ada_shared_rate: {algorithm: dpsgd, graph: "ada:over=20", learning_rates: [0.0001984]}
  pairs_shared_rate: {algorithm: dpsgd, graph: "base_k:k=1", learning_rates: [0.0001984]}
  gossip_Ada: {algorithm: gossip, graph: "ada:over=20", evaluate: averaged, merge: false, learning_rates: [0.0001984]}
  gossip_random_ring:
    algorithm: gossip
    graph: random_ring
    evaluate: averaged
    merge: false
    learning_rates: [0.0001984]
scales: [1008]
seeds: [1, 2, 3, 4, 5]
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  lr: {scaling: linear}
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
