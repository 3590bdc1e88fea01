folder: tuned
implementations:
  Local: {algorithm: "local_sgd:h=2", rate: {decay: none}}
scales: [4]
seeds: [1, 2]
rates: [0.0001, 0.1]
options: {task: small.py, epochs: 1}
launch: "python -m hvd_gossip simulate -n {n} {options}"
