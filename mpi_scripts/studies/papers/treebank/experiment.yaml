folder: runs/treebank
implementations:
  allreduce:
    algorithm: allreduce
  Ada_dense:
    algorithm: dpsgd:gain=true
    graph: ada
  Ada:
    algorithm: dpsgd:gain=true
    graph: "ada:over=3"
  ring:
    algorithm: dpsgd:gain=true
    graph: ring
scales:
- 24
seeds:
- 1
learning_rates:
- 0.64
options:
  fit_recipe: true
  recipe_version: 2
  task: wikitext2
  model: lstm_small
  epochs: 3
  data.folder: data/treebank
  data.batch_size: 4
  lr.warmup_epochs: 0.25
  evaluate: averaged
equal_bytes: false
equal_steps: false
launch: hvd-gossip simulate -n {n} {options}
equal_time: false
tune_by: loss
