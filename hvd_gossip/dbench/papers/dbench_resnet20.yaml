# DBench and Ada (arXiv:2509.12213) at full size: ResNet-20 on CIFAR-10.
# Set the data folder in a copy (--copy), and run it inside a batch job; see docs/dbench.rst.
#
# Our reading, not confirmed by the paper: the workload, the graphs, Ada's schedule, the scales and the GPUs per node.
# The batch size is our choice. Settings that this file does not name come from the task's recipe, not from the paper.
folder: runs/dbench_resnet20
implementations:
  C_complete: {algorithm: allreduce}
  D_complete: {algorithm: dpsgd, graph: complete}
  D_exponential: {algorithm: dpsgd, graph: exponential}
  D_torus: {algorithm: dpsgd, graph: torus}
  D_ring: {algorithm: dpsgd, graph: ring}
  Ada: {algorithm: dpsgd, graph: "ada:k0=10,gamma=0.02", scales: [96]}
  Ada_fitted: {algorithm: dpsgd, graph: ada}    # our own schedule, which fits any scale and number of epochs
scales: [12, 24, 48, 96]
seeds: [1, 2, 3, 4, 5]
# The peak learning rate is the square root of n times these, so that one grid suits all scales.
# The recipe's peak is 0.4.
learning_rates: [0.03, 0.06, 0.12]
extend_rates: 4
options:
  task: cifar10
  model: resnet20
  data:
    folder: data/cifar10
    batch_size: 131           # the same at all scales; with 128, an epoch of 96 replicas would end with a tiny batch
  lr: {scaling: sqrt}
# One GPU per rank, with cores for its data loaders. The cores are our choice.
# To try this file without GPUs, use "hvd-gossip simulate -n {n} {options}".
launch: "hvd-gossip launch -n {n} --ranks_per_node 6 --gpus_per_rank 1 --cores_per_rank 4 train --device cuda {options}"
