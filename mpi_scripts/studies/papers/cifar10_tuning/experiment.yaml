folder: runs/cifar10_tuning
implementations:
  allreduce:
    algorithm: allreduce
    learning_rates:
    - 0.002
    - 0.004
    - 0.008
  allreduce_batch_16:
    algorithm: allreduce
    data.batch_size: 16
    learning_rates:
    - 0.004
  ring:
    graph: ring
    learning_rates:
    - 0.0005
    - 0.001
    - 0.002
    - 0.004
  delay_by_one:
    algorithm: delayed:average=global
    learning_rates:
    - 0.00025
    - 0.001
  exponential:
    graph: exponential
    learning_rates:
    - 0.001
    - 0.002
    - 0.004
  random_ring:
    graph: random_ring
    learning_rates:
    - 0.001
    - 0.002
    - 0.004
  delay_by_one_no_momentum:
    algorithm: delayed:average=global
    optimizer.momentum: 0.0
    learning_rates:
    - 0.0005
    - 0.002
  delayed_average:
    algorithm: dpsgd:order=awc
    graph: complete
    learning_rates:
    - 0.001
scales:
- 96
seeds:
- 0
learning_rates: []
options:
  fit_recipe: true
  recipe_version: 2
  task: cifar10
  epochs: 3
  data.folder: data/cifar10
  data.batch_size: 8
  data.workers: 0
  lr.warmup_epochs: 1.0
  optimizer.weight_decay: 0.0005
  compile: true
  evaluate: averaged
  evaluate_every: 3
equal_bytes: false
equal_steps: false
launch: hvd-gossip simulate -n {n} {options}
equal_time: false
tune_by: loss
