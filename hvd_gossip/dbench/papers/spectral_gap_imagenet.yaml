# (A)D-PSGD with a larger spectral gap (arXiv:2002.01119) at full size: ImageNet.
# Set the data folder in a copy (--copy), and run it inside a batch job; see docs/dbench.rst.
#
# Our reading, not confirmed by the paper: the model, the scales, asynchronous rings that average in pairs, and the
# equation of delay-by-one.
# Settings that this file does not name come from the task's recipe, not from the paper.
folder: runs/spectral_gap_imagenet
implementations:
  allreduce: {algorithm: allreduce}
  fixed_ring: {algorithm: adpsgd, graph: ring, data: {sharding: dynamic}}
  random_ring: {algorithm: adpsgd, graph: random_ring, data: {sharding: dynamic}}
  # Delay-by-one has two readings: the gradient is fresh and only the average is delayed, or it is one step stale.
  delay_by_one: {algorithm: delay_by_one}
  stale_gradients: {algorithm: "delayed:average=global", overlap: true}
  synchronous_fixed_ring: {algorithm: dpsgd, graph: ring}
  synchronous_random_ring: {algorithm: dpsgd, graph: random_ring}
scales: [16, 32, 64, 128]
seeds: [1, 2, 3, 4, 5]
# The peak learning rate is n times these. The middle one is the recipe's.
learning_rates: [0.00625, 0.0125, 0.025]
extend_rates: 4
options:
  task: imagenet
  model: resnet50
  data: {folder: data/imagenet}
  lr: {scaling: linear}
  keep_checkpoints: 0    # a finished run keeps only its averaged model, since all replicas would take terabytes
# One GPU per rank, with cores for its data loaders. The ranks per node and the cores are our choice.
# To try this file without GPUs, use "hvd-gossip simulate -n {n} {options}".
launch: "hvd-gossip launch -n {n} --ranks_per_node 4 --gpus_per_rank 1 --cores_per_rank 7 train --device cuda {options}"
