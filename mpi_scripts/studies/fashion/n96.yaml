# An MLP on Fashion-MNIST, on 96 replicas; see scale.rst, ada.rst and default.rst in docs/studies.
# n96_tuning.yaml has chosen the learning rates. Methods that it does not tune take the rate of the one they vary.
# Learning rates are per replica, so their peak is 96 times as high.
folder: runs/fashion/n96
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.004167]}
  exponential: {algorithm: dpsgd, graph: exponential, learning_rates: [0.002946]}
  torus: {algorithm: dpsgd, graph: torus, learning_rates: [0.002946]}
  ring: {algorithm: dpsgd, graph: ring, learning_rates: [0.001042]}
  one_peer: {algorithm: dpsgd, graph: one_peer_exponential, learning_rates: [0.001473]}
  random_ring: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.002083]}
  Ada: {algorithm: dpsgd, graph: "ada:over=20", learning_rates: [0.002946]}
  pairs: {algorithm: dpsgd, graph: "base_k:k=1", learning_rates: [0.001042]}
  node_peers: {algorithm: dpsgd, graph: "node_peers:ranks_per_node=4", learning_rates: [0.002946]}
  Ada_by_feedback: {algorithm: dpsgd, graph: "ada_feedback:target=0.01", learning_rates: [0.002946]}
  Ada_by_distance:
    algorithm: dpsgd
    graph: "ada_feedback:target=1.2,measure=consensus_distance"
    learning_rates: [0.002946]
  Ada_dense_late: {algorithm: dpsgd, graph: "ada:over=20,reverse=true", learning_rates: [0.002083]}
  lattice: {algorithm: dpsgd, graph: "ring_lattice:k=8", learning_rates: [0.002083]}
  random_regular: {algorithm: dpsgd, graph: "random_regular:d=8", learning_rates: [0.002083]}
  groups: {algorithm: dpsgd, graph: "base_k:k=8", learning_rates: [0.002946]}
  random_ring_longer: {algorithm: dpsgd, graph: random_ring, epochs: 80, learning_rates: [0.002083]}
  one_peer_longer: {algorithm: dpsgd, graph: one_peer_exponential, epochs: 160, learning_rates: [0.001473]}
  gossip: {algorithm: "gossip:delay=true", compression: int4, seeds: [1, 2, 3], learning_rates: [0.004167]}
  4-bit_mean: {algorithm: allreduce, compression: int4, seeds: [1, 2, 3], learning_rates: [0.004167]}
  exponential_shared_rate: {algorithm: dpsgd, graph: exponential, learning_rates: [0.004167]}
  torus_shared_rate: {algorithm: dpsgd, graph: torus, learning_rates: [0.004167]}
  ring_shared_rate: {algorithm: dpsgd, graph: ring, learning_rates: [0.004167]}
  one_peer_shared_rate: {algorithm: dpsgd, graph: one_peer_exponential, learning_rates: [0.004167]}
  random_ring_shared_rate: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.004167]}
  Ada_shared_rate: {algorithm: dpsgd, graph: "ada:over=20", learning_rates: [0.004167]}
  pairs_shared_rate: {algorithm: dpsgd, graph: "base_k:k=1", learning_rates: [0.004167]}
  node_peers_shared_rate: {algorithm: dpsgd, graph: "node_peers:ranks_per_node=4", learning_rates: [0.004167]}
  gossip_Ada_dense: {algorithm: gossip, graph: ada, evaluate: averaged, merge: false, learning_rates: [0.004167]}
  gossip_Ada: {algorithm: gossip, graph: "ada:over=20", evaluate: averaged, merge: false, learning_rates: [0.004167]}
  gossip_random_ring:
    algorithm: gossip
    graph: random_ring
    evaluate: averaged
    merge: false
    learning_rates: [0.002083]
  Ada_dense: {algorithm: dpsgd, graph: ada, evaluate: averaged, merge: false, learning_rates: [0.004167]}
scales: [96]
seeds: [1, 2, 3, 4, 5]
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  lr: {scaling: linear}
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
