"""Simulated replicas with dropout are computed together, with the masks that their ranks would draw."""

import copy
import io

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from hvd_gossip.sim import Simulator, optimizers, probe
from hvd_gossip.sim.dropout import ReplicaMasks
from hvd_gossip.sim.random_streams import seed_of

N = 5
STEPS = 4
SEED = 7
SETTINGS = {"step": 0}


class Net(nn.Module):
    """A function or a module acts on hidden sequences of shape `[batch, 4, 8]`."""

    def __init__(self, middle):
        super().__init__()
        self.first = nn.Linear(8, 8)
        self.middle = middle
        self.scale = nn.Parameter(torch.ones(()))
        self.last = nn.Linear(32, 3)

    def forward(self, x):
        return self.last(self.scale * self.middle(self.first(x)).flatten(1))


class Attention(nn.MultiheadAttention):
    def forward(self, x):
        return super().forward(x, x, x)[0]


class Noisy(torch.autograd.Function):
    """Draws in the backward pass, which runs outside of vmap."""

    generate_vmap_rule = True

    @staticmethod
    def forward(x):
        return x.clone()

    @staticmethod
    def setup_context(context, inputs, output):
        pass

    @staticmethod
    def backward(context, gradient):
        return gradient + 0 * torch.rand(())


def forked(x):
    with torch.random.fork_rng([]):
        return F.dropout(x)


def attention_between_layers(x):
    heads = F.dropout(x).unflatten(2, (2, 4)).transpose(1, 2)
    return F.dropout(F.scaled_dot_product_attention(heads, heads, heads).transpose(1, 2).flatten(2).contiguous())


BATCHED = {
    "module": lambda: nn.Dropout(0.3),
    "in place": lambda: nn.Dropout(0.3, inplace=True),
    "channels": lambda: nn.Dropout1d(0.3),
    "alpha": lambda: nn.AlphaDropout(0.3),
    "transposed": lambda: lambda x: F.dropout(x.transpose(0, 2)).transpose(0, 2),
    "constant": lambda: lambda x: x * F.dropout(torch.ones(4, 8)),
    "attention": lambda: Attention(8, 2, 0.3, batch_first=True),
    "fused attention": lambda: lambda x: F.scaled_dot_product_attention(x, x, x, dropout_p=0.3, is_causal=True),
    "attention between layers": lambda: attention_between_layers,
    "encoder": lambda: nn.TransformerEncoderLayer(8, 2, 16, 0.3, batch_first=True),
    "encoder, sequence first": lambda: nn.TransformerEncoderLayer(8, 2, 16, 0.3, norm_first=True),
    "on and off": lambda: lambda x: F.dropout(x, [0.0, 0.2, 0.6, 0.0][SETTINGS["step"]]),
}
ONE_BY_ONE = {
    "noise": lambda: lambda x: F.dropout(x) + torch.randn_like(x),
    "noise later": lambda: lambda x: F.dropout(x) + (torch.randn_like(x) if SETTINGS["step"] > 1 else 0),
    "probabilities": lambda: lambda x: x * torch.bernoulli(x.detach().sigmoid()),
    "own generator": lambda: lambda x: x * torch.empty_like(x).bernoulli_(generator=torch.Generator().manual_seed(1)),
    "backward": lambda: lambda x: Noisy.apply(F.dropout(x)),
    "forked": lambda: forked,
    "recomputed": lambda: lambda x: checkpoint(F.dropout, x, use_reentrant=False),
}


def network(name):
    torch.manual_seed(0)
    return Net((BATCHED | ONE_BY_ONE)[name]()).double()


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.9)


def stacked(step):
    SETTINGS["step"] = step
    source = torch.Generator().manual_seed(step)
    return torch.randn(N, 6, 4, 8, generator=source, dtype=torch.float64), torch.randint(3, (N, 6), generator=source)


def listed(step):
    return list(zip(*stacked(step), strict=True))


def uneven(step):
    batches = [(x[: 6 - index % 2], y[: 6 - index % 2]) for index, (x, y) in enumerate(listed(step))]
    batches[step] = None
    return batches


def transposed(step):
    return [(x.mT.contiguous().mT if (index + step) % 2 else x, y) for index, (x, y) in enumerate(listed(step))]


def check_against_ranks(model, batches=listed, **options):
    """Check the parameters and generators of all replicas, and return why they were not computed together."""
    sim = Simulator(model, N, sgd, algorithm="solo", seed=SEED, **options)
    caller = torch.get_rng_state()
    for step in range(STEPS):
        sim.step(batches(step))
    assert torch.equal(torch.get_rng_state(), caller)
    for index in range(N):
        plain = copy.deepcopy(model)
        optimizer = sgd(plain.parameters())
        torch.manual_seed(seed_of(SEED, index))
        for step in range(STEPS):
            if batch := batches(step)[index]:
                optimizer.zero_grad()
                F.cross_entropy(plain(batch[0]), batch[1]).backward()
                optimizer.step()
        assert torch.equal(sim.state_dict()["random"][index][0], torch.get_rng_state())
        torch.testing.assert_close(sim.stack.replica(index).state_dict(), plain.state_dict(), rtol=1e-10, atol=1e-10)
    return sim.gradients.obstacle


def reloaded(sim):
    torch.save(sim.state_dict(), file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", BATCHED)
def test_dropout_is_batched_with_the_masks_of_ranks(name):
    assert check_against_ranks(network(name)) is None


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ONE_BY_ONE)
def test_other_random_numbers_are_drawn_one_by_one(name):
    assert check_against_ranks(network(name))


@pytest.mark.parametrize("batches", [uneven, transposed])
def test_masks_follow_the_shape_and_layout_of_each_batch(batches):
    model = nn.Sequential(nn.Dropout(0.3), network("module"))
    assert check_against_ranks(model, batches, chunk=2, uneven=True) is None


def test_the_first_step_notices_wrong_masks(monkeypatch):
    draw = ReplicaMasks._draw
    monkeypatch.setattr(ReplicaMasks, "_draw", lambda *arguments: draw(*arguments).flip(-1))
    assert check_against_ranks(network("module")) == "vmap changes the loss"


def test_the_first_step_notices_a_wrong_state_of_the_generator():
    assert check_against_ranks(network("backward")) == "vmap changes the state of the random number generator"


def test_chunks_are_refused_for_other_random_numbers():
    with pytest.raises(ValueError, match="draws random numbers.*Use chunk=1"):
        Simulator(network("noise"), N, sgd, chunk=2).step(stacked(0))


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize("name", ["encoder", "on and off", "noise later"])
@pytest.mark.parametrize("stop", [1, 2, 3])
def test_a_resumed_run_continues_bit_for_bit(name, stop):
    whole = Simulator(network(name), N, sgd, graph="ring")
    resumed = Simulator(network(name), N, sgd, graph="ring")
    for step in range(stop):
        whole.step(stacked(step))
    resumed.load_state_dict(reloaded(whole))
    for step in range(stop, STEPS):
        probe(resumed, stacked(step), 0.1)
        assert torch.equal(resumed.step(stacked(step)), whole.step(stacked(step)))
    assert torch.equal(resumed.buffers[0], whole.buffers[0])


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", [sgd, torch.optim.SGD, torch.optim.AdamW, torch.optim.NAdam, torch.optim.ASGD])
@pytest.mark.parametrize("rows", [1, 2])
def test_a_state_of_replicas_with_their_own_optimizers_continues_batched(kind, rows, monkeypatch):
    """The driver has stored such states for the models of task files with dropout."""
    monkeypatch.setattr(optimizers, "block_rows", lambda stack: rows)
    separate = Simulator(network("module"), N, kind, chunk=1, uneven=True)
    batched = Simulator(network("module"), N, kind)
    for step in range(2):
        separate.step(stacked(step))
    batched.load_state_dict(reloaded(separate))
    for step in range(2, STEPS):
        separate.step(stacked(step))
        batched.step(stacked(step))
    torch.testing.assert_close(batched.buffers, separate.buffers)


@pytest.mark.parametrize("steps", [1, 2])
def test_replicas_that_have_taken_different_steps_keep_their_own_optimizers(steps):
    separate = Simulator(network("module"), N, torch.optim.Adam, algorithm="solo", uneven=True)
    for step in range(steps):
        separate.step(uneven(step))
    with pytest.raises(ValueError, match="uneven=True"):
        Simulator(network("module"), N, torch.optim.Adam, algorithm="solo").load_state_dict(reloaded(separate))
