# An MLP on non-IID shards of Fashion-MNIST, on 96 replicas; see default.rst in docs/studies.
# non_iid_tuning.yaml has chosen the learning rates. Gossip takes that of allreduce.
# Learning rates are per replica, so their peak is 96 times as high.
folder: runs/fashion/non_iid
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.002083]}
  gossip: {algorithm: adaptive_groups, learning_rates: [0.002083]}
scales: [96]
seeds: [1, 2, 3, 4, 5]
options:
  task: mpi_scripts/studies/fashion/small_fashion.py
  evaluate_every: 1000
  data: {dirichlet: 0.1}
  epochs: 5
  lr: {warmup_epochs: 1, scaling: linear}
  evaluate: averaged
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
