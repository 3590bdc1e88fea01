# Runs on validation data that choose the learning rates of n1008.yaml, with a seed that is not used there.
# ada_feedback keeps Ada's rate. Its target, in steps of a tenth, is the one whose bytes are closest to Ada's.
# Learning rates are per replica, so their peak is 1,008 times as high.
folder: runs/fashion/n1008_tuning
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.00009921, 0.0001403, 0.0001984, 0.0002806, 0.0003968]}
  exponential:
    algorithm: dpsgd
    graph: exponential
    learning_rates: [0.00009921, 0.0001403, 0.0001984, 0.0002806, 0.0003968]
  torus:
    algorithm: dpsgd
    graph: torus
    learning_rates: [0.0000496, 0.00007015, 0.00009921, 0.0001403, 0.0001984, 0.0003968]
  ring:
    algorithm: dpsgd
    graph: ring
    learning_rates: [0.0000496, 0.00007015, 0.00009921, 0.0001403, 0.0001984, 0.0003968]
  one_peer:
    algorithm: dpsgd
    graph: one_peer_exponential
    learning_rates: [0.0000496, 0.00007015, 0.00009921, 0.0001403, 0.0001984, 0.0003968]
  random_ring:
    algorithm: dpsgd
    graph: random_ring
    learning_rates: [0.00009921, 0.0001403, 0.0001984, 0.0002806, 0.0003968]
  Ada:
    algorithm: dpsgd
    graph: "ada:over=20"
    learning_rates: [0.00009921, 0.0001403, 0.0001984, 0.0002806, 0.0003968]
  pairs:
    algorithm: dpsgd
    graph: "base_k:k=1"
    learning_rates: [0.0000496, 0.00007015, 0.00009921, 0.0001403, 0.0001984, 0.0003968]
  node_peers:
    algorithm: dpsgd
    graph: "node_peers:ranks_per_node=4"
    learning_rates: [0.00009921, 0.0001403, 0.0001984, 0.0002806, 0.0003968]
  Ada_by_feedback_0.011: {algorithm: dpsgd, graph: "ada_feedback:target=0.011", learning_rates: [0.0001403]}
  Ada_by_feedback_0.01: {algorithm: dpsgd, graph: "ada_feedback:target=0.01", learning_rates: [0.0001403]}
  Ada_by_distance_0.8:
    algorithm: dpsgd
    graph: "ada_feedback:target=0.8,measure=consensus_distance"
    learning_rates: [0.0001403]
  Ada_by_distance_0.727:
    algorithm: dpsgd
    graph: "ada_feedback:target=0.727,measure=consensus_distance"
    learning_rates: [0.0001403]
  Ada_by_distance_0.661:
    algorithm: dpsgd
    graph: "ada_feedback:target=0.661,measure=consensus_distance"
    learning_rates: [0.0001403]
  Ada_by_distance_0.601:
    algorithm: dpsgd
    graph: "ada_feedback:target=0.601,measure=consensus_distance"
    learning_rates: [0.0001403]
  Ada_dense_late:
    algorithm: dpsgd
    graph: "ada:over=20,reverse=true"
    learning_rates: [0.00009921, 0.0001984, 0.0002806, 0.0003968, 0.0005612, 0.0007937]
  lattice:
    algorithm: dpsgd
    graph: "ring_lattice:k=56"
    learning_rates: [0.00009921, 0.0001403, 0.0001984, 0.0002806, 0.0003968]
  random_regular:
    algorithm: dpsgd
    graph: "random_regular:d=56"
    learning_rates: [0.00009921, 0.0001403, 0.0001984, 0.0002806, 0.0003968]
  groups:
    algorithm: dpsgd
    graph: "base_k:k=56"
    learning_rates: [0.00009921, 0.0001403, 0.0001984, 0.0002806, 0.0003968]
  gossip_Ada: {algorithm: gossip, graph: "ada:over=20", learning_rates: [0.0001403, 0.0001984, 0.0002806]}
  gossip_random_ring: {algorithm: gossip, graph: random_ring, learning_rates: [0.0001403, 0.0001984, 0.0002806]}
scales: [1008]
seeds: [0]
tune_only: true
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  lr: {scaling: linear}
  evaluate: averaged
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
