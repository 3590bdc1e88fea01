"""The chunks in flight follow the link: enough to keep it busy, and too few to fill its queues."""

import pytest

from hvd_gossip.comm.transport.chunks import MAX_IN_FLIGHT_BYTES, Window

CHUNK = 60_000


def settled(bandwidth, latency):
    """Return a window that has been used on a link, which carries no more than one window in each latency."""
    window = Window(latency)
    for _ in range(100):
        window.measure(min(bandwidth, window.size(CHUNK) * CHUNK / (latency + CHUNK / bandwidth)), 1.0)
    return window


@pytest.mark.parametrize("latency", [2e-5, 1e-3, 5e-3, 2e-2])
@pytest.mark.parametrize("bandwidth", [1.25e6, 1.25e7, 5e7])
def test_the_link_is_busy_and_its_queue_short(bandwidth, latency):
    in_flight = settled(bandwidth, 2 * latency).size(CHUNK) * CHUNK
    assert in_flight >= bandwidth * latency + CHUNK
    assert in_flight <= max(2 * CHUNK, bandwidth * (2 * latency + 0.02))


def test_memory_is_bounded_on_any_link():
    assert settled(1e11, 1e-3).size(CHUNK) == pytest.approx(MAX_IN_FLIGHT_BYTES / CHUNK, abs=1)


def test_one_node_has_no_queues_and_takes_no_naps():
    window = Window(0.0)
    window.measure(CHUNK, 1.0)
    assert (window.size(CHUNK), window.nap(CHUNK)) == (settled(1e11, 1e-3).size(CHUNK), 0)


@pytest.mark.parametrize("bandwidth", [1e5, 1e7, 1e9])
def test_a_nap_ends_long_before_the_link_is_idle(bandwidth):
    assert 0 <= settled(bandwidth, 1e-5).nap(2 * CHUNK) <= CHUNK / bandwidth / 1.9
