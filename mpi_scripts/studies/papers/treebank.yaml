# A two-layer LSTM of width 200 on the Penn Treebank; see docs/studies/papers.rst.
# treebank_tuning.yaml describes the data, and has chosen the learning rates, which are per replica.
folder: runs/treebank
implementations:
  allreduce: {algorithm: allreduce}
  Ada_dense: {algorithm: "dpsgd:gain=true", graph: ada}
  Ada: {algorithm: "dpsgd:gain=true", graph: "ada:over=3"}
  ring: {algorithm: "dpsgd:gain=true", graph: ring}
scales: [24]
seeds: [1]
learning_rates: [0.64]
options:
  task: wikitext2
  model: lstm_small
  epochs: 3
  data: {folder: data/treebank, batch_size: 4}
  lr: {scaling: linear, warmup_epochs: 0.25}
  evaluate: averaged
  keep_checkpoints: 0
  merge: false
launch: "hvd-gossip simulate -n {n} {options}"
