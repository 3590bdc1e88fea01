"""Horovod and this package number the ranks alike."""

import hvd_gossip.torch as hvd

# isort: split
import horovod.torch as horovod
import torch

hvd.init()
horovod.init()
assert (hvd.rank(), hvd.size(), hvd.local_rank()) == (horovod.rank(), horovod.size(), horovod.local_rank())
print("sum", int(hvd.allreduce(torch.tensor(hvd.rank() + 1), op=hvd.Sum)))
