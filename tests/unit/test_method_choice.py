"""The manual's table of methods, and the models that its defaults train beside allreduce."""

import math
import warnings
from functools import cache, partial

import pytest
import torch
import yaml
from torch import nn, optim

from hvd_gossip.algorithms.feedback import clipping
from hvd_gossip.algorithms.method_choice import Request, choose_method
from hvd_gossip.cli.main import main
from hvd_gossip.mixing.dtypes import INT4
from hvd_gossip.sim import Simulator

ON_GRAPH = "dpsgd:gain=true"
CORRECTED = "dpsgd:gain=true,correct_momentum=auto"
FEW_BITS = "gossip:delay=true"


@pytest.mark.parametrize(
    ("arguments", "in_scripts", "in_commands"),
    [
        ({}, "mean", "gossip"),
        ({"spans_nodes": True}, "mean", "gossip"),
        ({"algorithm": "mean"}, "mean", "mean"),
        ({"algorithm": "gossip"}, "gossip", "gossip"),
        ({"algorithm": "gossip", "spans_nodes": True, "compression": None}, "gossip", "gossip"),
        ({"overlap": True}, "gossip", "gossip"),
        ({"compression": INT4}, "allreduce", "allreduce"),
        ({"has_graph": True}, CORRECTED, CORRECTED),
        ({"fit_to_link": True}, ON_GRAPH, ON_GRAPH),
        ({"algorithm": "gossip", "has_graph": True}, CORRECTED, CORRECTED),
        ({"algorithm": "gossip", "fit_to_link": True}, ON_GRAPH, ON_GRAPH),
        ({"algorithm": "dpsgd", "has_graph": True}, "dpsgd", "dpsgd"),
    ],
    ids=str,
)
def test_the_table_of_methods(arguments, in_scripts, in_commands):
    optimizer = optim.AdamW([nn.Parameter(torch.ones(1))])
    assert choose_method(Request(**arguments, is_script=True), optimizer).spec == in_scripts
    assert choose_method(Request(**arguments), optimizer).spec == in_commands


@cache
def data():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(12000, 32, generator=generator)
    return inputs, (inputs @ torch.randn(32, 10, generator=generator)).argmax(1)


def train(n, factory, steps, seed=0, **options):
    """Return a simulator after a run with a warmup and a cosine, in batches of 8."""
    inputs, labels = data()
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(32, 48), nn.ReLU(), nn.Linear(48, 10))
    sim = Simulator(model, n, factory, **options)
    scheduler = optim.lr_scheduler.LambdaLR(
        sim.optimizer, lambda step: min((step + 1) / (0.1 * steps), 0.5 + 0.5 * math.cos(math.pi * step / steps))
    )
    for rows in torch.randint(10000, (steps, n, 8)):
        sim.step((inputs[rows], labels[rows]))
        scheduler.step()
    return sim


def loss_of(sim):
    inputs, labels = data()
    return nn.functional.cross_entropy(sim.stack.averaged()(inputs[10000:]), labels[10000:]).item()


def dense_ada(steps):
    return f"ada:k0=dense,by=round,over={steps}"


@pytest.mark.parametrize("options", [{"graph": "ring"}, {"group_size": 2}], ids=str)
def test_a_graph_takes_the_papers_steps_with_plain_sgd(options):
    sgd = partial(optim.SGD, lr=0.1)
    default = train(6, sgd, 10, **options)
    paper = train(6, sgd, 10, algorithm="dpsgd", **options)
    assert torch.equal(default.buffers[0], paper.buffers[0])
    assert default.traffic.bytes == paper.traffic.bytes


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_gossip_on_a_graph_corrects_the_momentum_if_there_is_one(momentum):
    sgd = partial(optim.SGD, lr=0.1, momentum=momentum)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        gossip = train(6, sgd, 10, graph="ring")
    named = train(6, sgd, 10, algorithm=f"dpsgd:correct_momentum={momentum > 0}", graph="ring")
    assert torch.equal(gossip.buffers[0], named.buffers[0])


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "options", [{"graph": dense_ada(100)}, {"algorithm": "gossip"}, {"algorithm": FEW_BITS}], ids=str
)
def test_clipped_sgd_ends_within_two_percent_of_allreduce(options):
    sgd = partial(optim.SGD, lr=0.2, momentum=0.9)
    expected = loss_of(train(64, sgd, 100, algorithm="allreduce", clip_norm=0.1))
    assert loss_of(train(64, sgd, 100, clip_norm=0.1, **options)) < 1.02 * expected


@pytest.mark.sampled(4, shift=3)
@pytest.mark.parametrize("options", [{"graph": dense_ada(80)}, {"algorithm": FEW_BITS}], ids=str)
@pytest.mark.parametrize("clip_norm", [None, 0.3])
def test_adamw_ends_within_two_percent_of_allreduce(options, clip_norm):
    adamw = partial(optim.AdamW, lr=0.01)
    expected = loss_of(train(16, adamw, 80, algorithm="allreduce", clip_norm=clip_norm))
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert loss_of(train(16, adamw, 80, clip_norm=clip_norm, **options)) < 1.02 * expected


def regression_loss(knows_loss=True, **options):
    """Return the test loss of a regression at the learning rate that suits allreduce."""
    steps = 200
    torch.manual_seed(0)
    inputs = torch.randn(steps + 8, 16, 16, 4)
    targets = (inputs[..., :1] * inputs[..., 1:2]).tanh() + 0.1 * torch.randn(steps + 8, 16, 16, 1)
    model = nn.Sequential(nn.Linear(4, 32), nn.Tanh(), nn.Linear(32, 1))

    def loss(model, inputs, targets):
        error = nn.functional.mse_loss(model(inputs), targets)
        return error if knows_loss else error - error.detach()

    sim = Simulator(model, 16, partial(optim.AdamW, lr=0.2), loss, **options)
    scheduler = optim.lr_scheduler.CosineAnnealingLR(sim.optimizer, steps)
    for batch in zip(inputs[:steps], targets[:steps], strict=True):
        sim.step(batch)
        scheduler.step()
    return nn.functional.mse_loss(sim.stack.averaged()(inputs[steps:]), targets[steps:]).item()


@pytest.mark.sampled(4)
@pytest.mark.parametrize("knows_loss", [True, False])
@pytest.mark.parametrize("graph", ["random_ring", "ring"])
def test_the_gain_does_not_ruin_a_regression_on_a_sparse_graph(graph, knows_loss):
    assert regression_loss(knows_loss, graph=graph) < 1.05 * regression_loss(graph=graph, algorithm="dpsgd:gain=false")


def test_a_replica_without_a_batch_does_not_slow_down_the_momentum():
    inputs, labels = data()
    results = []
    for options in ({"algorithm": "allreduce"}, {"graph": "complete"}):
        torch.manual_seed(0)
        sim = Simulator(nn.Linear(32, 10), 2, partial(optim.SGD, lr=0.1, momentum=0.9), uneven=True, **options)
        for rows in torch.arange(80).view(10, 8):
            sim.step([(inputs[rows], labels[rows]), None])
        results.append(sim.buffers[0])
    torch.testing.assert_close(*results)


def test_adadelta_gets_the_gain():
    adadelta = partial(optim.Adadelta, lr=1.0)
    expected = loss_of(train(16, adadelta, 80, algorithm="allreduce"))
    assert loss_of(train(16, adadelta, 80, graph="random_ring")) < 1.02 * expected


def test_the_simulator_asks_for_the_rule_of_an_unknown_optimizer():
    with pytest.raises(ValueError, match=r"whether Rprop normalizes .* optimizer\.normalizes_gradients"):
        train(4, optim.Rprop, 1, graph="ring")


@pytest.mark.parametrize(
    ("saved", "corrects"), [({"algorithm": None}, False), ({"algorithm": {"peak_rates": [0.1]}}, True)]
)
def test_a_state_of_release_0_7_keeps_its_momentum_correction_or_its_lack(saved, corrects):
    sim = train(4, partial(optim.SGD, lr=0.1, momentum=0.9), 2, graph="ring")
    sim.load_state_dict(sim.state_dict() | {"method": ON_GRAPH} | saved)
    assert sim.method.spec == (CORRECTED if corrects else ON_GRAPH)


@pytest.mark.parametrize("kind", ["noise", "constant", "rank one", "equal layers", "one spike"])
def test_a_sketch_keeps_the_norm_of_structured_gradients(kind, monkeypatch):
    monkeypatch.setattr(clipping, "CHUNK", 1 << 16)
    torch.manual_seed(0)
    layers = {
        "noise": [torch.randn(200_000)],
        "constant": [torch.ones(200_000)],
        "rank one": [torch.rand(200, 1) * torch.rand(1024)],
        "equal layers": [torch.randn(1 << 16)] * 8,
        "one spike": [torch.zeros(100_000), torch.ones(1)],
    }[kind]
    values = torch.cat([layer.flatten() for layer in layers])
    matrices = [layer.reshape(1, -1) for layer in layers]
    norms = torch.zeros(20)
    for seed in range(20):
        signs = 2 * torch.randint(2, (1 << 16,)) - 1
        monkeypatch.setattr(clipping, "signs_on", lambda device, signs=signs: signs)
        norms[seed] = clipping.sketch(matrices, torch.float32).norm()
    # The standard error is 2.2 %, and up to 1.7 times as large if whole chunks are equal.
    assert (norms / values.norm() - 1).square().mean().sqrt() < 0.05


def test_only_clipping_changes_the_rule_for_adams_gain():
    adamw = partial(optim.AdamW, lr=0.01)
    sims = [train(16, adamw, 3, graph="exponential", clip_norm=limit) for limit in (None, 100.0, 0.3)]
    plain, unreached, clipped = (sim.feedback.gain for sim in sims)
    assert plain == unreached
    assert clipped > plain


def simulate(folder, *options):
    main(["simulate", "-n=4", "--epochs=1", "--data.fraction=0.2", f"--run={folder}", *options])
    return yaml.safe_load((folder / "config.yaml").read_text())["algorithm"]


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("options", "stored", "line"),
    [
        ([], "gossip", "algorithm gossip;"),
        (["--algorithm=mean"], "mean", "algorithm mean; averaging gradients in 4 bits"),
        (["--graph=ring"], CORRECTED, "algorithm gossip on graph ring;"),
        (["--graph=ring", "--algorithm=gossip"], CORRECTED, "algorithm gossip on graph ring;"),
        (["--algorithm=local_sgd"], "local_sgd", "algorithm local_sgd\n"),
    ],
    ids=str,
)
def test_a_run_prints_the_typed_name_and_stores_the_explicit_one(tmp_path, capsys, options, stored, line):
    assert simulate(tmp_path, *options) == stored
    assert capsys.readouterr().out.count(line) == 1


@pytest.mark.sampled(4)
@pytest.mark.parametrize("graph", [[], ["--graph=ring"]], ids=str)
@pytest.mark.parametrize("stored", ["dpsgd", ON_GRAPH])
def test_a_folder_of_dpsgd_keeps_its_algorithm_and_refuses_gossip(tmp_path, capsys, graph, stored):
    simulate(tmp_path, f"--algorithm={stored}", *graph)
    assert simulate(tmp_path, *graph) == stored
    with pytest.raises(SystemExit):
        simulate(tmp_path, "--algorithm=gossip", *graph)
    assert f"algorithm: '{stored}', now" in capsys.readouterr().err
