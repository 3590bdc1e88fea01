folder: runs/cifar10
implementations:
  allreduce:
    algorithm: allreduce
    seeds:
    - 1
    - 2
    scales:
    - 96
  Ada:
    graph: "ada:over=20"
    seeds:
    - 1
    - 2
  4-bit_mean:
    algorithm: allreduce
    compression: int4
  Ada_dense:
    graph: ada:k0=95,over=20
  Ada_dense_scaled:
    graph: ada:k0=95,over=20
    lr.scaling: neighbors
    learning_rates:
    - 0.005
  exponential:
    graph: exponential
    learning_rates:
    - 0.002
  random_ring:
    graph: random_ring
    learning_rates:
    - 0.002
  ring:
    graph: ring
    learning_rates:
    - 0.001
  delay-by-one:
    algorithm: delayed:average=global
    optimizer.momentum: 0.0
    learning_rates:
    - 0.002
scales:
- 96
seeds:
- 1
learning_rates:
- 0.004
options:
  fit_recipe: true
  recipe_version: 2
  task: cifar10
  epochs: 20
  data.folder: data/cifar10
  data.batch_size: 9
  data.workers: 0
  lr.warmup_epochs: 3.0
  optimizer.weight_decay: 0.0005
  compile: true
  evaluate: averaged
  evaluate_every: 2
equal_bytes: false
equal_steps: false
launch: hvd-gossip simulate -n {n} {options}
equal_time: false
tune_by: loss
