task: small.py
model: small
graph: ring
algorithm: every:h=4,of=choco
allreduce: horovod
wire: none
overlap: false
group_size: null
norms_every: 0
probe_every: 0
evaluate_every: 1
merge: false
epochs: 3
n: 4
seed: 1
run: old/simulate10
device: cpu
progress: none
data:
  folder: null
  batch_size: 32
  dirichlet: null
  workers: 0
optimizer:
  name: sgd
  momentum: 0.9
  nesterov: false
  weight_decay: 0.0001
rate:
  base: 0.02
  scaling: linear
  warmup_epochs: 1.0
  decay: cosine
  milestones:
  - 0.5
  - 0.75
  factor: 0.1
