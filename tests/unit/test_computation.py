"""Precision, memory format, compilation and clipping in the simulator, against plain PyTorch and the plain run."""

import copy
from pathlib import Path

import pytest
import torch
from algorithm_entries import ENTRIES
from image_folders import TINY, write_cifar
from torch import nn

from hvd_gossip.algorithms import algorithm
from hvd_gossip.cli.main import main
from hvd_gossip.sim import Simulator
from hvd_gossip.train import TrainConfig, setup
from hvd_gossip.train.backends.computation import Computation, choose_precision, warn_of_float16
from hvd_gossip.train.records import log


@pytest.fixture
def simulate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = [f"--task={TINY}", f"--data.folder={write_cifar('.')}", "--data.batch_size=8", "--data.workers=0"]

    def losses(run, *options):
        main(["simulate", "-n=4", *data, "--epochs=2", f"--run={run}", *options])
        last = log.read(Path(run, "metrics.jsonl"))[-1]
        return [last["loss"], *last["train_loss_replicas"], *last["loss_replicas"]]

    return losses


@pytest.mark.sampled(25)
@pytest.mark.parametrize("optimizer", ["--optimizer.momentum=0", "--optimizer.name=adamw"])
@pytest.mark.parametrize("entry", [entry for entry in ENTRIES if "random_k" not in entry])
def test_the_memory_format_changes_no_algorithm(simulate, entry, optimizer):
    """Only `random_k` differs, since it draws positions in memory."""
    graph = "auto" if algorithm(entry).name == "gossip" else "ring:weights=lazy"
    options = [f"--algorithm={entry}", f"--graph={graph}", optimizer, "--lr.base=0.01", "--optimizer.clip_norm=0.3"]
    expected = simulate("plain", *options, "--channels_last=false")
    assert simulate("last", *options) == pytest.approx(expected, rel=1e-4)


def test_bfloat16_rounds_but_trains_the_same_model(simulate):
    expected = simulate("plain")
    found = simulate("narrow", "--precision=bf16", "--probe_every=2", "--merge=true")
    assert found == pytest.approx(expected, rel=0.01)
    assert found != pytest.approx(expected, rel=1e-5)


@pytest.mark.exhaustive
def test_a_run_starts_from_a_simulation_in_another_memory_format(simulate):
    results = []
    for old in ("true", "false"):
        simulate(old, f"--channels_last={old}")
        results += [simulate(old + new, f"--channels_last={new}", f"--init_from={old}") for new in ("true", "false")]
    assert results[1:] == [pytest.approx(results[0], rel=1e-4)] * 3


def test_all_replicas_share_one_compiled_graph(simulate, monkeypatch):
    graphs = []
    calls = []

    def backend(graph, inputs):
        graphs.append(graph)
        return lambda *inputs: calls.append(graph) or graph(*inputs)

    compile = torch.compile
    torch.compiler.reset()
    monkeypatch.setattr(torch, "compile", lambda function: compile(function, backend=backend))
    assert simulate("compiled", "--compile=true") == simulate("plain")
    _trial, model = graphs
    # Four replicas have two full batches in each of two epochs.
    assert calls.count(model) == 16


@pytest.mark.exhaustive
def test_inductor_trains_the_same_model(simulate):
    assert simulate("compiled", "--compile=true") == pytest.approx(simulate("plain"), rel=1e-4)


@pytest.mark.parametrize("name", ["allreduce", "solo"])
def test_allreduce_clips_the_mean_and_others_clip_each_replica(name):
    torch.manual_seed(0)
    model = nn.Linear(5, 3)
    inputs = torch.randn(4, 6, 5)
    labels = torch.randint(3, (4, 6))
    sim = Simulator(model, 4, lambda parameters: torch.optim.SGD(parameters, 1.0), algorithm=name, clip_norm=0.1)
    sim.step((inputs, labels))
    for replica in range(4):
        rows = slice(None) if name == "allreduce" else [replica]
        plain = copy.deepcopy(model)
        nn.functional.cross_entropy(plain(inputs[rows].flatten(0, 1)), labels[rows].flatten()).backward()
        assert nn.utils.clip_grad_norm_(plain.parameters(), 0.1) > 0.1
        torch.testing.assert_close(sim.stack.replica(replica).weight, plain.weight - plain.weight.grad)


def test_auto_follows_the_gpu_and_the_model():
    def chosen(model, is_simulated=False):
        return [choose_precision("auto", capability, model, is_simulated) for capability in (0, 6, 7, 9)]

    assert chosen(nn.Linear(1, 1)) == ["fp32", "tf32", "fp16", "bf16"]
    assert chosen(nn.LSTM(1, 1)) == ["fp32", "tf32", "fp16", "fp16"]
    assert chosen(nn.Linear(1, 1), is_simulated=True) == ["fp32", "tf32", "tf32", "bf16"]
    with pytest.raises(ValueError, match="bf16 needs GPUs of compute capability 8"):
        choose_precision("bf16", 7, nn.Linear(1, 1), False)


@pytest.mark.parametrize("kind", [nn.RNN, nn.GRU, nn.LSTM])
def test_bfloat16_warns_only_of_the_recurrent_layers_of_cudnn(monkeypatch, kind):
    model = nn.ModuleDict({"encoder": kind(1, 1)})
    gpu = torch.device("cuda")
    with pytest.warns(UserWarning, match="'encoder' in float16 without loss scaling.* Use --precision auto"):
        warn_of_float16("bf16", model, gpu)
    # Any further warning fails the test.
    warn_of_float16("fp16", model, gpu)
    warn_of_float16("bf16", model, torch.device("cpu"))
    warn_of_float16("bf16", nn.LSTMCell(1, 1), gpu)
    monkeypatch.setattr(torch.version, "hip", "7.0")
    warn_of_float16("bf16", model, gpu)


def test_a_simulation_refuses_fp16_before_it_writes_anything(simulate, capsys):
    with pytest.raises(SystemExit):
        simulate("run", "--precision=fp16")
    assert "fp16 needs loss scaling" in capsys.readouterr().err
    assert not Path("run").exists()


def test_a_model_that_needs_the_usual_format_is_told_the_option():
    class Viewing(nn.Conv2d):
        def forward(self, images):
            return super().forward(images.expand(-1, 3, -1, -1)).view(len(images), -1)

    parts = setup.build(TrainConfig(channels_last=True), 1)
    with pytest.raises(ValueError, match=r"^The model fails with .*view.* Use --channels_last false\.$"):
        Computation(parts, Viewing(3, 4, 3), torch.device("cpu"), "fp32")
