# Runs on validation data that choose the learning rates of non_iid.yaml, with a seed that is not used there.
# Learning rates are per replica, so their peak is 96 times as high.
folder: runs/fashion/non_iid_tuning
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.001042, 0.002083, 0.004167, 0.008333]}
scales: [96]
seeds: [0]
tune_only: true
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  data: {dirichlet: 0.1}
  epochs: 5
  lr: {warmup_epochs: 1, scaling: linear}
  evaluate: averaged
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
