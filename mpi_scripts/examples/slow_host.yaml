# Which method for 24 hosts at 1 Gbit/s, one of them slow, for a GPT?
folder: runs/slow_host
implementations:          # options of hvd-gossip train; the first one sets the time
  local_sgd: {algorithm: "local_sgd:period=20"}
  allreduce: {algorithm: allreduce}
  one_peer:
    graph: one_peer_exponential
    algorithm: dpsgd:order=awc
    overlap: true
    compression: bf16
  diloco:                 # with less momentum than usual, for 40 periods are few
    algorithm: diloco:period=20,outer_momentum=0.5
  adpsgd: {graph: random_ring, algorithm: "adpsgd:rate=0.1", data: {sharding: dynamic}}
scales: [24]              # numbers of replicas
seeds: [1, 2, 3]
equal_time: true
options:                  # for all runs
  task: characters        # a small GPT stands in for the large one
  epochs: 8
  data: {batch_size: 4}
  lr: {scaling: linear, warmup_epochs: 0.25}
  evaluate: averaged
  keep_checkpoints: 0
  merge: false
  clock:                  # the machine
    parameters: 124e6
    compute_time: lognormal:mean=0.5,sigma=0.1
    stragglers: slow:rank=0,factor=3
    link: inter_node:bandwidth=125e6,latency=1e-4     # bytes per second, and seconds
launch: "hvd-gossip simulate -n {n} {options}"
