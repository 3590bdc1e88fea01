# A small GPT on characters, on 32 replicas; see default.rst in docs/studies.
# n32_tuning.yaml has chosen the learning rates. Gossip takes that of allreduce.
# Learning rates are per replica, so their peak is 32 times as high.
folder: runs/characters/n32
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.001563]}
  gossip: {algorithm: adaptive_groups, learning_rates: [0.001563]}
scales: [32]
seeds: [1, 2, 3, 4, 5]
options:
  task: characters
  evaluate: averaged
  evaluate_every: 1000
  epochs: 10
  lr: {scaling: linear}
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
