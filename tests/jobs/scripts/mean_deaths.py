"""Ranks die one after the other, each at another point of a step with the mean gradient.

Arguments: a folder, the points with commas, the compression and the algorithm. Each rank draws the bias to its own
number. It writes where it has died, and a digest of the common model and the momentum.
"""

import hashlib
import json
import os
import signal
import sys
from pathlib import Path

import torch
from forced_plans import always_delay

import hvd_gossip.torch as hvd
from hvd_gossip.mean_gradients import reducer
from hvd_gossip.mean_gradients.agreement import Agreement
from hvd_gossip.mean_gradients.exchange import BucketMean
from hvd_gossip.mean_gradients.reducer import Reducer
from hvd_gossip.mean_gradients.rounds import Rounds
from hvd_gossip.torch.engine.mean.gossip import GossipEngine

STEPS_BETWEEN_DEATHS = 5
POINTS = {
    "in the backward pass": (Reducer, "add_gradient", 2),
    "before the vote": (Agreement, "_vote", 1),
    # The others get this rank's vote for the round, but not that for the step.
    "in the vote": (Rounds, "send_rest", 1),
    # One bucket is done, and the next one is scattered but not gathered.
    "in the exchange": (BucketMean, "count", 2),
    "after the exchange": (Reducer, "commit", 1),
    "before the report": (GossipEngine, "_report", 1),
    "before the late mean": (Reducer, "open", 1),
    "in the late mean": (BucketMean, "count", 2),
    "before the update": (Reducer, "receive_late", 1),
    "in the repair": (GossipEngine, "_repair", 1),
}
"""A rank dies before a method, when it calls it for the first or the second time in a step."""


def die_at(point: str) -> None:
    owner, name, fatal_call = POINTS[point]
    function = getattr(owner, name)
    calls = 0

    def dying(*arguments, **options):
        nonlocal calls
        calls += hvd.rank() == 0 and optimizer.gossip.step_count >= (number + 1) * STEPS_BETWEEN_DEATHS
        if calls == fatal_call:
            report(point)
            os.kill(os.getpid(), signal.SIGKILL)
        return function(*arguments, **options)

    setattr(owner, name, dying)


def report(death: str | None) -> None:
    tensors = [*model.parameters(), *(state["momentum_buffer"] for state in optimizer.state.values())]
    result = {
        "death": death,
        "size": hvd.size(),
        "steps": optimizer.gossip.step_count,
        "bits": optimizer.gossip.bits,
        "bias": model.bias.mean().item(),
        "digest": hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)).hexdigest(),
    }
    Path(folder, f"{number}.json").write_text(json.dumps(result))


folder, names, compression, algorithm = sys.argv[1:]
points = names.split(",")
always_delay()
hvd.init(on_failure="continue")
number = hvd.rank()
torch.manual_seed(0)
# Each weight fills a bucket.
reducer.PACKED_MIN_SCALE = 1
model = torch.nn.Sequential(torch.nn.Linear(100, 100), torch.nn.Linear(100, 100))
model.bias = torch.nn.Parameter(torch.zeros(4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.25, momentum=0.25)
hvd.DistributedOptimizer(optimizer, compression=compression, algorithm=algorithm)
if number < len(points):
    die_at(points[number])
torch.manual_seed(number)
for _ in range(len(points) * STEPS_BETWEEN_DEATHS + 30):
    optimizer.zero_grad()
    (model(torch.randn(2, 100)).square().mean() + 0.5 * (model.bias - number).square().sum()).backward()
    optimizer.step()
    if "in the repair" in points and hvd.size() == 3 and optimizer.gossip.feedback.is_delayed:
        model[0].bias.data.add_(0.01)
with hvd.averaged(model):
    report(None)
hvd.shutdown()
