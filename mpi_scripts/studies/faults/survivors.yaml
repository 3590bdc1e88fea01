# Do six replicas that lose two end as accurate as four undisturbed ones? See docs/benchmarks.rst.
# The replicas die after one third and two thirds of the steps. The data is Debian's package dataset-fashion-mnist.
folder: runs/faults/survivors
implementations:
  four: {algorithm: dpsgd, graph: ring}
  six_lose_two: {algorithm: dpsgd, graph: ring, scales: [6], failures: "4@312,1@624"}
scales: [4]
seeds: [1, 2, 3]
options:
  task: fashion_mnist
  epochs: 3
  data: {folder: /usr/share/datasets/fashion-mnist}
launch: "hvd-gossip simulate -n {n} {options}"
