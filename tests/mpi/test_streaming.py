"""`fit_to_link`: whatever is sent and whenever it arrives, the mean is kept and replicas come together."""

import time
from functools import partial

import pytest
import torch

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import LocalOptimizer, algorithm
from hvd_gossip.algorithms.streaming import Streaming
from hvd_gossip.comm.mixers.streaming import StreamingMixer
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing import link_controller
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.link_controller import LinkController, Pace
from hvd_gossip.torch.engine.mixing.pending_work import PendingWork

from .test_optimizer import backward, model

pytestmark = pytest.mark.some_on_four_ranks

GRAPHS = ["base_k", "ring", "random_matching", "star"]


def replicas(n, dtype=torch.float32):
    values = torch.randn(n, 5003, dtype=dtype, generator=torch.Generator().manual_seed(3))
    return [values[:, :3].clone(), values[:, 3:].clone()]


class Steps:
    """The steps of an optimizer with `fit_to_link`, on any buffers."""

    def __init__(self, here, graph):
        self.method = Streaming(algorithm("dpsgd"))
        self.mixer = StreamingMixer(here, schedule(graph, here.size))
        self.pending = PendingWork(self.mixer, self.method.name, here)

    def take(self, x, update=lambda: None):
        self.method.step(x, LocalOptimizer(update), self.pending, None)
        self.pending.end_step()


def stream(here, graph, x, count):
    steps = Steps(here, graph)
    for _ in range(count):
        steps.take(x)
    steps.pending.cancel()
    return steps.mixer


@pytest.fixture
def link(monkeypatch):
    """Return a function that fixes what this rank's link carries in an exchange, and the period."""

    def fix(nbytes, period):
        monkeypatch.setattr(link_controller, "FIRST_BYTES", nbytes)
        monkeypatch.setattr(link_controller, "next_request", lambda *_: nbytes)
        monkeypatch.setattr(LinkController, "poll_seconds", lambda *_: 1e-4)
        run = StreamingMixer._run

        def run_with_period(mixer, exchanges, updates):
            return Pace(period, (run(mixer, exchanges, updates) or mixer).drifts)

        monkeypatch.setattr(StreamingMixer, "_run", run_with_period)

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


@pytest.mark.sampled(5)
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
    steps, x, periods = Steps(here, "ring"), [torch.zeros(10)], []
    for _ in range(40):
        steps.take(x, lambda: time.sleep(0.001 * (1 + here.rank)))
        periods.append(steps.mixer.period)
    steps.pending.cancel()
    assert here.allgather(periods) == [periods] * here.size


def walk(here, steps, update, graph="base_k", write=None):
    """Return the mixer and a matrix that has taken these updates."""
    matrix = torch.zeros(60, 50, dtype=torch.float64)
    taken, flat = Steps(here, graph), FlatParameters([matrix])
    taken.pending.bind(flat)
    for step in range(steps):
        taken.take(flat.buffers, partial(matrix.add_, update(step)))
    if write is not None:
        matrix[7] = write
    taken.pending.cancel()
    return taken.mixer, matrix


def random_matrix(seed, *shape):
    return torch.randn(*shape or (60, 50), dtype=torch.float64, generator=torch.Generator().manual_seed(seed))


def test_updates_that_differ_by_chance_get_long_periods_until_they_drift(here, link):
    link(10**5, period=1)

    def update(step):
        return random_matrix(0) + random_matrix(1 + here.rank + here.size * step) + (step > 60) * here.rank

    assert not walk(here, 60, update)[0].drifts
    assert walk(here, 130, update)[0].drifts == (here.size > 1)


def test_a_drift_of_low_rank_is_undone_in_each_step_by_a_few_bytes(here, link):
    link(2000, period=1)
    drifts = [random_matrix(rank, 60, 1) @ random_matrix(9 + rank, 1, 50) for rank in range(here.size)]
    mixer, matrix = walk(here, 47, lambda step: drifts[here.rank], "complete")
    mean = sum(drifts) / here.size
    torch.testing.assert_close(here.comm.allreduce(matrix) / here.size, 47 * mean, rtol=0, atol=1e-10)
    # The last exchange has made up for a step that has not been taken.
    assert (matrix + drifts[here.rank] - 48 * mean).norm() <= 0.1 * (drifts[here.rank] - mean).norm() + 1e-10
    assert mixer.traffic.bytes <= 47 * 2000 * (here.size - 1)


@pytest.mark.parametrize("steps", [4, 5])
def test_what_is_written_during_a_sketch_of_low_rank_stays(here, link, steps):
    link(10**5, period=1)
    _, matrix = walk(here, steps, lambda step: random_matrix(step + 99 * here.rank), "ring", write=3.0)
    assert (matrix[7] == 3).all()


def test_a_rank_that_lets_go_of_its_parameters_completes_the_exchange(here, link):
    link(10**5, period=1)
    steps, flat = Steps(here, "ring"), FlatParameters([random_matrix(here.rank)])
    steps.pending.bind(flat)
    steps.take(flat.buffers, lambda: time.sleep(0.05 * bool(here.rank)))
    if here.rank:
        steps.pending.cancel()
        assert steps.mixer.traffic.bytes > 0
    else:
        steps.pending.release()
        assert steps.mixer._task.exception() is None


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
        ({"compression": hvd.Compression.bf16}, "`compression` cannot be combined with `fit_to_link`"),
        ({"group_size": 1}, "`group_size` cannot be combined with `fit_to_link`"),
        ({"fit_to_link": "yes"}, "got fit_to_link = 'yes'"),
    ],
)
def test_what_says_otherwise_is_refused(here, options, message):
    with pytest.raises(ValueError, match=message):
        hvd.DistributedOptimizer(torch.optim.SGD(model().parameters(), lr=0.1), **{"fit_to_link": True, **options})
