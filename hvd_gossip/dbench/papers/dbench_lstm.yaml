# DBench and Ada (arXiv:2509.12213) at full size: an LSTM on WikiText-2.
# Set the data folder in a copy (--copy), and run it inside a batch job; see docs/dbench.rst.
#
# Our reading, not confirmed by the paper: the workload, the graphs, Ada's schedule, the scales and the GPUs per node.
# Settings that this file does not name come from the task's recipe, not from the paper.
folder: runs/dbench_lstm
implementations:
  C_complete: {algorithm: allreduce}
  D_complete: {algorithm: dpsgd, graph: complete}
  D_exponential: {algorithm: dpsgd, graph: exponential}
  D_torus: {algorithm: dpsgd, graph: torus}
  D_ring: {algorithm: dpsgd, graph: ring}
  Ada: {algorithm: dpsgd, graph: ada}
scales: [12, 24, 48, 96]
seeds: [1, 2, 3, 4, 5]
# The peak learning rate is the square root of n times these, so that one grid suits all scales.
# The recipe's peak is 0.5 n, but at most 15.
learning_rates: [1, 2, 4]
extend_rates: 4
options:
  task: wikitext2
  model: lstm
  data: {folder: data/wikitext-2}
  lr: {scaling: sqrt}
# One GPU per rank, with cores for its data loaders. The cores are our choice.
# To try this file without GPUs, use "hvd-gossip simulate -n {n} {options}".
launch: "hvd-gossip launch -n {n} --ranks_per_node 6 --gpus_per_rank 1 --cores_per_rank 4 train --device cuda {options}"
