"""Ranks that would wait for each other, or for a rank that has ended, without end: the job ends and says why."""

from __future__ import annotations

import re

import pytest

OPERATIONS = """
import sys, time, torch, hvd_gossip.torch as hvd
hvd.init()
model, x = torch.nn.Linear(4, 2), torch.ones(3)
options = {
    "step": {"graph": "ring"},
    "overlap": {"graph": "ring", "overlap": model},
    "average": {"algorithm": "allreduce", "allreduce_backend": "mpi"},
}
def step():
    optimizer.zero_grad()
    model(torch.randn(8, 4)).sum().backward()
    optimizer.step()
calls = {
    "allreduce": lambda: hvd.allreduce(x, name="loss"),
    "async": lambda: hvd.synchronize(hvd.allreduce_async(x)),
    "broadcast": lambda: hvd.broadcast(x, 0, name="loss"),
    "neighbors": lambda: hvd.neighbor_allreduce(x),
    "pair": lambda: hvd.pair_gossip(x, hvd.rank() ^ 1),
    "distance": lambda: hvd.consensus_distance(model),
    "join": hvd.join,
}
used = {name: options[name] for name in sys.argv[1:] if name in options}
for options in used.values():
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), **options)
call = [calls.get(name, step) for name in sys.argv[1:]]
"""
ENDS = f"""{OPERATIONS}
for repetition in range(5):
    if repetition == 3 and hvd.rank() == RANK:
        END
    if sys.argv[1] != "join" or repetition > 3:
        call[0]()
"""
ENDINGS = {"exit": "sys.exit(0)", "shutdown": "hvd.shutdown(); time.sleep(60); break"}
WHERE = {
    "allreduce": "to begin allreduce (Average) of float32 of shape (3,), name 'loss'",
    "async": "to begin allreduce (Average) of float32 of shape (3,)",
    "neighbors": "to begin neighbor_allreduce of",
    "pair": "in pair_gossip",
    "distance": "to begin hvd.consensus_distance of a model",
    "step": "in round 3 of graph 'ring' (optimizer.step)",
    "overlap": "in round 3 of graph 'ring' (optimizer.step)",
    "average": "to begin optimizer.step, an average of",
    "join": "to join",
}


@pytest.mark.parametrize(
    ("n", "operation", "rank", "ending"),
    [
        (2, "allreduce", 1, "exit"),
        (2, "step", 0, "exit"),
        (2, "overlap", 1, "exit"),
        (2, "join", 1, "exit"),
        (2, "distance", 0, "shutdown"),
        (4, "async", 3, "shutdown"),
        (4, "average", 3, "exit"),
        (4, "pair", 2, "exit"),
        (4, "neighbors", 1, "exit"),
        (4, "step", 0, "shutdown"),
    ],
)
def test_a_rank_that_ends_while_others_need_it_ends_the_job(script, n, operation, rank, ending):
    job = script(n, ENDS.replace("END", ENDINGS[ending]).replace("RANK", str(rank)), operation)
    assert job.status != 0
    lines = [line for line in job.err.splitlines() if "has ended" in line]
    assert len(lines) == 1, job.err
    assert lines[0].startswith(f"Rank {rank} has ended, but rank ")
    assert f"waits for rank {rank} {WHERE[operation]}" in lines[0]
    assert "hvd.join()" in lines[0]
    assert "Traceback" not in job.err


DIFFERENT = f"""{OPERATIONS}
for _ in range(2):
    for one in call:
        one()
call[hvd.rank() != 0]()
"""


@pytest.mark.parametrize(
    ("n", "pair"),
    [
        (2, ("allreduce", "distance")),
        (2, ("step", "neighbors")),
        (2, ("average", "allreduce")),
        (4, ("broadcast", "step")),
        (4, ("neighbors", "distance")),
        (4, ("distance", "pair")),
    ],
)
def test_ranks_in_different_operations_end_the_job(script, n, pair):
    job = script(n, DIFFERENT, *pair)
    assert job.status != 0
    lines = [line for line in job.err.splitlines() if "wait for each other" in line]
    assert len(lines) == 1, job.err
    first, second = (WHERE.get(name, "to begin broadcast").partition(" 'ring'")[0] for name in pair)
    first, second = (text.replace("round 3", "round 2") for text in (first, second))
    # Of four ranks any that has called the second operation may be named.
    pattern = (
        rf"rank 0 waits for rank (\d) {re.escape(first)}.*, rank \1 waits for rank 0 {re.escape(second)}.*; the job"
    )
    assert re.search(pattern, lines[0]), lines[0]


LATE = """
import sys, time, torch, hvd_gossip.torch as hvd
for algorithm, options in (("dpsgd", {"graph": "ring:directed=true"}), ("adpsgd", {"graph": "ring"})):
    hvd.init()
    model = torch.nn.Linear(4, 2)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), algorithm=algorithm, **options)
    handle = hvd.allreduce_async(torch.ones(1), name="late") if hvd.rank() else None
    for step in range(6 if algorithm == "dpsgd" else 3 + hvd.rank()):
        if step == 2 + hvd.rank() % 2:
            time.sleep(3)
        optimizer.zero_grad()
        model(torch.randn(8, 4)).sum().backward()
        optimizer.step()
    hvd.synchronize(handle or hvd.allreduce_async(torch.ones(1), name="late"))
    if algorithm == "dpsgd":
        for step in range(hvd.rank()):
            time.sleep(3 / hvd.size())
            optimizer.step()
            hvd.allreduce(torch.ones(1))
        hvd.join()
    if hvd.rank() == 0:
        time.sleep(3)
    if algorithm == "dpsgd":
        hvd.shutdown()
if hvd.rank():
    time.sleep(3)
sys.exit(0)
"""


@pytest.mark.parametrize("n", [2, 4])
def test_ranks_that_come_late_or_end_early_are_no_failure(script, n):
    """They compute for longer than others wait before they are inspected, and join, end and stop at different times."""
    assert script(n, LATE).check().err == ""


PARTS = """
import torch, hvd_gossip.torch as hvd
for ranks in (None, [0, 1], None, [1, 3], [0, 1], None):
    hvd.init(ranks)
    assert int(hvd.allreduce(torch.ones(1), op=hvd.Sum)) == hvd.size()
    hvd.shutdown()
"""


@pytest.mark.parametrize("first", ["", "hvd.init([1, 2]); hvd.shutdown()"])
def test_some_ranks_and_all_ranks_take_turns(script, first):
    assert script(4, f"import hvd_gossip.torch as hvd\n{first}\n{PARTS}").check().err == ""


LEAVES_EARLY = """
import torch, hvd_gossip.torch as hvd
hvd.init()
model = torch.nn.Linear(4, 2)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), algorithm="local_sgd:period=2")
for step in range(3 + hvd.rank()):
    optimizer.step()
with hvd.averaged(model):
    pass
"""


def test_a_global_average_of_a_step_is_not_taken_for_another_operation(script):
    job = script(2, LEAVES_EARLY)
    assert job.status != 0
    assert re.search("different operations: rank 0 .*hvd.averaged.*rank 1 .*optimizer.step", job.err)
