"""Probes in the record of an epoch: all of them, the means of those that are numbers, and JSON without NaN."""

from __future__ import annotations

import json
import math

from hvd_gossip.train.records.entries import probe_entries
from hvd_gossip.train.records.log import finite


def test_no_probes_leave_no_trace() -> None:
    assert probe_entries([]) == {}


def test_means_are_of_the_probes_that_are_numbers() -> None:
    """A probe without any gradient has no effective rate."""
    probes = [
        {"step": step, "consensus_distance": 1.0, "effective_rate": rate, "noise": 2.0 * step}
        for step, rate in ((0, 0.5), (4, math.nan), (8, 0.25))
    ]
    found = probe_entries(probes)
    assert (found["effective_rate"], found["noise"]) == (0.375, 8.0)
    assert found["probes"] == probes
    told = json.loads(json.dumps(finite(found), allow_nan=False))
    assert [probe["effective_rate"] for probe in told["probes"]] == [0.5, None, 0.25]


def test_a_mean_of_nothing_is_none() -> None:
    found = finite(
        probe_entries([{"step": 0, "consensus_distance": 0.0, "effective_rate": math.nan, "noise": math.nan}])
    )
    assert (found["effective_rate"], found["noise"]) == (None, None)
