"""Prints the calls of functions in one mean, with the stubs in the given folder, with 8 and with 32 nodes."""

import json
import sys
from contextlib import ExitStack

import torch

from hvd_gossip.mean_gradients.exchange import BucketMean

sys.path.append(sys.argv[1])
import host_time


def count_calls(method, nodes):
    with ExitStack() as stack:
        host_time.stub_out(stack, 2 * nodes)
        mean = BucketMean(host_time.create_network(method, [rank // 2 for rank in range(2 * nodes)], True))
        values = torch.zeros(2 * nodes * 1024)
        mean.sizes = torch.zeros(nodes * 1024, dtype=torch.int16)

        def step():
            mean.run(values, has_sizes=True)
            mean.take(values.detach, age=1)

        step()
        events = []
        sys.setprofile(lambda frame, event, _: events.append(event))
        step()
        sys.setprofile(None)
    return events.count("call") + events.count("c_call")


print(json.dumps({method: [count_calls(method, nodes) for nodes in (8, 32)] for method in ("optimizer", "hook")}))
