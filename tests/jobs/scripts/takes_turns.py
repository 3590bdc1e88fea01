"""Start and shut down with all ranks and with some in turn; the argument says who is first, `all` or `some`."""

import sys

import torch

import hvd_gossip.torch as hvd

if sys.argv[1] == "some":
    hvd.init([1, 2])
    hvd.shutdown()
for ranks in (None, [0, 1], None, [1, 3], [0, 1], None):
    hvd.init(ranks)
    assert int(hvd.allreduce(torch.ones(1), op=hvd.Sum)) == hvd.size()
    hvd.shutdown()
