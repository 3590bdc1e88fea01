"""`algorithm="allreduce"` between nodes, where its buckets travel during the backward pass."""

import time

import pytest
import torch
from mean_scripts import Script, assert_equal_on_all_ranks, assert_trained_alike, batch, loss_of, pretend_nodes
from torch import nn
from torch.utils.checkpoint import checkpoint

from hvd_gossip import torch as hvd
from hvd_gossip.comm.transport import horovod
from hvd_gossip.mean_gradients import buckets

pytestmark = [
    pytest.mark.usefixtures("initialized"),
    pytest.mark.ranks(2, 4, reason="one rank sends nothing"),
    pytest.mark.some_on_four_ranks,
]
EDITED = "ignore:The gradients were changed"


@pytest.fixture(params=["horovod", "mpi", "gloo"])
def options(request, here, monkeypatch):
    if request.param == "horovod":
        pytest.importorskip("horovod.torch", reason="Horovod is not installed")
    pretend_nodes(monkeypatch, range(here.size))
    monkeypatch.setattr(buckets, "MIN_BUCKET_LENGTH", 64)
    return {"algorithm": "allreduce", "allreduce_backend": request.param}


@pytest.fixture(scope="module", autouse=True)
def _reset_horovod():
    """Horovod matches unnamed operations by a counter, which differs between ranks after a join with uneven steps."""
    yield
    horovod.stop()


def reducer_of(optimizer):
    return optimizer.gossip.engine._baseline._reducer


@pytest.mark.parametrize(("compression", "width"), [("none", 4), ("fp16", 2)])
def test_all_buckets_leave_during_the_backward_pass_and_only_once(here, options, compression, width):
    if compression == "fp16" and options["allreduce_backend"] == "mpi":
        pytest.skip("MPI cannot sum 16-bit floats")
    script = Script(compression=compression, **options)
    script.train([0])
    reducer = reducer_of(script.optimizer)
    before = script.optimizer.gossip.traffic
    has_sent_all = []
    script.train(
        range(1, 4), lambda *_: has_sent_all.append(reducer.rounds.has_begun and not reducer.rounds.next_bucket)
    )
    assert has_sent_all == [True] * 3
    assert len(reducer.buckets.all) > 2
    values = sum(bucket.end - bucket.begin for bucket in reducer.buckets.all)
    sent = script.optimizer.gossip.traffic.since(before).bytes / 3 / (2 * (here.size - 1) / here.size)
    # The vote has two flags for each of six parameters, and three more.
    assert width * values <= sent <= width * values + 4 * 15
    assert_equal_on_all_ranks(script.values())
    expected = Script(is_alone=True).train(range(4))
    torch.testing.assert_close(script.values(), expected, rtol=0, atol=1e-6 if width == 4 else 1e-4)


def test_one_allreduce_in_the_step_counts_the_bytes_of_its_compression(here, options, monkeypatch):
    if options["allreduce_backend"] == "mpi":
        pytest.skip("MPI cannot sum 16-bit floats")
    pretend_nodes(monkeypatch, [0] * here.size)
    scripts = [Script(compression=compression, **options) for compression in ("none", "fp16")]
    for script in scripts:
        script.train([0])
    whole, halved = (script.optimizer.gossip.traffic.bytes for script in scripts)
    assert whole // 2 == halved > 0


@pytest.mark.filterwarnings(EDITED)
def test_an_edit_of_one_rank_counts_even_if_pytorch_does_not_see_it(here, options):
    edited_steps = (2, 3, 7)

    def edit(script, step):
        for parameter in script.model.parameters() if here.rank == 0 and step in edited_steps else ():
            parameter.grad.data.mul_(3)

    script = Script(**options)
    script.train(range(9), edit)
    alone = Script(is_alone=True)
    for step in range(9):
        alone.optimizer.zero_grad()
        alone.loss(step, lambda rank, step=step: 3 if rank == 0 and step in edited_steps else 1).backward()
        alone.optimizer.step()
    assert_trained_alike(script, alone, "none")


def test_accumulated_gradients_are_summed_and_clipped(here, options):
    script = Script(backward_passes_per_step=2, op=hvd.Sum, **options)
    alone = Script(is_alone=True)
    for step in range(4):
        script.optimizer.zero_grad(set_to_none=False)
        alone.optimizer.zero_grad()
        for part in (step, step + 10):
            script.loss(part).backward()
            (alone.loss(part) * here.size).backward()
        assert reducer_of(script.optimizer).rounds.has_begun == (step > 0)
        script.optimizer.synchronize()
        norms = [nn.utils.clip_grad_norm_(each.model.parameters(), 0.5) for each in (script, alone)]
        torch.testing.assert_close(*norms)
        with script.optimizer.skip_synchronize():
            script.optimizer.step()
        alone.optimizer.step()
    assert_trained_alike(script, alone, "none")


def test_layers_may_be_unused_shared_or_frozen_between_backward_pass_and_step(here, options):
    def trained(ranks, wrap):
        torch.manual_seed(0)
        layers = nn.ModuleList(nn.Linear(12, 12) for _ in range(4))
        first, shared, conditional, unused = layers
        optimizer = wrap(torch.optim.SGD(layers.parameters(), lr=0.01, weight_decay=0.1))
        for step in range(7):
            optimizer.zero_grad()
            for rank in ranks:
                # Each reentrant checkpoint adds to the gradient of the shared layer.
                x = first(batch(step, rank).requires_grad_())
                x = checkpoint(shared, checkpoint(shared, x, use_reentrant=True), use_reentrant=True)
                x = conditional(x) if (step + rank) % 2 else x
                if step != 4 or rank:
                    (x.square().mean() / len(ranks)).backward()
            if step == 4:
                first.requires_grad_(False).zero_grad()
            optimizer.step()
            assert unused.weight.grad is None
        return nn.utils.parameters_to_vector(layers.parameters())

    values = trained([here.rank], lambda optimizer: hvd.DistributedOptimizer(optimizer, **options))
    assert_equal_on_all_ranks(values)
    torch.testing.assert_close(values, trained(range(here.size), lambda optimizer: optimizer))


def test_the_mean_overwrites_the_local_gradient_in_place(here, options):
    parameter = nn.Parameter(torch.zeros(100))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([parameter], lr=0.1), **options)
    mean = (here.size - 1) / 2
    for set_to_none in (True, True, False, True):
        optimizer.zero_grad(set_to_none)
        (parameter * here.rank).sum().backward()
        kept = parameter.grad
        assert kept.eq(here.rank).all()
        optimizer.step()
        assert parameter.grad is kept
        assert kept.eq(mean).all()


def test_the_bits_do_not_depend_on_when_buckets_are_ready(here, options):
    def last_mean(pause):
        # MPI may add vectors of this length in an order that depends on the position of a value.
        parameters = [nn.Parameter(torch.zeros(20_000)) for _ in range(8)]
        for parameter in parameters if pause else ():
            parameter.register_hook(lambda _: time.sleep(pause))
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(parameters, lr=0.1), **options)
        gradient = torch.randn(20_000, generator=torch.Generator().manual_seed(here.rank))
        for _ in range(3):
            optimizer.zero_grad()
            sum(parameter @ gradient for parameter in parameters).backward()
            optimizer.step()
        return torch.cat([parameter.grad for parameter in parameters])

    assert torch.equal(last_mean(0.01), last_mean(0))
    if options["allreduce_backend"] == "horovod":
        # Fused buckets change the bits only with other numbers of ranks, such as three.
        script = Script(**options)
        factors = []
        script.train(
            range(2),
            lambda *_: factors.extend(t.request.factor for t in reducer_of(script.optimizer).rounds._transfers),
        )
        assert len(set(factors)) == len(factors) > 2


@pytest.mark.parametrize("synchronizes", [True, False])
def test_all_ranks_skip_a_step_that_overflows_on_one(here, options, synchronizes):
    script = Script(**options)
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
    for step in range(5):
        script.optimizer.zero_grad()
        scaler.scale(script.loss(step, lambda rank, step=step: torch.inf if (step, rank) == (2, 1) else 1)).backward()
        if synchronizes:
            script.optimizer.synchronize()
            with script.optimizer.skip_synchronize():
                scaler.step(script.optimizer)
        else:
            scaler.step(script.optimizer)
        scaler.update()
    assert scaler.get_scale() == 32
    alone = Script(is_alone=True)
    alone.train([0, 1, 3, 4])
    assert_trained_alike(script, alone, "none")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("has_leftover", [False, True])
def test_a_rank_that_has_joined_adds_zeros(here, options, has_leftover):
    script = Script(**options)
    script.train(range(5 if here.rank else 2))
    if here.rank == 0 and has_leftover:
        script.optimizer.zero_grad()
        script.loss(2).backward()
    assert hvd.join() > 0
    alone = Script(is_alone=True)
    for step in range(5):
        alone.optimizer.zero_grad()
        alone.loss(step, lambda rank, step=step: rank > 0 or step < 2).backward()
        alone.optimizer.step()
    torch.testing.assert_close(hvd.allgather_object(script.values())[1], alone.values())
    # The ranks can go on together.
    hvd.broadcast_parameters(script.model.state_dict(), root_rank=1)
    hvd.broadcast_optimizer_state(script.optimizer, root_rank=1)
    script.train(range(5, 8))
    alone.train(range(5, 8))
    assert_trained_alike(script, alone, "none")


def test_a_backward_pass_without_a_step_holds_up_neither_a_later_optimizer_nor_the_end(here, options):
    first = Script(**options)
    first.train(range(2))
    loss_of(first.model, batch(2, here.rank)).backward()
    second = Script(**options)
    second.train(range(2 + here.rank))
    assert hvd.join() == here.size - 1
    if here.rank == 0:
        second.optimizer.zero_grad()
        second.loss(9).backward()
    hvd.shutdown()
    hvd.init()
    script = Script(**options)
    alone = Script(is_alone=True)
    for each in (script, alone):
        each.train(range(3))
    assert_trained_alike(script, alone, "none")
    script.train(range(here.rank))
    assert hvd.join() == here.size - 1


def test_a_rank_may_join_after_a_pass_of_its_own_while_the_others_step_a_second_optimizer(here, options):
    first = Script(**options)
    second = Script(**options)
    for script in (first, second):
        script.train(range(3))
    if here.rank == 0:
        first.optimizer.zero_grad()
        first.loss(3).backward()
    else:
        second.train(range(3, 5))
    assert hvd.join() > 0
    assert hvd.allgather_object(second.optimizer.gossip.step_count)[1] == 5


def test_an_optimizer_that_has_been_dropped_does_not_prevent_overlap(options):
    Script(**options).train(range(2))
    script = Script(**options)
    script.train(range(2))
    assert reducer_of(script.optimizer).rounds.can_overlap
