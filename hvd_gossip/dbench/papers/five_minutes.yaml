# Both papers' experiments in miniature: DBench and Ada (arXiv:2509.12213), and the random ring and delay-by-one
# (arXiv:2002.01119). It needs no downloads.
#
#   hvd-gossip dbench five_minutes
#   hvd-gossip report runs/five_minutes --out report
#
# The graphs and scales are our reading of the papers. The task is a stand-in, and all methods share one learning rate.
folder: runs/five_minutes
implementations:
  C_complete: {algorithm: allreduce}
  D_ring: {algorithm: dpsgd, graph: ring}
  D_torus: {algorithm: dpsgd, graph: torus}
  D_exponential: {algorithm: dpsgd, graph: exponential}
  Ada: {algorithm: dpsgd, graph: ada}
  random_ring: {algorithm: dpsgd, graph: random_ring}
  delay_by_one: {algorithm: delay_by_one}
scales: [12, 96]
seeds: [1, 2, 3, 4, 5]
options:
  task: digits
  epochs: 5
  data: {batch_size: 4}
  lr: {scaling: linear}
  evaluate: averaged
  keep_checkpoints: 0
  merge: false
launch: "hvd-gossip simulate -n {n} {options}"
