# DBench and Ada (arXiv:2509.12213) at full size: ResNet-50 on ImageNet.
# Set the data folder in a copy (--copy), and run it inside a batch job; see docs/dbench.rst.
#
# The paper states this workload and the 1,008 GPUs.
# Our reading, not confirmed by the paper: the graphs, Ada's schedule, the other scales and the GPUs per node.
# Settings that this file does not name come from the task's recipe, not from the paper.
folder: runs/dbench_resnet50
implementations:
  C_complete: {algorithm: allreduce}
  D_complete: {algorithm: dpsgd, graph: complete}
  D_exponential: {algorithm: dpsgd, graph: exponential}
  D_torus: {algorithm: dpsgd, graph: torus}
  D_ring: {algorithm: dpsgd, graph: ring}
  Ada: {algorithm: dpsgd, graph: "ada:k0=112,gamma=1", scales: [1008]}
  Ada_fitted: {algorithm: dpsgd, graph: ada}    # our own schedule, which fits any scale and number of epochs
scales: [12, 24, 48, 96, 1008]
seeds: [1, 2, 3, 4, 5]
# The peak learning rate is the square root of n times these, so that one grid suits all scales.
# The recipe's peak is 0.0125 n, but at most 3.2.
learning_rates: [0.04, 0.08, 0.16]
extend_rates: 4
options:
  task: imagenet
  model: resnet50
  data: {folder: data/imagenet}
  lr: {scaling: sqrt}
  keep_checkpoints: 0    # a finished run keeps only its averaged model, since all replicas would take terabytes
# One GPU per rank, with cores for its data loaders. The cores are our choice.
# To try this file without GPUs, use "hvd-gossip simulate -n {n} {options}".
launch: "hvd-gossip launch -n {n} --ranks_per_node 6 --gpus_per_rank 1 --cores_per_rank 7 train --device cuda {options}"
