# Runs on validation data that choose the learning rates of n4.yaml, with a seed that is not used there.
# Learning rates are per replica, so their peak is 4 times as high.
folder: runs/characters/n4_tuning
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.001563, 0.003125, 0.00625, 0.0125]}
scales: [4]
seeds: [0]
tune_only: true
options:
  task: characters
  evaluate: averaged
  evaluate_every: 1000
  epochs: 3
  lr: {scaling: linear}
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
