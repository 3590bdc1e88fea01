"""The hooks for DistributedDataParallel and FSDP2, in jobs without MPI."""

import pytest
from harness import SCRIPTS

CHECKS = [
    ("simulator", "nodes", "bytes", "options", "dtypes", "unused", "join", "overflow", "balanced", "buffers", "thread"),
    ("resuming", "stored", "groups", "hsdp", "sam", "lbfgs", "payoff", "peek", "mistakes", "fusion"),
]


@pytest.mark.parametrize("checks", CHECKS, ids=lambda checks: checks[0])
def test_the_hooks_train_as_ddp_does(torchrun, checks):
    job = torchrun(4, SCRIPTS / "hooked_training.py", *checks).check()
    assert job.out.splitlines() == [f"passed {check}" for check in checks]
    if "nodes" in checks:
        assert "exactly within each of 2 nodes, and in 4 bits between them" in job.err
        assert "exactly, since all ranks are on one node" in job.err
    else:
        assert job.err.count("16 bits would take about") == job.err.count("4 bits would take about") == 1
        assert "does not fit all ranks, so the scales are learned anew" in job.err
        assert job.err.count("switches to exact means, since L-BFGS") == 1
        assert job.err.count("does not fit this model's buckets") == 2
