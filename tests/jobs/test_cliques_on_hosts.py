"""Cliques and lattices on several hosts: what leaves a host, and connections from every rank to every other."""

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
            "all nodes": 4 / 3,
            "all nodes, bf16": 1,
            "complete": ranks_of_host * (5 - ranks_of_host) * 2 / 5,
        }
        # Headers and acknowledgments count too.
        assert models[rank] == pytest.approx(expected, rel=0.1, abs=0.02)


@pytest.mark.exhaustive
def test_the_traffic_on_dense_lattices_is_what_leaves_each_host(run):
    """With four neighbors, the blocks have 4 and 5 members. With six, there is a single block."""
    with nodes.hosts(9, 1) as (settings, _):
        job = run(9, SCRIPTS / "averages_on_lattices.py", GLOO_SOCKET_IFNAME="eth0", **settings).check()
    hosts = list(map(json.loads, job.out.splitlines()))
    assert len(hosts) == 9
    for cases in hosts:
        for on_link, counted in cases:
            # The headers of full packets alone add 4.6 %, and acknowledgments count too.
            assert counted <= on_link <= 1.1 * counted
        models = [counted / 1.2e6 for _, counted in cases]
        assert models[:3] in (pytest.approx([2.5, 1.625, 16 / 9], 1e-3), pytest.approx([2.4, 1.6, 16 / 9], 1e-3))


def test_no_connection_is_dropped_while_a_second_thread_polls():
    with nodes.hosts(16, 1) as (settings, _):
        job = finish(start(16, "python", SCRIPTS / "connects_in_threads.py", **settings)).check()
    assert job.out.split() == ["done"] * 16
    assert "inbound" not in job.text
