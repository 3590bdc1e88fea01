"""`hvd.shutdown()` neither crashes nor hangs, whatever is under way and whenever the other ranks call it."""

import json

import pytest
from harness import SCRIPTS, finish, start

D2 = {"algorithm": "d2", "graph": "ring:weights=lazy"}
SEQUENCES = {
    "open sums": [{"algorithm": "gossip"}, {"overlap": True, "algorithm": "gossip:delay=true"}, D2],
    "mean gradients": [{}, {"compression": "int4"}],
    # Messages of the first optimizer would reach the communicators that the groups of the second one build.
    "late messages": [{"algorithm": "adpsgd", "graph": "ring"}, {"algorithm": "adpsgd", "group_size": 2}],
}


@pytest.mark.sampled(3, shift=2)
@pytest.mark.parametrize("name", SEQUENCES)
def test_a_script_shuts_down_and_starts_again(run, name):
    job = run(4, SCRIPTS / "starts_again.py", json.dumps(SEQUENCES[name] * 4), HVD_GOSSIP_SHARED_MEMORY="0").check()
    assert job.out.count("ended") == 4


@pytest.mark.sampled(4, shift=3)
@pytest.mark.parametrize(
    ("algorithm", "on_failure", "callers"),
    [
        ("adpsgd:staleness=3,gain=false", "abort", "012"),
        ("adpsgd:staleness=3,gain=false", "continue", "012"),
        ("adpsgd:gain=true", "abort", "0"),
        ("adpsgd:staleness=3,gain=true", "continue", "12"),
    ],
)
def test_ranks_go_on_averaging_with_one_that_has_shut_down(python, algorithm, on_failure, callers):
    """Rank 0, which counts the steps of all ranks, is the first to be done."""
    launcher = ("--with-ft", "ulfm") if on_failure == "continue" else ()
    script = (SCRIPTS / "shuts_down.py", algorithm, on_failure, callers)
    job = finish(start(3, *launcher, *python, *script, HVD_GOSSIP_SHARED_MEMORY="0")).check()
    assert job.out.count("has ended") == 3
    assert "Traceback" not in job.err
