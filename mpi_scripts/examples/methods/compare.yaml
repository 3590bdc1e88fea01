# Four methods of one's own beside built-in ones, on non-IID data. The last three rows repeat some on IID data.
#   hvd-gossip dbench mpi_scripts/examples/methods/compare.yaml
#   hvd-gossip report runs/methods --extension mpi_scripts/examples/methods/extension.py --out report
folder: runs/methods
extension: mpi_scripts/examples/methods/extension.py
implementations:
  allreduce: {algorithm: allreduce}
  dpsgd: {label: D-PSGD, algorithm: dpsgd, graph: binary_tree}
  relay: {label: RelaySGD (ours), algorithm: relay_sgd, graph: binary_tree}
  choco:
    label: CHOCO-SGD
    algorithm: "choco:compressor=sign"
    graph: ring
    search: {algorithm.gamma: [0.25, 0.5, 1]}  # 1 is the largest valid value
  squeeze:
    label: DeepSqueeze (ours)
    algorithm: deep_squeeze
    graph: ring
    search: {algorithm.eta: [0.1, 0.2, 0.4, 0.8]}
  ada: {label: Ada, algorithm: dpsgd, graph: ada}
  control: {label: Consensus control (ours), algorithm: dpsgd, graph: consensus_control}
  attacked: {label: D-PSGD under attack, algorithm: "clipped_gossip:attackers=2,tau=inf", graph: torus}
  clipped:
    label: ClippedGossip under attack (ours)
    algorithm: "clipped_gossip:attackers=2"
    graph: torus
    search: {algorithm.tau: [0.3, 1, 3]}
  allreduce_iid: {label: allreduce on IID data, algorithm: allreduce, data.dirichlet: null}
  dpsgd_iid: {label: D-PSGD on IID data, algorithm: dpsgd, graph: binary_tree, data.dirichlet: null}
  relay_iid: {label: RelaySGD on IID data, algorithm: relay_sgd, graph: binary_tree, data.dirichlet: null}
scales: [15]
learning_rates: [0.008, 0.016]
extend_rates: 3
options:
  task: mpi_scripts/examples/methods/digits_task.py
  epochs: 20
  data: {batch_size: 8, dirichlet: 0.05}
  clock: {compute_time: "constant:seconds=0.1"}
  evaluate: averaged
  keep_checkpoints: 0
  merge: false
launch: "hvd-gossip simulate -n {n} {options}"
