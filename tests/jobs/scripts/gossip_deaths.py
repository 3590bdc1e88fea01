"""Ranks die one after the other, each at another point where gossip on a graph communicates.

Arguments: a folder, the points with commas, and the options of the optimizer as JSON. Each rank writes where it has
died, and a digest of its feedback loop for every step that it has begun together with the others.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import hvd_gossip.torch as hvd
from hvd_gossip.algorithms.feedback import loop
from hvd_gossip.comm.mixers.background import BackgroundAverage
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime import failures, world
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks, digest
from hvd_gossip.comm.transport import (
    background_means,
    chunks,
    dist_graph,
    group_average,
    headers,
    staged_mean,
)
from hvd_gossip.comm.transport.mpi_backend import MpiBackend
from hvd_gossip.comm.transport.shared_memory import SharedBuffers
from hvd_gossip.torch.engine.mixing.feedback import RankFeedback, shared_part

STEPS_BETWEEN_DEATHS = 8
POINTS = {
    "before the vote": (headers, "start_allreduce"),
    "after the vote": (headers.LateHeaders, "_receive"),
    "before the statistics": (background_means.Mean, "post"),
    "during the statistics": (background_means.Mean, "test"),
    "after the statistics": (RankFeedback, "_use"),
    "before the graph": (dist_graph, "check_edges"),
    "during the graph": (dist_graph, "sending_order"),
    "before the messages": (MpiBackend, "_start_chunk"),
    "after the messages": (chunks.Arrivals, "count"),
    "before the scatter": (group_average.Piece, "scatter"),
    "before the gather": (group_average.Piece, "gather"),
    "before the packed sum": (staged_mean.StageFormat, "reduce"),
    "before posting": (SharedBuffers, "post_and_start"),
    "after reading": (SharedBuffers, "complete"),
    "before the background average": (NeighborMixer, "start"),
    "before the packed average": (NeighborMixer, "start_packed"),
    "during the background average": (BackgroundAverage, "_finish"),
}
AFTER_A_RECOVERY = {
    "before connecting": (headers.LateHeaders, "__init__"),
    "while connecting": (background_means.RankMeans, "__init__"),
    "before the meeting": (RankFeedback, "_meet"),
    "during the meeting": (CollectiveChecks, "_arrive"),
    "after the meeting": (loop, "upgrade_feedback"),
}
"""Points that only the death of the rank before leads to."""


def die_at(point):
    """Die at a point once this rank is the first one."""
    owner, name = (POINTS | AFTER_A_RECOVERY)[point]
    function = getattr(owner, name)

    def dying(*arguments):
        steps = optimizer.gossip.step_count - first_step
        # Graph communicators are only built in the first rounds.
        is_due = steps >= STEPS_BETWEEN_DEATHS or point in AFTER_A_RECOVERY or "graph" in point
        if point == "during the meeting":
            is_due = arguments[0] is optimizer.gossip.feedback._headers.ranks
        if hvd.rank() == 0 and is_due:
            if point == "during the meeting":
                # The others now enter a blocking collective.
                function(*arguments)
            report(point)
            let_the_others_get_ahead()
            os.kill(os.getpid(), signal.SIGKILL)
        return function(*arguments)

    setattr(owner, name, dying)


def let_the_others_get_ahead():
    """Keep the open sums going for a moment, so that the others notice the death in different steps."""
    for _ in range(100):
        failures.failed_ranks(world.current().comm)
        time.sleep(0.001)


def report(point):
    Path(folder, f"{number}.json").write_text(json.dumps([point, states]))


def agree_and_record(feedback, agree=RankFeedback.agree):
    global first_step
    has_met = agree(feedback)
    runner = optimizer.gossip
    if has_met:
        first_step = runner.step_count
    if not runner.mixer.is_alone and not world.current().recovery.has_failed:
        shared = shared_part(feedback.state_dict())
        if not world.current().recovery.has_failed:
            states[f"step {runner.step_count} of {hvd.size()} ranks"] = digest(shared)
    return has_met


folder, points, options = sys.argv[1], sys.argv[2].split(","), json.loads(sys.argv[3])
# Every step is measured, also those that a rank takes alone.
loop.MAX_GAP = 1
RankFeedback.agree = agree_and_record
hvd.init(on_failure="continue")
number, states, first_step = hvd.rank(), {}, 10**9
torch.manual_seed(0)
model = torch.nn.Linear(options.pop("width", 3), 4)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
# In pairs, most ranks do not need the one that dies in the same step.
options["graph"] = "one_peer_exponential"
hvd.DistributedOptimizer(optimizer, overlap=model if options.pop("overlap", False) else None, **options)
if number < len(points):
    die_at(points[number])
torch.manual_seed(number)
for _ in range((len(points) + 1) * (STEPS_BETWEEN_DEATHS + 8)):
    optimizer.zero_grad()
    (model(torch.randn(2, model.in_features)) - 1).square().mean().backward()
    optimizer.step()
hvd.barrier()
report(None)
hvd.shutdown()
