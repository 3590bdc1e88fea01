# When do neighbors suffice? Batches of 9 on 96 replicas, for 522 steps; see docs/studies/papers.rst.
# Start it in the repository's root. Learning rates are per replica, so their peak is 96 times as high.
folder: runs/batch_9
implementations:
  allreduce: {algorithm: allreduce}
  Ada: {algorithm: dpsgd, graph: "ada:over=9"}    # about the paper's density: from 14 neighbors down to 2
  Ada_dense: {algorithm: dpsgd, graph: ada}    # from all 95 neighbors down to 2
  ring: {algorithm: dpsgd, graph: ring}
  random_ring: {algorithm: dpsgd, graph: random_ring}
  one_peer: {algorithm: dpsgd, graph: one_peer_exponential}
  delay_by_one: {algorithm: delay_by_one}
  Ada_corrected: {algorithm: "dpsgd:correct_momentum=true", graph: "ada:over=9"}
  random_ring_corrected: {algorithm: "dpsgd:correct_momentum=true", graph: random_ring}
  gossip_Ada_dense: {algorithm: gossip, graph: ada}
scales: [96]
seeds: [1, 2, 3]
learning_rates: [0.004, 0.008]
extend_rates: 3
options:
  task: mpi_scripts/studies/papers/small_resnet.py
  epochs: 9
  data: {folder: data/cifar10, batch_size: 9, workers: 0}
  lr: {scaling: linear, warmup_epochs: 1.35}    # 15% of the run
  evaluate_every: 1
  keep_checkpoints: 0
  merge: false
launch: "hvd-gossip simulate -n {n} {options}"
