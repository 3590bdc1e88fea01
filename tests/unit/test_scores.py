"""A run records the score of the right model on the right data, or is refused."""

import dataclasses
import json
import math
import shutil
import sys
from pathlib import Path

import own_recipes
import pytest
import torch
from own_recipes import config_of, weights
from plain_training import stopped_in_second_epoch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from hvd_gossip.algorithms.gossip import FIRST_PAUSE, Delays
from hvd_gossip.cli.main import main
from hvd_gossip.tasks import Recipe, Task
from hvd_gossip.train import run
from hvd_gossip.train.backends import sampling
from hvd_gossip.train.backends.label_weights import LabelWeights
from hvd_gossip.train.export import export
from hvd_gossip.train.options import DataConfig
from hvd_gossip.train.own_recipe import check_schedule
from hvd_gossip.train.records import checkpoint, log

RELEASED = Path(__file__).parents[1] / "released"
FILE = """
import os, torch
from torch import nn
from torch.nn import functional as F
from hvd_gossip.tasks import BatchWeight, Metric, Recipe, Task

x = torch.randn(320, 4, generator=torch.Generator().manual_seed(0))
y = 1 + (x[:, 0] > 0).long()
options = dict(models=dict(linear=lambda: nn.Linear(4, 3)), recipe=Recipe(epochs=3, batch_size=4, lr=0.02))
{}

def task(folder):
    samples = list(zip(x, y))
    return Task("t", samples[:256], samples[256:], source="synthetic", **options)
"""
MASKED = """
y *= torch.arange(320) % 4 == 0
def loss(logits, y):
    return (F.cross_entropy(logits, y, reduction="none") * (y != 0)).sum() / (y != 0).sum()
options.update(loss=loss, test_batch_size=2)
"""


@pytest.fixture(autouse=True)
def _in_scratch(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "path", list(sys.path))
    # Python would take the compiled file for that of an edit within the same second.
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.chdir(tmp_path)
    own_recipes.RECORDS.clear()


def simulate(code, *options, folder="run"):
    Path("scored.py").write_text(FILE.format(code))
    main(["simulate", "-n=2", "--task=scored.py", f"--run={folder}", "--progress=none", *options])
    return log.read(Path(folder, "metrics.jsonl"))


def refusal(capsys, code, *options):
    with pytest.raises(SystemExit, match="2"):
        simulate(code, *options)
    [line] = capsys.readouterr().err.splitlines()
    return line


@pytest.mark.sampled(4)
@pytest.mark.parametrize("kinds", ["adamw,linear,answers", "sgd,linear,ignored"])
@pytest.mark.parametrize("algorithm", ["allreduce", "gossip"])
def test_blocking_steps_train_one_model_on_any_number_of_replicas(tmp_path, kinds, algorithm):
    for n in (1, 2, 4):
        run.simulate(
            config_of(kinds, n, tmp_path / str(n), {"batch_size": 4 // n, "accumulation": 1}, algorithm=algorithm)
        )
        torch.testing.assert_close(weights(tmp_path / str(n)), weights(tmp_path / "1"), rtol=0, atol=2e-5)
        losses = [[r["train_loss"] for r in log.read(tmp_path / name / "metrics.jsonl")] for name in (str(n), "1")]
        assert losses[0] == pytest.approx(losses[1], rel=1e-4)


WEIGHTED = "options.update(loss=nn.CrossEntropyLoss(torch.tensor([1.0, 0.1, 5.0])))"


def test_the_default_method_divides_by_the_exact_class_weights():
    simulate(WEIGHTED)
    simulate(WEIGHTED, "--algorithm=allreduce", folder="exact")
    torch.testing.assert_close(weights(Path("run")), weights(Path("exact")), rtol=0, atol=1e-6)


def test_only_steps_that_are_known_to_block_wait_for_the_counts(monkeypatch):
    events = []
    count_step = Delays.count_step
    total = LabelWeights._total
    monkeypatch.setattr(Delays, "count_step", lambda self, late: [events.append("BL"[late]), count_step(self, late)])
    monkeypatch.setattr(LabelWeights, "_total", lambda *arguments: events.append("c") or total(*arguments))
    simulate(WEIGHTED, "--algorithm=gossip:delay=true")
    steps = "".join(events)
    assert steps.startswith("c" + "cB" * FIRST_PAUSE + "L")
    assert "cL" not in steps
    assert "Lc" not in steps


ANSWERS = """
is_long = torch.arange(320) % 5 == 0
x = torch.ones(320, 1, 32)
y = is_long[:, None].long().repeat(1, 32)
y[~is_long, 2:] = -100
options.update(models=dict(bias=lambda: nn.Conv1d(1, 2, 1)), recipe=Recipe(epochs=4, batch_size=1, lr=0.002))
"""


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    "options",
    [
        # A blocking step divides by its own count of labels, as allreduce does.
        "--algorithm=gossip:delay=true,tolerance=100",
        "--graph=ring",
        "--algorithm=adpsgd",
        "--algorithm=allreduce --on_failure=continue",
    ],
)
def test_methods_without_a_barrier_learn_the_frequency_among_all_labels(options):
    # Of all labels, 80 % are 1. With equal weights for the replicas, the model would learn 20 %.
    simulate(ANSWERS, "-n=4", *options.split())
    model = torch.nn.Conv1d(1, 2, 1)
    model.load_state_dict(torch.load("run/merged.pt"))
    frequency = model(torch.ones(1, 1, 1)).softmax(1)[0, 1].item()
    # The fault-tolerant job is synchronous, but estimates the count too.
    assert frequency == pytest.approx(0.8, abs=0.06)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("algorithm", ["allreduce", "gossip", "adpsgd"])
def test_a_declared_mask_may_leave_batches_without_labels(algorithm):
    records = simulate(MASKED + "options.update(batch_weight=BatchWeight(ignore_index=0))", f"--algorithm={algorithm}")
    assert records[-1]["loss"] < records[0]["loss"] < 1
    assert records[-1]["train_loss"] < records[0]["train_loss"]


def test_an_undeclared_mask_ends_the_run_with_advice(capsys):
    with pytest.raises(SystemExit, match="76"):
        simulate(MASKED, "--data.batch_size=2")
    assert "Task.batch_weight" in capsys.readouterr().err


def test_a_test_loss_of_nan_is_reported_and_not_left_out():
    code = "options.update(test_batch_size=8, test_loss=lambda logits, y: (y.float().mean() - 1.5).sqrt())"
    with pytest.warns(UserWarning, match="the evaluation is not finite"):
        assert simulate(code)[-1]["loss"] is None


PLATEAU = """
validation = list(zip(-x[:32], 3 - y[:32]))
y[256:] = {}
plateau = lambda optimizer, steps: torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
options.update(validation=validation, scheduler=plateau)
"""


def test_the_test_labels_do_not_steer_a_plateau():
    right = simulate(PLATEAU.format("y[256:]"), folder="right")
    wrong = simulate(PLATEAU.format("3 - y[256:]"), folder="wrong")
    assert wrong[-1]["loss"] > wrong[0]["loss"]
    assert [record["validation"] for record in wrong] == [record["validation"] for record in right]
    torch.testing.assert_close(weights(Path("wrong")), weights(Path("right")), rtol=0, atol=0)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("options", [[], ["--run=next", "--init_from=run", "--keep_epochs=true"]])
def test_a_new_split_is_refused(capsys, options):
    with stopped_in_second_epoch():
        simulate("")
    capsys.readouterr()
    line = refusal(capsys, "x, y = x.flip(0), y.flip(0)", *options)
    assert "the training data and the test or validation data have changed" in line
    assert "--init_from run" in line
    assert not Path("next").exists()
    assert len(simulate("")) == 3


def test_an_edited_hyperparameter_is_refused(capsys):
    code = "options.update(optimizer=lambda m, lr: torch.optim.AdamW(m.parameters(), lr, weight_decay={}, foreach={}))"
    with stopped_in_second_epoch():
        simulate(code.format(0.5, True))
    capsys.readouterr()
    assert "the weight_decay of group 0 of its optimizer was 0.5, but is now 0.0" in refusal(
        capsys, code.format(0.0, True)
    )
    with pytest.warns(UserWarning, match="scored.py has changed"):
        assert len(simulate(code.format(0.5, False))) == 3


@pytest.mark.parametrize(
    "function",
    [
        "lambda o, y: o[:, 0].std().nan_to_num().repeat(len(y))",
        "lambda o, y: (o[:, 0] - o[:, 0].mean()).abs()",
        "lambda o, y: o[:, 0].argsort().argsort().float()",
        "lambda o, y: ((o.argmax(1) == 0) & (y == 1)).sum().div((y == 1).sum().clamp(min=1)).expand(len(y))",
    ],
    ids=["repeated", "centered", "ranked", "recall"],
)
def test_a_metric_that_depends_on_its_batch_is_refused(capsys, function):
    assert "depends on the other samples of its batch" in refusal(
        capsys, f"options.update(metric=Metric('m', {function}))"
    )


def test_a_metric_that_repeats_the_models_loss_is_refused(capsys):
    code = """
class Model(nn.Linear):
    def forward(self, x):
        return dict(loss=super().forward(x).square().mean())
options.update(models=dict(m=lambda: Model(4, 1)), metric=Metric("m", lambda o, y: o["loss"].repeat(len(y))))
"""
    assert "depends on the other samples of its batch" in refusal(capsys, code)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "function",
    [
        "lambda o, y: torch.ones(()).expand(len(y))",
        "lambda o, y: o[:, :1].squeeze().sqrt().nan_to_num()",
        "lambda o, y: (torch.multinomial(o.softmax(1), 1)[:, 0] == y).float()",
    ],
    ids=["constant", "squeezed", "sampled"],
)
def test_a_metric_of_single_samples_is_accepted(function):
    assert math.isfinite(simulate(f"options.update(metric=Metric('m', {function}))", "--epochs=1")[-1]["m"])


@pytest.mark.parametrize(
    "factor",
    [
        lambda step: 1 / (1 + step),
        lambda step: (1 + step) ** -0.5,
        lambda step: 0.1 ** (step // 3000),
        lambda step: min(step / 5000, 1),
    ],
    ids=["1/t", "inverse square root", "steps", "long warmup"],
)
def test_usual_schedules_are_accepted(factor):
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    check_schedule("t", scheduler, 10_000, has_begun=False)
    assert scheduler.last_epoch == 9_999


@pytest.mark.parametrize("algorithm", ["allreduce", "gossip"])
def test_an_export_has_the_evaluation_weights_of_an_optimizer_with_modes(tmp_path, algorithm):
    run.simulate(config_of("modes,linear,all", 2, tmp_path / "run", algorithm=algorithm))
    exported = torch.load(export(tmp_path / "run", tmp_path / "exported.pt"))
    torch.testing.assert_close(dict(exported), weights(tmp_path / "run"), rtol=0, atol=1e-5)
    last = log.read(tmp_path / "run/metrics.jsonl")[-1]
    assert json.loads((tmp_path / "exported.json").read_text())["loss"] == pytest.approx(last["loss"], abs=1e-5)


REMEMBERS = """
class Model(nn.Linear):
    last = None
    def forward(self, x):
        logits = super().forward(x)
        shift = {} * self.last.mean.mean(0) if self.last and self.training else 0
        self.last = torch.distributions.Normal(logits.detach(), 1)
        return logits + shift
options.update(models=dict(m=lambda: Model(4, 3)))
"""


def test_state_that_a_checkpoint_would_lose_is_refused_if_the_next_step_needs_it(capsys):
    assert "the loss depends on the attribute 'last' (a Normal)" in refusal(capsys, REMEMBERS.format(1))
    with pytest.warns(UserWarning, match="Checkpoints cannot hold the model's attribute 'last'"):
        assert len(simulate(REMEMBERS.format(0))) == 3


NARROW = """
class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.frozen = nn.Linear(4, 4).requires_grad_(False)
        self.norm = nn.BatchNorm1d(4)
        self.head = nn.Linear(4, 3)

    def forward(self, x):
        hidden = self.frozen(x)
        assert hidden.dtype == torch.bfloat16, "like FlashAttention, this takes only 16 bits"
        return self.head(self.norm(hidden))
options.update(models=dict(m=lambda: Model().bfloat16()))
"""


def test_every_pass_runs_in_the_precision_of_the_run(capsys):
    simulate(NARROW, "--precision=bf16", "--epochs=1")
    saved = torch.load("run/merged.pt")
    assert (saved["frozen.weight"].dtype, saved["head.weight"].dtype) == (torch.bfloat16, torch.float32)
    export(Path("run"), Path("exported.pt"))
    losses = [json.loads(Path(name).read_text())["loss"] for name in ("exported.json", "run/merged.json")]
    assert losses[0] == pytest.approx(losses[1], rel=1e-2)
    capsys.readouterr()
    assert "Use --probe_every 0" in refusal(capsys, NARROW, "--precision=bf16", "--probe_every=1", "--run=probed")


def test_a_tracker_that_fails_costs_nothing():
    with pytest.warns(UserWarning, match="log.record. failed: ZeroDivisionError.*Training continues") as caught:
        records = simulate("options.update(log=lambda record: 'config' in record or 1 / 0)")
    assert (len(records), len(caught)) == (3, 1)
    assert checkpoint.complete_checkpoints(Path("run/checkpoints"))[-1][0].epoch == 3


def test_the_steps_before_a_checkpoint_are_logged_when_it_is_saved(monkeypatch):
    logged = []
    save = checkpoint.Checkpoints.save

    def noting(self, position, state):
        events = EventAccumulator("run/tensorboard/steps").Reload()
        logged.append((position.step, events.Scalars("step/loss")[-1].step))
        return save(self, position, state)

    monkeypatch.setattr(checkpoint.Checkpoints, "save", noting)
    simulate("", "--epochs=1", "--log_every=1", "--checkpoint_every=10")
    assert logged[:3] == [(10, 10), (20, 20), (30, 30)]


def test_the_name_of_a_metric_stays_text(capsys):
    simulate("options.update(metric=Metric('recall:100:[b]', lambda o, y: o[:, 0]))", "--epochs=1", "--progress=lines")
    assert "recall:100:[b]: averaged" in capsys.readouterr().out


@pytest.mark.parametrize("kind", ["static", "exact", "lazy", "dirichlet", "dynamic"])
@pytest.mark.parametrize("length", [None, 7, 101])
def test_the_order_of_an_epoch_does_not_depend_on_its_blocks(monkeypatch, kind, length):
    if kind == "lazy":
        monkeypatch.setattr(sampling, "MAX_SHUFFLED", 0)
    task = Task("numbers", range(37), range(1), {}, "", labels=torch.arange(37) % 2, recipe=Recipe(seed_batches=True))
    task = dataclasses.replace(task, min_batch_size=2)
    data = DataConfig(batch_size=3, dirichlet=1.0 if kind == "dirichlet" else None)

    def orders():
        shards = [
            sampling.Batches(task, data, 3, rank, 1, kind == "exact", kind == "dynamic", length) for rank in range(3)
        ]
        return [(shard.indices(epoch), list(shard.epoch(epoch, 2))) for shard in shards for epoch in (0, 2)]

    whole = orders()
    monkeypatch.setattr(sampling, "BLOCK_SAMPLES", 10)
    assert orders() == whole


def test_the_longest_epoch_computes_only_a_block_of_its_order():
    task = Task("numbers", range(1000), range(1), {}, "")
    shard = sampling.Batches(task, DataConfig(batch_size=1000), 1, 0, 1, length=10**9)
    assert sorted(next(shard.epoch(5, 900_000))) == list(range(1000))


@pytest.mark.parametrize("name", ["simulated", "asynchronous"])
def test_a_simulation_of_format_5_continues_within_its_epoch(monkeypatch, name):
    monkeypatch.chdir(shutil.copytree(RELEASED / "stored_format_5", "stored"))
    main(["simulate", f"--config={name}/config.yaml"])
    expected = json.loads(Path("expected.json").read_text())[name]
    record = log.read(Path(name, "metrics.jsonl"))[-1]
    assert {key: record[key] for key in expected} == pytest.approx(expected, abs=1e-5)


def test_stored_gossip_keeps_its_estimate_of_the_labels(tmp_path):
    data = {"batch_size": 1, "accumulation": 1}
    config = config_of("sgd,linear,answers", 4, tmp_path / "new", data, algorithm="gossip")
    # Clipping would cancel the factor between the estimate and the count.
    config.optimizer.clip_norm = 0.0
    with stopped_in_second_epoch():
        run.simulate(config)
    shutil.copytree("new", "old")
    about = Path("old/about.json")
    about.write_text(json.dumps(json.loads(about.read_text()) | {"rules": 3}))
    run.simulate(config)
    run.simulate(dataclasses.replace(config, run="old"))
    assert not torch.allclose(weights(Path("old"))["table.weight"], weights(Path("new"))["table.weight"], atol=1e-4)


def test_a_stored_run_keeps_equal_weights_for_its_replicas(tmp_path):
    config = config_of("sgd,linear,answers", 4, tmp_path / "new", {"batch_size": 1, "accumulation": 1})
    with stopped_in_second_epoch():
        run.simulate(config)
    shutil.copytree("new", "old")
    about = json.loads(Path("old/about.json").read_text())
    del about["rules"]
    Path("old/about.json").write_text(json.dumps(about))
    run.simulate(config)
    run.simulate(dataclasses.replace(config, run="old"))
    assert not torch.allclose(weights(Path("old"))["table.weight"], weights(Path("new"))["table.weight"], atol=1e-3)
    assert "rules" not in json.loads(Path("old/about.json").read_text())
