# Short runs on validation data that choose the learning rate of an LSTM on the Penn Treebank (Marcus et al., 1993).
# Save Mikolov's training and test text in data/treebank, as wiki.train.tokens and wiki.test.tokens.
# Learning rates are per replica, so their peak is 24 times as high. A run takes about seven minutes of one core.
folder: runs/treebank_tuning
implementations:
  allreduce: {algorithm: allreduce, learning_rates: [0.16, 0.32, 0.64, 1.28]}
scales: [24]
seeds: [0]
tune_only: true
options:
  task: wikitext2
  model: lstm_small
  epochs: 1
  data: {folder: data/treebank, batch_size: 4}
  lr: {scaling: linear, warmup_epochs: 0.25}
  evaluate: averaged
  keep_checkpoints: 0
  merge: false
launch: "hvd-gossip simulate -n {n} {options}"
