folder: runs/batch_9
implementations:
  allreduce:
    algorithm: allreduce
  Ada:
    graph: ada:over=9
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
  Ada_corrected:
    algorithm: dpsgd:correct_momentum=true
    graph: ada:over=9
  random_ring_corrected:
    algorithm: dpsgd:correct_momentum=true
    graph: random_ring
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
- 0.004
- 0.008
options:
  task: mpi_scripts/studies/papers/small_resnet.py
  epochs: 9
  data.folder: data/cifar10
  data.batch_size: 9
  data.workers: 0
  lr.warmup_epochs: 1.35
  evaluate_every: 1
  fit_recipe: true
  recipe_version: 2
equal_bytes: false
equal_steps: false
launch: hvd-gossip simulate -n {n} {options}
equal_time: false
tune_by: loss
