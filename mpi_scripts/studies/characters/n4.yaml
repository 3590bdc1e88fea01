# A small GPT on characters, on 4 replicas; see default.rst in docs/studies.
# n4_tuning.yaml has chosen the learning rates. Gossip takes that of allreduce.
# Learning rates are per replica, so their peak is 4 times as high.
folder: runs/characters/n4
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.00625]}
  gossip: {algorithm: adaptive_groups, learning_rates: [0.00625]}
scales: [4]
seeds: [1, 2, 3, 4, 5]
options:
  task: characters
  evaluate: averaged
  evaluate_every: 1000
  epochs: 3
  lr: {scaling: linear}
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
