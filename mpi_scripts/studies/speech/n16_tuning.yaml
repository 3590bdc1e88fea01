# Runs on validation data that choose the learning rates of n16.yaml, with a seed that is not used there.
# Learning rates are per replica, so their peak is 16 times as high.
folder: runs/speech/n16_tuning
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.05, 0.1, 0.2, 0.4]}
  ring: {algorithm: dpsgd, graph: ring, learning_rates: [0.05, 0.1, 0.2]}
  random_ring: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.05, 0.1, 0.2, 0.4]}
  delay-by-one: {algorithm: "delayed:average=global", graph: ring, learning_rates: [0.025, 0.05, 0.1, 0.2]}
  asynchronous_ring: {algorithm: adpsgd, graph: ring, data: {sharding: dynamic}, learning_rates: [0.05, 0.1, 0.2]}
  asynchronous_random_ring:
    algorithm: adpsgd
    graph: random_ring
    data: {sharding: dynamic}
    learning_rates: [0.05, 0.1, 0.2]
scales: [16]
seeds: [0]
tune_only: true
options:
  task: mpi_scripts/studies/speech/small_acoustic.py
  evaluate: averaged
  clock:
    parameters: 43e6
    ranks_per_node: 4
    compute_time: "lognormal:mean=0.2,sigma=0.1"
    link: "inter_node:bandwidth=12.5e9,latency=5e-6"
  lr: {scaling: linear}
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
