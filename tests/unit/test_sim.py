"""The simulator: each replica is what a model of its own would be."""

from __future__ import annotations

import copy
import os
import platform
import subprocess
import sys

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from hvd_gossip.graphs import schedule
from hvd_gossip.models import IMAGE_MODELS
from hvd_gossip.sim import ELEMENTWISE, Simulator, Stack
from hvd_gossip.sim.random_streams import seed_of

N = 5


def network(dropout=0.0, dtype=torch.float64):
    torch.manual_seed(0)
    layers = [nn.Conv2d(1, 4, 3, bias=False), nn.BatchNorm2d(4), nn.ReLU(), nn.Dropout(dropout), nn.Flatten()]
    return nn.Sequential(*layers, nn.Linear(4 * 36, 3)).to(dtype)


def batches(step, n=N, size=6, dtype=torch.float64):
    draw = torch.Generator().manual_seed(step)
    inputs = torch.randn(n, size, 1, 8, 8, generator=draw, dtype=dtype)
    return inputs, torch.randint(3, (n, size), generator=draw)


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.01)


class Clipped(torch.optim.SGD):
    """SGD on gradients of at most norm 0.01 for each tensor: not elementwise."""

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                p.grad = p.grad * min(1.0, 0.01 / float(p.grad.norm()))
        return super().step(closure)


OPTIMIZERS = {
    "sgd": sgd,
    "adam": lambda p: torch.optim.Adam(p, lr=0.01),
    "clipped": lambda p: Clipped(p, lr=1.0, momentum=0.5),
}


def separate(models, optimizers, batch):
    """A step of models of their own, without communication."""
    losses = []
    for index, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
        optimizer.zero_grad()
        loss = cross_entropy(model(batch[0][index]), batch[1][index])
        loss.backward()
        optimizer.step()
        losses.append(loss.detach())
    return torch.stack(losses)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("chunk", [None, 1, 2])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_without_communication_each_replica_trains_as_a_model_of_its_own(name, chunk):
    """Losses, parameters and BatchNorm's statistics, counters included."""
    sim = Simulator(network(), N, OPTIMIZERS[name], algorithm="solo", chunk=chunk)
    models = [network() for _ in range(N)]
    optimizers = [OPTIMIZERS[name](model.parameters()) for model in models]
    for step in range(6):
        told = sim.step(batches(step))
        torch.testing.assert_close(told, separate(models, optimizers, batches(step)), rtol=1e-12, atol=1e-12)
    for index, model in enumerate(models):
        for one, other in zip(sim.stack.replica(index).state_dict().values(), model.state_dict().values(), strict=True):
            torch.testing.assert_close(one, other, rtol=1e-11, atol=1e-11)
    assert sim.optimizers.stacked == (name != "clipped")


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("algorithm", ["dpsgd", "allreduce", "gradient_tracking", "choco"])
def test_one_replica_is_plain_training_bit_for_bit(name, algorithm):
    sim = Simulator(network(dtype=torch.float32), 1, OPTIMIZERS[name], algorithm=algorithm, graph="ring")
    model = network(dtype=torch.float32)
    optimizer = OPTIMIZERS[name](model.parameters())
    for step in range(5):
        batch = batches(step, 1, dtype=torch.float32)
        assert torch.equal(sim.step(batch), separate([model], [optimizer], batch))
    for one, other in zip(sim.stack.replica(0).parameters(), model.parameters(), strict=True):
        assert torch.equal(one, other)


def test_allreduce_steps_with_the_mean_gradient():
    """All replicas stay equal, and are what one model is that sees all samples."""

    def plain():
        torch.manual_seed(0)
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 3)).double()

    sim, model = Simulator(plain(), N, sgd, algorithm="allreduce"), plain()
    optimizer = sgd(model.parameters())
    for step in range(5):
        inputs, labels = batches(step)
        sim.step((inputs, labels))
        optimizer.zero_grad()
        cross_entropy(model(inputs.flatten(0, 1)), labels.flatten()).backward()
        optimizer.step()
    assert sim.stack.consensus_distance() == 0
    for one, other in zip(sim.stack.replica(3).parameters(), model.parameters(), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-12, atol=1e-12)


def test_gossip_is_a_product_with_w_after_the_local_updates():
    sim = Simulator(network(), N, sgd, graph="exponential", algorithm="dpsgd")
    alone = Simulator(network(), N, sgd, algorithm="solo")
    weights = torch.from_numpy(schedule("exponential", N)(0).matrix().toarray())
    for step in range(4):
        alone.stack.buffers[0].copy_(sim.stack.buffers[0])
        alone.step(batches(step))
        sim.step(batches(step))
        torch.testing.assert_close(sim.stack.buffers[0], weights @ alone.stack.buffers[0], rtol=1e-12, atol=1e-12)


def test_replicas_may_change_places():
    """A complete graph knows no places: other batches for the same replicas give the same replicas, in that order."""
    order = torch.tensor([3, 0, 4, 1, 2])
    one, other = (Simulator(network(), N, sgd, graph="complete", algorithm="delayed") for _ in range(2))
    for step in range(4):
        inputs, labels = batches(step)
        told = one.step((inputs, labels))
        again = other.step((inputs[order], labels[order]))
        torch.testing.assert_close(told[order], again, rtol=1e-12, atol=1e-12)
    torch.testing.assert_close(one.stack.buffers[0][order], other.stack.buffers[0], rtol=1e-11, atol=1e-11)


def test_dropout_draws_what_the_replicas_rank_would_draw():
    sim = Simulator(network(dropout=0.5), N, sgd, algorithm="solo", seed=7)
    losses = torch.stack([sim.step(batches(step)) for step in range(3)])
    for index in range(N):
        model = network(dropout=0.5)
        optimizer = sgd(model.parameters())
        torch.manual_seed(seed_of(7, index))
        for step in range(3):
            inputs, labels = batches(step)
            torch.testing.assert_close(
                losses[step, index], separate([model], [optimizer], (inputs[[index]], labels[[index]]))[0]
            )
    assert len(set(losses[0].tolist())) == N


def test_dropout_of_replicas_computed_together_differs_between_them():
    sim = Simulator(network(dropout=0.5), N, sgd, algorithm="solo", randomness="different")
    inputs, labels = batches(0)
    losses = sim.step((inputs[:1].expand_as(inputs), labels[:1].expand_as(labels)))
    assert len(set(losses.tolist())) == N


@pytest.mark.parametrize("algorithm", ["dpsgd", "gradient_tracking", "allreduce"])
def test_replicas_without_a_batch_take_part_in_the_average_only(algorithm):
    """They take no step of their own unless the algorithm has a gradient for them."""
    sim = Simulator(network(), N, sgd, graph="ring", algorithm=algorithm, uneven=True)
    inputs, labels = batches(0)
    given = [(inputs[i], labels[i]) if i < 3 else None for i in range(N)]
    start = sim.stack.buffers[0].clone()
    losses = sim.step(given)
    assert losses[:3].isfinite().all() and losses[3:].isnan().all()
    if algorithm == "dpsgd":
        full = Simulator(network(), N, sgd, algorithm="solo")
        full.step((inputs, labels))
        moved = torch.cat([full.stack.buffers[0][:3], start[3:]])
        weights = torch.from_numpy(schedule("ring", N)(0).matrix().toarray())
        torch.testing.assert_close(sim.stack.buffers[0], weights @ moved, rtol=1e-12, atol=1e-12)
    if algorithm == "allreduce":
        assert sim.stack.consensus_distance() == 0


def test_batches_of_different_sizes():
    sim = Simulator(network(), N, sgd, algorithm="solo", uneven=True)
    models = [network() for _ in range(N)]
    inputs, labels = batches(0)
    sizes = [6, 2, 6, 3, 2]
    told = sim.step([(inputs[i, :size], labels[i, :size]) for i, size in enumerate(sizes)])
    for i, size in enumerate(sizes):
        expected = separate([models[i]], [sgd(models[i].parameters())], (inputs[[i], :size], labels[[i], :size]))[0]
        torch.testing.assert_close(told[i], expected, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("algorithm", ["dpsgd", "gradient_tracking", "push_sum", "average_state", "quasi_global"])
def test_a_simulation_goes_on_where_it_was_saved(algorithm):
    def make():
        momentum = 0.0 if algorithm == "quasi_global" else 0.9
        return Simulator(
            network(), N, lambda p: torch.optim.SGD(p, lr=0.1, momentum=momentum), graph="ring", algorithm=algorithm
        )

    whole, first, second = make(), make(), make()
    for step in range(6):
        whole.step(batches(step))
    for step in range(3):
        first.step(batches(step))
    second.load_state_dict(copy.deepcopy(first.state_dict()))
    for step in range(3, 6):
        second.step(batches(step))
    assert torch.equal(whole.stack.buffers[0], second.stack.buffers[0])
    for name, value in whole.stack.module_buffers.items():
        assert torch.equal(value, second.stack.module_buffers[name])


def test_averaged_state_is_averaged():
    """Momentum of all replicas after one complete average is the same."""
    sim = Simulator(network(), N, sgd, graph="complete", algorithm="average_state")
    sim.step(batches(0))
    sim.step(batches(1))
    for moment in sim.optimizers.state_tensors().buffers:
        torch.testing.assert_close(moment, moment[:1].expand_as(moment), rtol=1e-10, atol=1e-12)


def test_the_mean_of_replicas_as_a_model():
    sim = Simulator(network(), N, sgd, algorithm="solo")
    sim.step(batches(0))
    mean = sim.stack.averaged()
    for name, value in mean.state_dict().items():
        values = [sim.stack.replica(i).state_dict()[name] for i in range(N)]
        expected = values[0] if "tracked" in name else torch.stack(values).mean(dim=0)
        torch.testing.assert_close(value, expected)


@pytest.mark.parametrize("name", ["cnn", "resnet20"])
def test_the_models_of_the_driver_can_be_stacked(name):
    model = IMAGE_MODELS[name]((1, 8, 8), 10)
    sim = Simulator(model, 3, sgd, graph="ring")
    losses = sim.step((torch.randn(3, 4, 1, 8, 8), torch.randint(10, (3, 4))))
    assert losses.isfinite().all()


@pytest.mark.parametrize("kind", sorted(ELEMENTWISE, key=lambda kind: kind.__name__))
def test_optimizers_called_elementwise_are(kind):
    """Two numbers updated together are what each is by itself."""

    def train(values, gradients):
        x = nn.Parameter(values.clone())
        optimizer = kind([x], lr=0.01)
        for scale in (1.0, -2.0, 0.5):
            x.grad = scale * gradients
            optimizer.step()
        return x.detach()

    values, gradients = torch.tensor([1.0, -30.0]), torch.tensor([0.3, 40.0])
    apart = torch.cat([train(values[[i]], gradients[[i]]) for i in (0, 1)])
    assert torch.equal(train(values, gradients), apart)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"n": 0}, "n must be .*, but got 0"),
        ({"chunk": 0}, "chunk must be .*, but got 0"),
        ({"graph": "rng"}, "did you mean 'ring'"),
        ({"algorithm": "dpsg"}, "did you mean 'dpsgd'"),
        ({"algorithm": "quasi_global"}, "momentum of its own"),
        ({"algorithm": "d2", "graph": "ring:directed=true"}, "symmetric"),
        ({"algorithm": "allreduce", "compression": torch.bfloat16}, "cannot be simulated"),
        ({"algorithm": "average_state", "uneven": True}, "cannot be averaged"),
        ({"randomness": "none"}, "unknown randomness"),
    ],
)
def test_mistakes_are_told(options, message):
    arguments = {"n": 4, "graph": "ring", **options}
    with pytest.raises(ValueError, match=message):
        Simulator(network(), arguments.pop("n"), sgd, **arguments)


def test_batches_for_another_number_of_replicas_are_refused():
    sim = Simulator(network(), N, sgd, algorithm="dpsgd")
    with pytest.raises(ValueError, match="expected batches for 5 replicas"):
        sim.step(batches(0, n=4))
    with pytest.raises(ValueError, match="uneven"):
        sim.step([(batches(0)[0][i], batches(0)[1][i]) if i else None for i in range(N)])


def test_nothing_to_train():
    with pytest.raises(ValueError, match="has no trainable parameters"):
        Stack(nn.ReLU(), 2)


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the thresholds are those of glibc")
def test_the_command_lets_a_step_reuse_the_pages_of_the_last():
    code = """if True:
        import resource
        from hvd_gossip.utils.allocator import keep_freed_memory
        keep_freed_memory()
        for step in range(3):
            before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
            blocks = [bytes([1]) * (20 << 20) for _ in range(8)]
            del blocks
        print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
    """
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MALLOC_")}
    assert int(subprocess.check_output([sys.executable, "-c", code], env=environment)) < 20


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this PyTorch has no Muon")
@pytest.mark.parametrize("options", [{"algorithm": "allreduce"}, {"compression": "int4"}, {}], ids=str)
def test_muon_gets_the_matrices_of_one_replica(options):
    torch.manual_seed(0)
    model = nn.Linear(8, 3, bias=False)
    start = model.weight.detach().clone()
    sim = Simulator(copy.deepcopy(model), 2, torch.optim.Muon, **options)
    optimizer = torch.optim.Muon(model.parameters())
    for _ in range(3):
        inputs = torch.randn(6, 8)
        labels = torch.randint(3, [6])
        sim.step((inputs.expand(2, -1, -1), labels.expand(2, -1)))
        optimizer.zero_grad()
        cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    found = sim.stack.averaged().weight
    # The rows of this gradient add up to zero, so Muon turns any rounding into a step that all classes share.
    error = (found - model.weight).diff(dim=0).norm() / (model.weight - start).diff(dim=0).norm()
    assert error < (0.2 if "compression" in options else 0.05)
