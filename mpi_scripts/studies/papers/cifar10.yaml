# ResNet-20 on all of CIFAR-10; see docs/studies/papers.rst. A run takes about two hours of one core.
# cifar10_tuning.yaml has chosen the batch size and the learning rates, which are both per replica. Short runs favor
# low rates, so each tuned method has the highest rate whose validation loss was within 5% of its best.
folder: runs/cifar10
implementations:
  allreduce: {algorithm: allreduce, seeds: [1, 2], scales: [96]}
  Ada: {algorithm: dpsgd, graph: "ada:over=20", seeds: [1, 2]}
  Ada_dense: {algorithm: dpsgd, graph: "ada:k0=95,over=20"}                     # starts with the complete graph
  # The warmup ends with 80 neighbors, so the peak learning rate is about the same as in the other runs.
  Ada_dense_scaled: {algorithm: dpsgd, graph: "ada:k0=95,over=20", lr: {scaling: neighbors}, learning_rates: [0.005]}
  4-bit_mean: {algorithm: allreduce, compression: int4}
  exponential: {algorithm: dpsgd, graph: exponential, learning_rates: [0.002]}
  random_ring: {algorithm: dpsgd, graph: random_ring, learning_rates: [0.002]}
  ring: {algorithm: dpsgd, graph: ring, learning_rates: [0.001]}
  delay-by-one: {algorithm: "delayed:average=global", optimizer: {momentum: 0}, learning_rates: [0.002]}
scales: [96]
seeds: [1]
learning_rates: [0.004]
options:
  task: cifar10
  epochs: 20
  data: {folder: data/cifar10, batch_size: 9, workers: 0}    # with 8, an epoch would end with a batch of 1
  lr: {scaling: linear, warmup_epochs: 3}
  optimizer: {weight_decay: 0.0005}
  compile: true
  evaluate: averaged
  evaluate_every: 2
  keep_checkpoints: 0
  merge: false
launch: "hvd-gossip simulate -n {n} {options}"
