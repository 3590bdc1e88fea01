"""Shared second moments, zero gradients for unused parameters and the detection of clipping, on ranks."""

from functools import partial

import pytest
import torch
from jobs.scripts.forced_plans import always_delay
from small_regression import packed_squares
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms.feedback import second_moments
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.compression import few_bits
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing import packed_means
from hvd_gossip.mixing.kernels import updates
from hvd_gossip.sim import Simulator

pytestmark = pytest.mark.some_on_four_ranks


@pytest.fixture(autouse=True)
def _started():
    hvd.init()
    yield
    hvd.shutdown()


@pytest.mark.parametrize("backend", ["mpi", "gloo"])
@pytest.mark.parametrize("max_group", [2, 3, 32])
def test_ranks_take_the_mean_of_the_simulator_in_any_number_of_stages(backend, max_group, monkeypatch):
    monkeypatch.setattr(packed_means, "MAX_GROUP", max_group)
    ranks = world.current()
    choice = TransportChoice(ranks, backend)
    choice.follow([torch.zeros(1)])
    mixer = NeighborMixer(ranks, schedule("complete", ranks.size), chunk_bytes=100, choice=choice)
    for blocks in (1, 50):
        generator = torch.Generator().manual_seed(blocks)
        rows = packed_squares(torch.randn(ranks.size, 64 * blocks, generator=generator))
        own = few_bits.PackedSquares(rows[ranks.rank].clone())
        (mean,) = mixer.start_packed(own).wait() if ranks.size > 1 else own.vectors
        assert torch.equal(mean, packed_means.mean_of_packed_rows(few_bits.PackedSquares(rows))[0])


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    "kind", [torch.optim.AdamW, partial(torch.optim.Adam, fused=True), torch.optim.RMSprop, torch.optim.Adafactor]
)
def test_the_shortcuts_for_large_tensors_on_a_cpu_change_nothing(kind, monkeypatch):
    def trained():
        shapes = [(260, 257), (5,), (70, 3)]
        parameters = [nn.Parameter(torch.ones(shape)) for shape in shapes]
        groups = [{"params": parameters[:1], "lr": 0.02}, {"params": parameters[1:]}]
        optimizer = hvd.DistributedOptimizer(kind(groups, lr=0.01), graph="ring")
        options = [dict(group) for group in optimizer.param_groups]
        generator = torch.Generator().manual_seed(hvd.rank())
        for _ in range(14):
            for parameter in parameters:
                parameter.grad = torch.randn(parameter.shape, generator=generator) + 0.2
            optimizer.step()
        assert optimizer.param_groups == options
        assert hvd.size() == 1 or optimizer.gossip.feedback.gain > 1.2
        return torch.cat([parameter.detach().flatten() for parameter in parameters])

    # With floors, the last bit of a momentum could decide how a block of squares is rounded.
    monkeypatch.setattr(second_moments.Floors, "of", lambda *_: None)
    fast = trained()
    for job in (few_bits, updates):
        monkeypatch.setitem(vars(job.KERNELS), "library", None)
    torch.testing.assert_close(fast, trained(), rtol=0, atol=2e-5)


class Heads(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.trunk = nn.Linear(4, 4, dtype=torch.float64)
        self.heads = nn.ModuleList(nn.Linear(4, 1, dtype=torch.float64) for _ in range(4))

    def forward(self, inputs, task):
        return self.heads[int(task)](self.trunk(inputs))


def loss_of(model, inputs, task):
    return (model(inputs, task) - inputs[:, :1]).square().mean()


def tasks(step):
    """No rank ever uses the last head."""
    generator = torch.Generator().manual_seed(step)
    inputs = torch.randn(hvd.size(), 3, 4, generator=generator, dtype=torch.float64)
    return inputs, torch.randint(3, (hvd.size(), 1), generator=generator)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("options", [{"graph": "ring"}, {"algorithm": "gossip:delay=true"}], ids=str)
@pytest.mark.parametrize("kind", [torch.optim.AdamW, partial(torch.optim.SGD, momentum=0.9, weight_decay=0.1)])
def test_heads_that_some_ranks_use_train_as_in_the_simulator(kind, options, monkeypatch):
    always_delay(monkeypatch.setattr)
    factory = partial(kind, lr=0.02)
    sim = Simulator(Heads(), hvd.size(), factory, loss_of, chunk=1, uneven=True, **options)
    model = Heads()
    optimizer = hvd.DistributedOptimizer(factory(model.parameters()), overlap=model, **options)
    for step in range(25):
        sim.step(tasks(step))
        optimizer.zero_grad()
        loss_of(model, *(part[hvd.rank()] for part in tasks(step))).backward()
        optimizer.step()
        assert "algorithm" in options or sum(head.weight.grad is not None for head in model.heads) == 1
    torch.testing.assert_close(model.state_dict(), sim.stack.replica(hvd.rank()).state_dict(), rtol=0, atol=1e-8)
    torch.testing.assert_close(model.heads[3].state_dict(), Heads().heads[3].state_dict())


@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_a_rank_that_has_joined_gives_a_sparse_embedding_a_sparse_gradient(algorithm):
    torch.manual_seed(0)
    model = nn.Embedding(10, 2, sparse=True)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), algorithm=algorithm)
    for step in range(3 if hvd.rank() else 6):
        optimizer.zero_grad()
        model(torch.tensor([step, hvd.rank()])).sum().backward()
        optimizer.step()
    hvd.join()
    assert optimizer.gossip.step_count == 6
    assert optimizer.state[model.weight]["momentum_buffer"].is_sparse


@pytest.mark.sampled(2)
@pytest.mark.parametrize("has_scaler", [False, True])
def test_dividing_the_gradients_before_clipping_equals_dividing_the_loss(has_scaler):
    def trained(divides_gradients):
        weight = nn.Parameter(torch.zeros(256))
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=0.01), graph="ring")
        scaler = torch.amp.GradScaler("cpu", enabled=has_scaler)
        generator = torch.Generator().manual_seed(hvd.rank())
        for _ in range(25):
            optimizer.zero_grad()
            total = (weight * torch.randn(256, generator=generator)).sum()
            scaler.scale(total if divides_gradients else total / 8).backward()
            scaler.unscale_(optimizer)
            if divides_gradients:
                weight.grad.div_(8)
            nn.utils.clip_grad_norm_(weight, 1.5)
            scaler.step(optimizer)
            scaler.update()
        return weight

    torch.testing.assert_close(trained(True), trained(False))
