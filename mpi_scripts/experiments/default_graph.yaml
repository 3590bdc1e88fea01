# What `--graph auto` is on several nodes, against what it is on one:
#   hvd-gossip dbench mpi_scripts/experiments/default_graph.yaml && hvd-gossip report runs/default_graph
folder: runs/default_graph
implementations:
  one_node: {graph: exponential}
  one_rank_each: {graph: "base_k:k=1"}
  four_ranks_each: {graph: "node_peers:ranks_per_node=4"}
scales: [16, 96]
seeds: [1, 2, 3, 4, 5]
options: {task: digits, evaluate_every: 1000}
launch: "hvd-gossip simulate -n {n} {options}"
