# Short runs on validation data that choose the batch size and the learning rates of cifar10.yaml.
# Learning rates are per replica, so their peak is 96 times as high.
folder: runs/cifar10_tuning
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.002, 0.004, 0.008]}
  allreduce_batch_16: {algorithm: allreduce, data: {batch_size: 16}, learning_rates: [0.004]}
  ring: {algorithm: dpsgd, graph: ring, learning_rates: [0.0005, 0.001, 0.002, 0.004]}
  exponential: {algorithm: dpsgd, graph: exponential, learning_rates: [0.001, 0.002, 0.004]}
  random_ring: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.001, 0.002, 0.004]}
  delay_by_one: {algorithm: "delayed:average=global", learning_rates: [0.00025, 0.001]}
  delay_by_one_no_momentum: {algorithm: "delayed:average=global", optimizer: {momentum: 0}, learning_rates: [0.0005, 0.002]}
  delayed_average: {algorithm: "dpsgd:order=awc", graph: complete, learning_rates: [0.001]}    # its other reading
scales: [96]
seeds: [0]
tune_only: true
options:
  task: cifar10
  epochs: 3
  data: {folder: data/cifar10, batch_size: 8, workers: 0}
  lr: {scaling: linear, warmup_epochs: 1}
  optimizer: {weight_decay: 0.0005}
  compile: true
  evaluate: averaged
  evaluate_every: 3
  keep_checkpoints: 0
  merge: false
launch: "hvd-gossip simulate -n {n} {options}"
