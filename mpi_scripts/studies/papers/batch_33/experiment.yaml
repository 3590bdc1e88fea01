folder: runs/batch_33
implementations:
  allreduce:
    algorithm: allreduce
  Ada:
    graph: ada:over=32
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
  task: mpi_scripts/studies/papers/small_resnet.py
  epochs: 32
  data.folder: data/cifar10
  data.batch_size: 33
  data.workers: 0
  lr.warmup_epochs: 4.8
  evaluate_every: 4
  fit_recipe: true
  recipe_version: 2
equal_bytes: false
equal_steps: false
launch: hvd-gossip simulate -n {n} {options}
equal_time: false
tune_by: loss
