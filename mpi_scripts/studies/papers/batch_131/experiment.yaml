folder: runs/batch_131
implementations:
  allreduce:
    algorithm: allreduce
  Ada:
    graph: ada:over=128
  Ada_dense:
    graph: ada
  ring:
    graph: ring
  random_ring:
    graph: random_ring
  one_peer:
    graph: one_peer_exponential
  delay_by_one:
    algorithm: delay_by_one
  gossip_Ada_dense:
    algorithm: gossip
    graph: ada
scales:
- 96
seeds:
- 1
- 2
- 3
learning_rates:
- 0.008
- 0.016
options:
  fit_recipe: true
  recipe_version: 2
  task: mpi_scripts/studies/papers/small_resnet.py
  epochs: 128
  data.folder: data/cifar10
  data.batch_size: 131
  data.workers: 0
  lr.warmup_epochs: 19.2
  channels_last: true
  evaluate_every: 16
equal_bytes: false
equal_steps: false
launch: hvd-gossip simulate -n {n} {options}
equal_time: false
tune_by: loss
