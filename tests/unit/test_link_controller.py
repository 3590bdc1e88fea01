"""The decisions of `fit_to_link`, from given measurements."""

import pytest

from hvd_gossip.mixing import link_controller
from hvd_gossip.mixing.link_controller import LinkController, Pace, next_request

MODEL_BYTES = 4 * 10**6


@pytest.mark.parametrize("carried", [20_000, 3_000_000, 10**9])
def test_requests_find_what_the_link_carries(carried):
    request = link_controller.FIRST_BYTES
    for _ in range(12):
        request = next_request(request, carried, MODEL_BYTES)
    assert request == pytest.approx(min(carried, 2 * MODEL_BYTES), rel=0.02)


def run(controller, bandwidths, work_per_exchange=0.0, steps=400):
    """Take steps of 50 ms, and return those in which an exchange began."""
    began = []
    for step in range(steps):
        if controller.count_step(0.05):
            controller.begin_exchange(work_per_exchange * len(began))
            began.append(step)
            for neighbor, bandwidth in bandwidths.items():
                controller.record(neighbor, bandwidth, MODEL_BYTES)
    return began


def test_each_link_is_kept_busy_for_half_of_a_period():
    controller = LinkController(latency=0.001)
    controller.next_pace = Pace(4, False)
    assert run(controller, {1: 10**6, 2: 10**7}) == list(range(0, 400, 4))
    assert controller.request(1) == pytest.approx(0.1 * 10**6, rel=0.01)
    assert controller.request(2) == pytest.approx(0.1 * 10**7, rel=0.01)


@pytest.mark.parametrize(("drifts", "fraction"), [(False, 0.1), (True, 0.5)])
def test_exchanges_that_cost_the_steps_much_work_shrink_unless_updates_drift(drifts, fraction):
    controller = LinkController(latency=0.001)
    controller.next_pace = Pace(4, drifts)
    run(controller, {1: 10**6}, work_per_exchange=0.05)
    assert controller.request(1) == pytest.approx(fraction * 0.2 * 10**6, rel=0.01)


def test_drift_has_hysteresis():
    controller = LinkController(latency=0.001)
    assert [controller.drifts(correlation) for correlation in (None, 0.3, 0.4)] == [True, False, True]
    controller.pace = Pace(1, False)
    assert [controller.drifts(correlation) for correlation in (None, 0.4, 0.6)] == [False, False, True]


def test_periods_grow_with_the_latency():
    near, far = LinkController(latency=0.001), LinkController(latency=0.125)
    assert (near.long_period(0.0625), far.long_period(0.0625)) == (4, 16)
    assert (near.short_period(0.0625, 0.0), near.short_period(0.0625, 0.1), far.short_period(0.0625, 0.0)) == (1, 2, 8)
