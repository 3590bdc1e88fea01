# When do neighbors suffice? Batches of 131 on 96 replicas, for 512 steps; see docs/studies/papers.rst.
# Start it in the repository's root. Learning rates are per replica, so their peak is 96 times as high.
folder: runs/batch_131
implementations:
  allreduce: {algorithm: allreduce}
  Ada: {algorithm: dpsgd, graph: "ada:over=128"}    # about the paper's density: from 14 neighbors down to 2
  Ada_dense: {algorithm: dpsgd, graph: ada}    # from all 95 neighbors down to 2
  ring: {algorithm: dpsgd, graph: ring}
  random_ring: {algorithm: dpsgd, graph: random_ring}
  one_peer: {algorithm: dpsgd, graph: one_peer_exponential}
  delay_by_one: {algorithm: delay_by_one}
  gossip_Ada_dense: {algorithm: gossip, graph: ada}
scales: [96]
seeds: [1, 2, 3]
learning_rates: [0.008, 0.016]
extend_rates: 3
options:
  task: mpi_scripts/studies/papers/small_resnet.py
  epochs: 128
  data: {folder: data/cifar10, batch_size: 131, workers: 0}
  lr: {scaling: linear, warmup_epochs: 19.2}    # 15% of the run
  channels_last: true
  evaluate_every: 16
  keep_checkpoints: 0
  merge: false
launch: "hvd-gossip simulate -n {n} {options}"
