# (A)D-PSGD with a larger spectral gap (arXiv:2002.01119) at full size: an acoustic model on Switchboard.
# Set the data folder in a copy (--copy), and run it inside a batch job; see docs/dbench.rst.
#
# The paper states an LSTM, 2,000 hours of speech, and 64 and 128 GPUs. It reports word error rates, which need a
# decoder; these runs report the accuracy of frames.
# Our reading, not confirmed by the paper: the model's size, the other scales, the schedule of the learning rate,
# asynchronous rings that average in pairs, and the equation of delay-by-one.
# Settings that this file does not name come from the task's recipe, not from the paper.
folder: runs/spectral_gap_speech
implementations:
  allreduce: {algorithm: allreduce}
  fixed_ring: {algorithm: adpsgd, graph: ring, data: {sharding: dynamic}}
  random_ring: {algorithm: adpsgd, graph: random_ring, data: {sharding: dynamic}}
  # Delay-by-one has two readings: the gradient is fresh and only the average is delayed, or it is one step stale.
  delay_by_one: {algorithm: delay_by_one}
  stale_gradients: {algorithm: "delayed:average=global", overlap: true}
  synchronous_fixed_ring: {algorithm: dpsgd, graph: ring}
  synchronous_random_ring: {algorithm: dpsgd, graph: random_ring}
scales: [16, 32, 64, 128]
seeds: [1, 2, 3, 4, 5]
# The peak learning rate is the square root of n times these, so that one grid suits all scales.
# The recipe's peak is 0.32.
learning_rates: [0.025, 0.05, 0.1]
extend_rates: 4
options:
  task: acoustic
  model: blstm
  epochs: 16
  data: {folder: data/switchboard}    # features and alignments in Kaldi's format
  lr:
    scaling: sqrt
    warmup_epochs: 10
    decay: step                       # by the square root of 2 in each later epoch
    factor: 0.7071
    milestones: [0.625, 0.6875, 0.75, 0.8125, 0.875, 0.9375]
  keep_checkpoints: 0    # a finished run keeps only its averaged model, since all replicas would take terabytes
# One GPU per rank, with cores for its data loaders. The ranks per node and the cores are our choice.
# To try this file without GPUs, use "hvd-gossip simulate -n {n} {options}".
launch: "hvd-gossip launch -n {n} --ranks_per_node 4 --gpus_per_rank 1 --cores_per_rank 4 train --device cuda {options}"
