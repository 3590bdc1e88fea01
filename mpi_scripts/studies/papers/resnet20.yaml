# dbench_resnet20 in the simulator, with further methods; see docs/studies/papers.rst. It needs one large GPU.
# The peak learning rate is the square root of n times the listed ones.
folder: runs/resnet20
implementations:
  allreduce: {algorithm: allreduce}
  Ada: {algorithm: dpsgd, graph: "ada:k0=10,gamma=0.02", scales: [96]}
  ring: {algorithm: dpsgd, graph: ring}
  gossip_Ada_dense: {algorithm: gossip, graph: ada}
  random_ring: {algorithm: dpsgd, graph: random_ring}
  exponential: {algorithm: dpsgd, graph: exponential}
  torus: {algorithm: dpsgd, graph: torus}
  complete: {algorithm: dpsgd, graph: complete}
  delay_by_one: {algorithm: delay_by_one}
  4-bit_mean: {algorithm: allreduce, compression: int4}
scales: [96, 24]
seeds: [1, 2, 3]
learning_rates: [0.06, 0.12]
extend_rates: 3
tune_epochs: 32
options:
  task: cifar10
  model: resnet20
  epochs: 160
  data: {folder: data/cifar10, batch_size: 131}
  lr: {scaling: sqrt}
  evaluate_every: 20
  keep_checkpoints: 0
  merge: false
launch: "hvd-gossip simulate -n {n} {options}"
jobs: 3
