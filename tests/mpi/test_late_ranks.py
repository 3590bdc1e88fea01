"""With NCCL and Gloo, a background average waits for a late rank when its result is needed, not when it starts."""

from contextlib import contextmanager, nullcontext
from datetime import timedelta
from unittest.mock import Mock

import pytest
import torch
from jobs.scripts.forced_plans import always_delay
from pretended_gpu import Streams, strict_groups
from stragglers import COMM, straggler

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime import stall, world
from hvd_gossip.comm.transport import subgroups, torch_group, transfer_watch
from hvd_gossip.comm.transport.batches import Enqueued, finish, mean_steps
from hvd_gossip.mean_gradients import rounds
from hvd_gossip.membership import link

pytestmark = [pytest.mark.ranks(2, 3, 4, reason="a single rank waits for nobody"), pytest.mark.some_on_four_ranks]
LATE = 0
OVERLAPPED = {"algorithm": "dpsgd:order=atc", "overlap": True}


@pytest.fixture
def transport():
    return "nccl"


@pytest.fixture
def flush(here, transport, monkeypatch):
    """Put each rank on its own node, and yield a function that lets its GPU complete all background transfers."""
    monkeypatch.setattr(world.World, "nodes", lambda _: list(range(here.size)))
    monkeypatch.setattr(world.World, "spans_nodes", True)
    # A rank that waits too early would otherwise hang.
    monkeypatch.setattr(stall, "report", lambda _, missing: pytest.fail(f"waited for {missing}"))
    hvd.init()
    if transport == "gloo":
        yield lambda: None
    else:
        streams = Streams(monkeypatch)
        with strict_groups(here, monkeypatch, streams), streams.late(own=False, others=True):
            yield streams.synchronize
            streams.synchronize()
    hvd.shutdown()


@contextmanager
def ahead_of_late_rank():
    """Let the late rank enter only after all other ranks have left."""
    if COMM.rank == LATE:
        for _ in range(COMM.size - 1):
            COMM.recv()
    yield
    if COMM.rank != LATE:
        COMM.send(None, LATE)


class Script:
    """A linear model whose ranks have different data."""

    def __init__(self, overlap=False, **options):
        torch.manual_seed(0)
        self.model = torch.nn.Linear(50, 20, dtype=torch.float64)
        plain = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self.optimizer = hvd.DistributedOptimizer(plain, overlap=self.model if overlap else None, **options)
        self.gossip = self.optimizer.gossip
        torch.manual_seed(1 + hvd.rank())

    def backward(self):
        self.optimizer.zero_grad()
        self.model(torch.randn(8, 50, dtype=torch.float64)).square().mean().backward()

    def step(self):
        self.backward()
        self.optimizer.step()

    def values(self):
        self.gossip.cancel_pending()
        return self.model.weight.detach().clone()


@pytest.mark.sampled(6)
@pytest.mark.parametrize(
    ("transport", "options"),
    [
        ("nccl", {"algorithm": "gossip:delay=true", "compression": "int4"}),
        ("nccl", {"algorithm": "gossip:delay=true", "overlap": True}),
        ("nccl", OVERLAPPED | {"graph": "star"}),
        ("nccl", OVERLAPPED | {"graph": "complete"}),
        ("nccl", OVERLAPPED | {"graph": "complete", "compression": hvd.Compression.bf16}),
        ("gloo", OVERLAPPED | {"graph": "star"}),
    ],
    ids=str,
)
def test_a_step_returns_before_a_late_rank_begins_it(flush, transport, options, monkeypatch):
    always_delay(monkeypatch.setattr)
    # The first of these two optimizers is idle. Beside another communicator, gossip would wait for all hosts.
    monkeypatch.setattr(rounds, "is_only_group", lambda group: True)

    def train(late_steps=()):
        script = Script(transport=transport, **options)
        background_steps = []
        for step in range(18):
            script.backward()
            # A real GPU would complete the earlier transfers while its host is late.
            flush()
            with ahead_of_late_rank() if step in late_steps else nullcontext():
                script.optimizer.step()
            if "delay" not in options["algorithm"] or script.gossip.feedback.is_delayed:
                background_steps.append(step)
        return script.values(), background_steps

    expected, background_steps = train()
    # The first steps connect the ranks.
    late_steps = [step for step in background_steps if step >= 10]
    assert late_steps
    values, _ = train(late_steps)
    assert torch.equal(values, expected)


@pytest.fixture
def group(here, flush, transport):
    return torch_group.TorchGroup(here, transport, torch.empty(0))


def exchange(group, key=0):
    """Return the steps of an exchange between all ranks."""
    peers = [rank for rank in range(group.size) if rank != group.rank]
    group.batch([(rank, torch.ones(4)) for rank in peers], [(rank, torch.empty(4)) for rank in peers], key)()
    yield 0, 0


def mean(group, values):
    return mean_steps(group, [values], [values])


def start(group, steps):
    return Enqueued(group, steps, [torch.empty(1)], nullcontext())


@pytest.mark.parametrize("transport", ["nccl", "gloo"])
def test_a_global_mean_starts_without_a_late_rank(group):
    finish(mean(group, torch.zeros(4)))
    values = torch.full((4,), float(group.rank))
    with ahead_of_late_rank():
        work = start(group, mean(group, values))
    work.result()
    assert values.tolist() == [(group.size - 1) / 2] * 4


@pytest.mark.parametrize("transport", ["gloo"])
def test_a_global_mean_arrives_while_the_other_ranks_do_not_call_mpi(group, monkeypatch):
    values = torch.full((4,), float(group.rank))
    monkeypatch.setattr(torch_group, "start_barrier", lambda comm: Mock(Test=lambda: False))
    start(group, mean(group, values)).result()
    assert values.tolist() == [(group.size - 1) / 2] * 4


@contextmanager
def late_until_reported(monkeypatch):
    """Let the late rank enter only after all other ranks have reported a stall, and yield this rank's reports."""
    reports = []
    monkeypatch.setattr(stall, "STALL_CHECK_TIME_SECONDS", 0.1)
    monkeypatch.setattr(stall, "report", lambda _, missing: reports.append(missing))
    with straggler(LATE, stall, "report"):
        yield reports


def test_the_next_step_reports_the_late_rank(here, flush, monkeypatch):
    script = Script(transport="nccl", graph="star", **OVERLAPPED)
    script.step()
    script.step()
    script.backward()
    flush()
    with late_until_reported(monkeypatch) as reports:
        script.optimizer.step()
        assert not reports
        script.step()
    script.gossip.cancel_pending()
    assert here.rank == LATE or reports[0].startswith(f"rank {LATE} in round")


@pytest.mark.parametrize("transport", ["nccl", "gloo"])
def test_the_wait_for_a_global_mean_is_reported(group, monkeypatch):
    finish(mean(group, torch.zeros(4)))
    with late_until_reported(monkeypatch) as reports:
        work = start(group, mean(group, torch.zeros(4)))
        assert not reports
        work.result()
    assert group.rank == LATE or reports[0].endswith("to begin a sum of 4 numbers over all ranks")


@pytest.mark.parametrize("kind", ["exchange", "mean"])
def test_nccl_connects_only_after_a_wait_that_can_report(group, monkeypatch, kind):
    steps = exchange(group) if kind == "exchange" else mean(group, torch.zeros(4))
    with late_until_reported(monkeypatch) as reports:
        work = start(group, steps)
        assert group.rank == LATE or reports
    work.result()


def test_ranks_that_swap_two_averages_get_an_error_instead_of_a_result(group):
    finish(exchange(group))
    works = [start(group, exchange(group, key)) for key in ([1, 2] if group.rank else [2, 1])]
    for work in works:
        with pytest.raises(RuntimeError, match="have started different averages"):
            work.result()


@pytest.mark.parametrize(
    ("limit", "timeout"), [(7200.0, timedelta(hours=2.5)), (float("inf"), timedelta(weeks=3))], ids=["2 h", "none"]
)
def test_the_watchdog_waits_longer_than_the_stall_limit(here, monkeypatch, limit, timeout):
    create_nccl = Mock()
    monkeypatch.setattr(stall, "STALL_SHUTDOWN_TIME_SECONDS", limit)
    monkeypatch.setattr(subgroups, "create_nccl", create_nccl)
    monkeypatch.setattr(subgroups, "register_backend", Mock())
    torch_group.create("nccl", torch.distributed.HashStore(), here, torch.device("cpu"))
    assert create_nccl.call_args.args[-1] == timeout


@pytest.fixture
def clock(monkeypatch):
    clock = Mock(return_value=0.0)
    monkeypatch.setattr(transfer_watch, "time", Mock(monotonic=clock))
    monkeypatch.setattr(transfer_watch, "_deadlines", set())
    return clock


@pytest.mark.parametrize("last_rank", ["stuck too", "waiting", "late"])
def test_a_transfer_expires_unless_some_rank_is_late(here, clock, last_rank):
    deadline = transfer_watch.Deadline(here.duplicate(), "nccl")
    is_stuck = here.rank < here.size - 1 or last_rank == "stuck too"
    deadline.marks = [Mock(event=Mock(query=lambda: not is_stuck))]
    expired = []
    with link.waiting() if last_rank == "waiting" else nullcontext():
        for check in range(2 * transfer_watch.CHECKS):
            clock.return_value = check * transfer_watch.TRANSFER_SECONDS / transfer_watch.CHECKS
            expired.append(deadline.has_expired())
            COMM.Barrier()
    assert not any(expired[: transfer_watch.CHECKS])
    assert any(expired) == (is_stuck and last_rank != "late")


def test_the_deadline_holds_until_the_gpu_has_completed_a_transfer(clock, group, flush):
    work = start(group, exchange(group))
    clock.return_value = 2 * transfer_watch.TRANSFER_SECONDS
    assert group._deadline.has_expired()
    COMM.Barrier()
    work.result()
    assert not group._deadline._is_stuck()
