"""The thread that averages for AD-PSGD raises an error on rank 1."""

import time

import torch

import hvd_gossip.torch as hvd
from hvd_gossip.comm.asynchronous.exchange import PairwiseExchanger

hvd.init()
if hvd.rank() == 1:

    def fail(*arguments):
        raise ArithmeticError("what went wrong in the exchange")

    PairwiseExchanger.average = fail
x = torch.nn.Parameter(torch.ones(9))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([x], lr=0.1), graph="ring", algorithm="adpsgd")
while True:
    x.grad = torch.zeros_like(x)
    optimizer.step()
    time.sleep(0.001)
