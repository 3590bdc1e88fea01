folder: runs/treebank_tuning
implementations:
  allreduce:
    algorithm: allreduce
    learning_rates:
    - 0.16
    - 0.32
    - 0.64
    - 1.28
scales:
- 24
seeds:
- 0
learning_rates: []
options:
  task: wikitext2
  model: lstm_small
  epochs: 1
  data.folder: data/treebank
  data.batch_size: 4
  lr.warmup_epochs: 0.25
  evaluate: averaged
  fit_recipe: true
  recipe_version: 2
equal_bytes: false
equal_steps: false
launch: hvd-gossip simulate -n {n} {options}
equal_time: false
tune_by: loss
