"""`fit_to_link`: whatever is sent and whenever it arrives, the mean is kept and replicas come together."""

import time

import pytest
import torch
from test_optimizer import backward, model

from hvd_gossip import torch as hvd
from hvd_gossip.comm.mixers import streaming
from hvd_gossip.comm.mixers.streaming import UNITS, StreamingMixer, fitting, fragment_of, next_wish
from hvd_gossip.graphs import schedule

GRAPHS = ["base_k", "ring", "random_matching", "star"]


def replicas(n, dtype=torch.float32):
    values = torch.randn(n, 5003, dtype=dtype, generator=torch.Generator().manual_seed(3))
    return [values[:, :3].clone(), values[:, 3:].clone()]


def stream(here, graph, x, steps):
    mixer = StreamingMixer(here, schedule(graph, here.size))
    for _ in range(steps):
        mixer.mix(x)
        mixer.start_mix(x)
    mixer.cancel()
    return mixer


@pytest.fixture
def link(monkeypatch):
    """Return a function that fixes what this rank's link carries in an exchange, and the period."""

    def fix(nbytes, period):
        monkeypatch.setattr(streaming, "FIRST_BYTES", nbytes)
        monkeypatch.setattr(streaming, "next_wish", lambda *_: nbytes)
        run = StreamingMixer._run
        monkeypatch.setattr(
            StreamingMixer, "_run", lambda mixer, x, fragments, *_: (run(mixer, x, fragments, 1, 1e-3), period)[1]
        )

    return fix


@pytest.mark.parametrize("graph", GRAPHS)
def test_a_link_that_keeps_up_gives_plain_gossip(here, link, graph):
    link(10**6, period=1)
    x = [values[here.rank] for values in replicas(here.size, torch.float64)]
    expected, graphs = torch.cat(replicas(here.size, torch.float64), dim=1), schedule(graph, here.size)
    stream(here, graph, x, 5)
    for round in range(5):
        expected = torch.from_numpy(graphs(round).matrix().toarray()) @ expected
    torch.testing.assert_close(torch.cat(x), expected[here.rank], rtol=0, atol=1e-14)


@pytest.mark.parametrize("dtype", [torch.float32, torch.complex64], ids=str)
@pytest.mark.parametrize("graph", GRAPHS)
def test_unequal_links_keep_the_mean_and_bring_replicas_together(here, link, graph, dtype):
    link((1500 + 1700 * here.rank) * dtype.itemsize // 2, period=2)
    mean = torch.cat(replicas(here.size, dtype), dim=1).mean(dim=0)
    x = [values[here.rank] for values in replicas(here.size, dtype)]
    stream(here, graph, x, 160)
    torch.testing.assert_close(here.comm.allreduce(torch.cat(x)) / here.size, mean, rtol=0, atol=1e-5)
    assert (torch.cat(x) - mean).abs().max() < 0.2


def test_each_pair_sends_what_its_slower_link_carries(here, link):
    link(2000 if here.rank == 0 else 8000, period=1)
    mixer = stream(here, "complete", [torch.zeros(50_000)], 10)
    fast = max(0, here.size - 2) * (here.rank > 0)
    assert mixer.traffic.bytes == pytest.approx(10 * (8000 * fast + 2000 * (here.size - 1 - fast)), rel=0.01)


def test_ranks_agree_on_a_period_whatever_they_measure(here):
    mixer, x, periods = StreamingMixer(here, schedule("ring", here.size)), [torch.zeros(10)], []
    for _ in range(40):
        mixer.mix(x)
        time.sleep(0.001 * (1 + here.rank))
        mixer.start_mix(x)
        periods.append(mixer.period)
    mixer.cancel()
    assert here.allgather(periods) == [periods] * here.size


@pytest.mark.parametrize("length", [0, 1, 5, UNITS + 7])
def test_fragments_in_turn_cover_each_value_equally_often(length):
    x, place = [torch.zeros(length)], 12_345
    for units in (UNITS // 3, 1, UNITS, UNITS - 1 - UNITS // 3):
        for view in fragment_of(x, place, units):
            view += 1
        place = (place + units) % UNITS
    assert (x[0] == 2).all()


@pytest.mark.parametrize("carried", [20_000, 3_000_000, 10**9])
def test_wishes_find_what_the_link_carries(carried):
    x, wish = [torch.zeros(10**6)], streaming.FIRST_BYTES
    for _ in range(12):
        wish = next_wish(wish, carried / wish, x)
    assert wish == pytest.approx(min(carried, 8 * 10**6), rel=0.02)
    assert (fitting(x, wish)[1] is None) == (carried > 4 * 10**6)


def test_an_optimizer_trains_and_holds_one_model_at_the_end(here):
    module = model()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    hvd.DistributedOptimizer(optimizer, fit_to_link=True)
    for number in range(10):
        optimizer.zero_grad()
        backward(module, number + 10 * here.rank)
        optimizer.step()
    hvd.merge(module)
    optimizer.param_groups[0]["lr"] = 0.0
    for _ in range(30):
        optimizer.step()
    assert hvd.consensus_distance(module) == pytest.approx(0, abs=1e-12)
    assert (optimizer.gossip.traffic.bytes > 0) == (here.size > 1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"algorithm": "adpsgd"}, "it is an option of dpsgd"),
        ({"compression": hvd.Compression.bf16}, "got compression with fit_to_link"),
        ({"group_size": 1}, "got group_size with fit_to_link"),
        ({"fit_to_link": "yes"}, "got fit_to_link = 'yes'"),
    ],
)
def test_what_says_otherwise_is_refused(here, options, message):
    with pytest.raises(ValueError, match=message):
        hvd.DistributedOptimizer(torch.optim.SGD(model().parameters(), lr=0.1), **{"fit_to_link": True, **options})
