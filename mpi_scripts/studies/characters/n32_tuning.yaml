# Runs on validation data that choose the learning rates of n32.yaml, with a seed that is not used there.
# Learning rates are per replica, so their peak is 32 times as high.
folder: runs/characters/n32_tuning
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.0003906, 0.0007813, 0.001563, 0.003125]}
scales: [32]
seeds: [0]
tune_only: true
options:
  task: characters
  evaluate: averaged
  evaluate_every: 1000
  epochs: 10
  lr: {scaling: linear}
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
