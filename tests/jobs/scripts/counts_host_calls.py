"""Prints the package's calls of functions in one mean, as rank 0 of 8 and of 32 nodes. Takes the benchmarks' folder."""

import json
import sys
from pathlib import Path

import torch

import hvd_gossip
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport.batches import BatchBackend
from hvd_gossip.comm.transport.script_group import ScriptGroup
from hvd_gossip.comm.transport.torch_group import TorchGroup
from hvd_gossip.mean_gradients.exchange import BucketMean, Network
from hvd_gossip.mixing.traffic import Traffic

sys.path.append(sys.argv[1])
from emulation.network import Cluster
from gpu_steps import run_apart

PACKAGE = str(Path(hvd_gossip.__file__).parent)


def count_calls(method, nodes):
    from emulation import control, job

    # The polls of a wait would count as calls.
    control.LATENCY_SECONDS = 0
    cluster = Cluster(nodes, 2, torch.device("cpu"))
    job.become_rank_0(cluster)
    if method == "hook":
        job.start_default_group(cluster)
        group = ScriptGroup(None, cluster.device)
    else:
        group = TorchGroup(world.start(), "nccl", torch.empty(0))
    ranks = [rank // 2 for rank in range(2 * nodes)]
    mean = BucketMean(Network(0, ranks, "auto", BatchBackend(group), Traffic()))
    values = torch.zeros(2 * nodes * 1024)
    mean.sizes = torch.zeros(nodes * 1024, dtype=torch.int16)

    def step():
        mean.run(values, has_sizes=True)
        mean.take(values.detach, age=1)

    step()
    events = []
    sys.setprofile(lambda frame, event, _: events.append((frame.f_code.co_filename, event)))
    step()
    sys.setprofile(None)
    return sum(file.startswith(PACKAGE) and event in ("call", "c_call") for file, event in events)


calls = {method: [run_apart(count_calls, method, nodes) for nodes in (8, 32)] for method in ("optimizer", "hook")}
print(json.dumps(calls))
