"""Cliques on several hosts: what leaves a host, and connections from every rank to every other."""

from __future__ import annotations

import json

import nodes
import pytest
from harness import SCRIPTS, finish, start

if reason := nodes.why_not():
    pytest.skip(reason, allow_module_level=True)


def test_less_than_two_models_leave_each_of_three_unequal_hosts(run):
    """The hosts have 2, 2 and 1 ranks. The script compares values and traffic with the simulator's."""
    with nodes.hosts(3, 2) as (settings, _):
        job = run(5, SCRIPTS / "averages_in_cliques.py", **settings).check()
    models = dict(map(json.loads, job.out.splitlines()))
    for rank, ranks_of_host in ((0, 2), (2, 2), (4, 1)):
        expected = {
            "pairs of nodes": ranks_of_host - 1,
            "all nodes": 4 / 3,
            "all nodes, bf16": 2 / 3,
            "complete": ranks_of_host * (5 - ranks_of_host) * 2 / 5,
        }
        # Headers and acknowledgments count too.
        assert models[rank] == pytest.approx(expected, rel=0.1, abs=0.02)


def test_no_connection_is_dropped_while_a_second_thread_polls():
    with nodes.hosts(16, 1) as (settings, _):
        job = finish(start(16, "python", SCRIPTS / "connects_in_threads.py", **settings)).check()
    assert job.out.split() == ["done"] * 16
    assert "inbound" not in job.text
