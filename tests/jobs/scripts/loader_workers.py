"""Read data in a worker process that starts by the given method."""

import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import hvd_gossip.torch as hvd

if __name__ == "__main__":
    hvd.init()
    data = TensorDataset(torch.arange(40.0))
    loader = DataLoader(data, batch_size=10, num_workers=1, multiprocessing_context=sys.argv[1])
    total = sum(batch[0].sum() for batch in loader)
    assert hvd.allreduce(total).item() == 780
    print("all read", flush=True)
