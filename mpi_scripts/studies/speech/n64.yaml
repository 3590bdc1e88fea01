# A small LSTM on recorded speech, on 64 replicas; see gap.rst and default.rst in docs/studies.
# n64_tuning.yaml has chosen the learning rates. Methods that it does not tune take the rate of the one they vary.
# Learning rates are per replica, so their peak is 64 times as high.
folder: runs/speech/n64
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.1]}
  ring: {algorithm: dpsgd, graph: ring, learning_rates: [0.025]}
  random_ring: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.05]}
  delay-by-one: {algorithm: "delayed:average=global", graph: ring, learning_rates: [0.0125]}
  asynchronous_ring: {algorithm: adpsgd, graph: ring, data: {sharding: dynamic}, learning_rates: [0.025]}
  asynchronous_ring_slow:
    algorithm: adpsgd
    graph: ring
    data: {sharding: dynamic}
    clock: {stragglers: "slow:rank=0,factor=10"}
    learning_rates: [0.025]
  asynchronous_random_ring: {algorithm: adpsgd, graph: random_ring, data: {sharding: dynamic}, learning_rates: [0.025]}
  asynchronous_random_ring_slow:
    algorithm: adpsgd
    graph: random_ring
    data: {sharding: dynamic}
    clock: {stragglers: "slow:rank=0,factor=10"}
    learning_rates: [0.025]
scales: [64]
seeds: [1, 2, 3, 4, 5]
options:
  task: mpi_scripts/studies/speech/small_acoustic.py
  evaluate: averaged
  clock:
    parameters: 43e6
    compute_time: "lognormal:mean=0.2,sigma=0.1"
    link: "inter_node:bandwidth=12.5e9,latency=5e-6"
    ranks_per_node: 4
  lr: {scaling: linear}
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
