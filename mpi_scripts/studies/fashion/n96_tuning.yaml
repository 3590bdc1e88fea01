# Runs on validation data that choose the learning rates of n96.yaml, with a seed that is not used there.
# ada_feedback keeps Ada's rate. Its target, in steps of a tenth, is the one whose bytes are closest to Ada's.
# Learning rates are per replica, so their peak is 96 times as high.
folder: runs/fashion/n96_tuning
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.001042, 0.002083, 0.002946, 0.004167, 0.005893, 0.008333]}
  exponential:
    algorithm: dpsgd
    graph: exponential
    learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167]
  torus: {algorithm: dpsgd, graph: torus, learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167]}
  ring: {algorithm: dpsgd, graph: ring, learning_rates: [0.0005208, 0.0007366, 0.001042, 0.001473, 0.002083, 0.004167]}
  one_peer:
    algorithm: dpsgd
    graph: one_peer_exponential
    learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167]
  random_ring:
    algorithm: dpsgd
    graph: random_ring
    learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167]
  Ada:
    algorithm: dpsgd
    graph: "ada:over=20"
    learning_rates: [0.001042, 0.002083, 0.002946, 0.004167, 0.005893, 0.008333]
  pairs:
    algorithm: dpsgd
    graph: "base_k:k=1"
    learning_rates: [0.0005208, 0.0007366, 0.001042, 0.001473, 0.002083, 0.004167]
  node_peers:
    algorithm: dpsgd
    graph: "node_peers:ranks_per_node=4"
    learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167]
  Ada_by_feedback_0.011: {algorithm: dpsgd, graph: "ada_feedback:target=0.011", learning_rates: [0.002946]}
  Ada_by_feedback_0.01: {algorithm: dpsgd, graph: "ada_feedback:target=0.01", learning_rates: [0.002946]}
  Ada_by_distance_1.2:
    algorithm: dpsgd
    graph: "ada_feedback:target=1.2,measure=consensus_distance"
    learning_rates: [0.002946]
  Ada_by_distance_1.32:
    algorithm: dpsgd
    graph: "ada_feedback:target=1.32,measure=consensus_distance"
    learning_rates: [0.002946]
  Ada_dense_late:
    algorithm: dpsgd
    graph: "ada:over=20,reverse=true"
    learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167]
  lattice:
    algorithm: dpsgd
    graph: "ring_lattice:k=8"
    learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167]
  random_regular:
    algorithm: dpsgd
    graph: "random_regular:d=8"
    learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167]
  groups: {algorithm: dpsgd, graph: "base_k:k=8", learning_rates: [0.001042, 0.001473, 0.002083, 0.002946, 0.004167]}
  gossip_Ada_dense: {algorithm: gossip, graph: ada, learning_rates: [0.002946, 0.004167, 0.005893]}
  gossip_Ada: {algorithm: gossip, graph: "ada:over=20", learning_rates: [0.002946, 0.004167, 0.005893]}
  gossip_random_ring: {algorithm: gossip, graph: random_ring, learning_rates: [0.001473, 0.002083, 0.002946]}
  Ada_dense: {algorithm: dpsgd, graph: ada, learning_rates: [0.002946, 0.004167, 0.005893]}
scales: [96]
seeds: [0]
tune_only: true
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  lr: {scaling: linear}
  evaluate: averaged
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
