# Allreduce and the ring of cifar10.yaml on 12 replicas. Both keep allreduce's batch size and learning rate per replica.
folder: runs/cifar10_12
implementations:
  allreduce: {algorithm: allreduce}
  ring: {graph: ring}
scales: [12]
seeds: [1]
learning_rates: [0.004]
options:
  task: cifar10
  epochs: 20
  data: {folder: data/cifar10, batch_size: 9, workers: 0}
  lr: {warmup_epochs: 3}
  optimizer: {weight_decay: 0.0005}
  compile: true
  evaluate: averaged
  evaluate_every: 2
  keep_checkpoints: 0
launch: "hvd-gossip simulate -n {n} {options}"
