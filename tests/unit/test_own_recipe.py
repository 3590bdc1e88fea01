"""A task's own optimizer and scheduler, accumulation, epochs of some steps, and the records of steps."""

import dataclasses
import json
import math
import sys
from collections import Counter
from itertools import chain

import own_recipes
import pytest
import torch
from own_recipes import RECIPE, RECORDS, SAMPLES, check_run, config_of, order, weights
from plain_training import stopped_in_second_epoch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import budgets, modelled_time, runs
from hvd_gossip.dbench.experiment import to_arguments
from hvd_gossip.train import run, setup
from hvd_gossip.train.backends import sampling
from hvd_gossip.train.backends.loading import BatchReader
from hvd_gossip.train.options import DataConfig, LRScheduleConfig, OptimizerConfig
from hvd_gossip.train.records import log

PLAIN = "adamw,linear,all"
RING = {"algorithm": "auto", "graph": "ring"}


@pytest.fixture(autouse=True)
def _new_records(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    RECORDS.clear()


@pytest.fixture
def samples_read(monkeypatch):
    """The indices of the training samples in each batch of a step."""
    batches = []
    read = BatchReader._read

    def noting(self, key):
        if key.epoch is not None:
            batches.append(key.indices)
        return read(self, key)

    monkeypatch.setattr(BatchReader, "_read", noting)
    return batches


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    "kinds",
    [
        PLAIN,
        "adamw,cycle,ignored",
        "sgd,sequential,ignored",
        "sgd,cycle,all",
        "lion,milestones,all",
        "lion,numpy,ignored",
        "adamw,plateau,all",
        "joined,linear,answers",
        "modes,milestones,answers",
    ],
)
def test_a_resumed_run_equals_plain_pytorch_on_whole_batches(tmp_path, kinds):
    config = config_of(kinds, 2, tmp_path, log_every=1)
    with stopped_in_second_epoch():
        run.simulate(config)
    run.simulate(config)
    check_run(kinds, 2, tmp_path)


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    "kinds", ["adamw,sequential,ignored", "sgd,plateau,all", "joined,linear,all", "modes,linear,answers"]
)
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "gossip"},
        {"algorithm": "auto", "graph": "ada"},
        {"algorithm": "adpsgd"},
        RING | {"failures": "1@2"},
    ],
    ids=["gossip", "ada", "adpsgd", "failure"],
)
def test_resuming_is_exact(tmp_path, kinds, options):
    # The plateau's scheduler has a state only after the first evaluation, and acts after the second.
    run.simulate(config_of(kinds, 4, tmp_path / "whole", **options))
    config = config_of(kinds, 4, tmp_path / "parts", **options)
    if "failures" not in options:
        with stopped_in_second_epoch():
            run.simulate(config)
    run.simulate(dataclasses.replace(config, probe_every=0 if options["algorithm"] == "adpsgd" else 5))
    torch.testing.assert_close(weights(tmp_path / "parts"), weights(tmp_path / "whole"), rtol=0, atol=0)
    records = log.read(tmp_path / "parts" / "metrics.jsonl")
    assert records[2]["lr"] < records[1]["lr"]
    assert records[-1]["train_loss"] < records[0]["train_loss"]


def test_kept_epochs_continue_the_schedule_and_the_data_with_other_replicas(tmp_path, samples_read):
    with stopped_in_second_epoch():
        run.simulate(config_of(PLAIN, 4, tmp_path / "old"))
    samples_read.clear()
    run.simulate(config_of(PLAIN, 2, tmp_path / "new", init_from=str(tmp_path / "old"), keep_epochs=True))
    epoch = 4 * RECIPE.steps_per_epoch * RECIPE.batch_size * RECIPE.accumulation
    assert Counter(chain(*samples_read)) == Counter(order(3 * epoch)[epoch:].tolist())
    rates = [record["lr"] for record in log.read(tmp_path / "new" / "metrics.jsonl")]
    assert rates == pytest.approx([RECIPE.lr, RECIPE.lr * 2 / 3, RECIPE.lr / 3])
    other = config_of(
        PLAIN, 2, tmp_path / "other", init_from=str(tmp_path / "old"), keep_epochs=True, steps_per_epoch=5
    )
    with pytest.raises(ValueError, match="Set --steps_per_epoch 4"):
        run.simulate(other)


@pytest.mark.parametrize("options", [{}, RING | {"failures": "1@1"}], ids=["all alive", "failure"])
def test_short_epochs_use_every_sample_once_per_pass(tmp_path, samples_read, options):
    run.simulate(config_of(PLAIN, 2, tmp_path, {"accumulation": 2}, epochs=7, steps_per_epoch=2, **options))
    assert Counter(chain(*samples_read)) == dict.fromkeys(range(SAMPLES), 2)
    assert set(map(len, samples_read)) == {RECIPE.batch_size}


@pytest.mark.parametrize("kind", ["static", "lazy", "dirichlet", "dynamic"])
def test_every_order_continues_across_epochs(monkeypatch, kind):
    if kind == "lazy":
        monkeypatch.setattr(sampling, "MAX_SHUFFLED", 0)
    task = dataclasses.replace(own_recipes.task(PLAIN), labels=torch.arange(SAMPLES) % 2)
    data = DataConfig(batch_size=4, dirichlet=1.0 if kind == "dirichlet" else None)
    seen = []
    for epoch in range(5):
        batches = sampling.Batches(task, data, 1, 0, 1, is_shared=kind == "dynamic", length=24).indices(epoch)
        assert list(map(len, batches)) == [4] * 6
        seen += chain(*batches)
    first, second = seen[:SAMPLES], seen[SAMPLES : 2 * SAMPLES]
    assert sorted(first) == sorted(second) == list(range(SAMPLES))
    assert first != second


def test_a_whole_pass_may_end_with_fewer_batches(tmp_path, samples_read):
    run.simulate(config_of(PLAIN, 2, tmp_path, epochs=1, steps_per_epoch=0))
    assert sorted(chain(*samples_read)) == list(range(SAMPLES))
    assert log.read(tmp_path / "metrics.jsonl")[0]["step"] == 5


def test_a_graph_scales_and_limits_the_rates_of_a_scheduler(tmp_path):
    options = {"optimizer": OptimizerConfig("sgd"), "lr": LRScheduleConfig(base=1e-3), "log_every": 1}
    config = config_of(PLAIN, 32, tmp_path, {"accumulation": 1}, algorithm="auto", graph="ada:k0=8,gamma=3", **options)
    run.simulate(config)
    neighbors = setup.build(config, 32).scaling_neighbors(RECIPE.steps_per_epoch)
    assert neighbors(11) < neighbors(0) < 32
    expected = [1e-3 * min(neighbors(0) * (1 - step / 12), neighbors(step)) for step in range(12)]
    assert [record["step/lr"] for record in RECORDS if "step/lr" in record] == pytest.approx(expected)


def test_records_reach_the_callback_and_tensorboard_once(tmp_path):
    config = config_of(PLAIN, 2, tmp_path, log_every=3)
    with stopped_in_second_epoch():
        run.simulate(config)
    run.simulate(config)
    kinds = ["config" if "config" in record else ("epoch" in record, record["step"]) for record in RECORDS]
    assert kinds == ["config", (0, 3), (1, 4), "config", (0, 6), (1, 8), (0, 9), (0, 12), (1, 12), (0, 12)]
    assert RECORDS[-1]["merged/loss"] == json.loads((tmp_path / "merged.json").read_text())["loss"]
    assert RECORDS[0]["config"]["optimizer.group1.betas"] == (0.9, 0.95)
    assert RECORDS[0]["config"]["data.accumulation"] == 3
    assert all(isinstance(value, int | float) for record in RECORDS[4:] for value in record.values())
    events = EventAccumulator(str(tmp_path / "tensorboard" / "steps")).Reload()
    for name in ("loss", "lr", "gradient_norm", "samples_per_second"):
        expected = [record[f"step/{name}"] for record in RECORDS if "step/lr" in record]
        assert [event.step for event in events.Scalars(f"step/{name}")] == [3, 6, 9, 12]
        assert [event.value for event in events.Scalars(f"step/{name}")] == pytest.approx(expected)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("algorithm", ["allreduce", "gossip", "adpsgd"])
def test_steps_without_labels_are_no_divergence(tmp_path, algorithm):
    data = {"batch_size": 1, "accumulation": 1}
    run.simulate(config_of("adamw,linear,ignored", 4, tmp_path, data, algorithm=algorithm, log_every=1))
    assert any(math.isnan(record.get("step/loss", 0)) for record in RECORDS)
    assert all(0.5 < record["train_loss"] < 5 for record in log.read(tmp_path / "metrics.jsonl"))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("kinds", "builtin"), [(PLAIN, "adamw"), ("declared,linear,all", "sgd")])
def test_dbench_models_the_traffic_of_the_tasks_optimizer(tmp_path, kinds, builtin):
    own = config_of(kinds, 4, tmp_path / "own", **RING)
    named = config_of(kinds, 4, tmp_path / "named", **RING, optimizer=OptimizerConfig(builtin, clip_norm=0.0))
    own.optimizer.clip_norm = 0.0
    named.lr.base = 0.01
    assert budgets.Spending(own, 4, "bytes").within(3) == budgets.Spending(named, 4, "bytes").within(3)
    times = [modelled_time.model_times(runs.read(run.simulate(config)))[0] for config in (own, named)]
    assert times[0] == times[1]
    assert times[0][-1] > 0


def test_a_search_without_a_test_loss_goes_by_the_metric():
    metric = {"name": "error", "higher_is_better": False}
    better, worse = (runs.validation_score({"error": error}, metric, by="loss") for error in (0.1, 0.2))
    assert better > worse


FILE = """
import dataclasses, own_recipes, torch
from torch import optim
from hvd_gossip.tasks import Metric, Recipe

def task(folder):
    return dataclasses.replace(own_recipes.task("adamw,linear,all"), {})
"""


@pytest.mark.parametrize(
    ("change", "options", "message"),
    [
        ("optimizer=3", {}, "optimizer must be a function"),
        ("optimizer=lambda model, lr: [lr]", {}, "expected a torch.optim.Optimizer, but got list"),
        ("optimizer=lambda model: None", {}, "optimizer(model, lr) failed: TypeError"),
        ("optimizer=lambda model, lr: optim.LBFGS(model.parameters(), lr)", {}, "LBFGS needs a closure"),
        ("optimizer=lambda model, lr: optim.Adam(model.parameters())", {}, "ignores lr"),
        ("optimizer=lambda model, lr: optim.Adam([torch.ones(1)], lr)", {}, "only parameters of the model"),
        ('optimizer=own_recipes.OPTIMIZERS["lion"]', {"graph": "ring"}, "whether Lion normalizes gradients"),
        ("optimizer=lambda m, lr: [o := optim.SGD(m.parameters(), lr), setattr(o, 'step', id)][0]", {}, "was replaced"),
        ("optimizer=lambda m, lr: m.norm.bias.register_hook(abs) and optim.SGD(m.parameters(), lr)", {}, "hooks on"),
        ("scheduler=lambda optimizer, steps: None", {}, "expected an LRScheduler"),
        ("scheduler=lambda o, steps: optim.lr_scheduler.OneCycleLR(o, 0.1, steps)", {}, "ignores the optimizer's"),
        ("scheduler=lambda o, steps: optim.lr_scheduler.ReduceLROnPlateau(o, 'max')", {}, "lower metric is better"),
        ("scheduler=lambda o, _: optim.lr_scheduler.OneCycleLR(o, o.defaults['lr'], 2)", {}, "total_steps=2, but"),
        ("scheduler=lambda o, _: optim.lr_scheduler.LambdaLR(o, [1, 1, 1].__getitem__)", {}, "after 3 of 12 steps"),
        ("scheduler=lambda o, _: optim.lr_scheduler.StepLR(o, 7)", {"epochs": 60}, "negligible within 48 of 240"),
        ("scheduler=lambda o, _: optim.lr_scheduler.MultiStepLR(o, [3, 6])", {"epochs": 60}, "but takes 240 steps"),
        ("scheduler=lambda o, _: optim.lr_scheduler.PolynomialLR(o, 3)", {}, "total_iters=3, but takes 12"),
        ("scheduler=own_recipes.SCHEDULERS['plateau'], validation=None", {}, "must not follow the test set"),
        (
            "scheduler=own_recipes.SCHEDULERS['plateau'], test_loss=None, metric=Metric('x', lambda y, _: y[:, 0, 0])",
            {},
            "would follow the loss, but the model has none",
        ),
        ("log=lambda record: record['step']", {}, "log(record) failed: KeyError"),
        ("recipe=Recipe(weight_decay=0.1)", {}, "Recipe.weight_decay has no effect"),
        ("recipe=Recipe(warmup_epochs=0.1)", {}, "Recipe.warmup_epochs has no effect"),
        ("recipe=Recipe(accumulation=0)", {}, "recipe.accumulation must be a positive integer"),
        ("recipe=Recipe(steps_per_epoch=2.5)", {}, "recipe.steps_per_epoch must be an integer"),
        ("", {"optimizer.weight_decay": 0.1}, "--optimizer.weight_decay has no effect"),
        ("", {"optimizer.momentum": 0.5}, "only applies to sgd"),
        ("", {"optimizer.name": "sgd"}, "is meant for its own optimizer"),
        ("", {"lr.warmup_epochs": 1}, "--lr.warmup_epochs has no effect"),
        ("", {"steps_per_epoch": 10**12}, "at most 1,000,000,000 samples"),
        ("scheduler=None, validation=None", {"lr.decay": "task"}, "but it has none"),
    ],
)
def test_mistakes_get_one_line_before_training(tmp_path, capsys, change, options, message):
    (tmp_path / "own.py").write_text(FILE.format(change))
    options = {"task": str(tmp_path / "own.py"), "n": 2, "run": str(tmp_path / "run"), **options}
    with pytest.raises(SystemExit, match="2"):
        main(["simulate", *to_arguments(options)])
    [line] = capsys.readouterr().err.splitlines()
    assert message in line
    assert not log.read(tmp_path / "run" / "metrics.jsonl")


def simulate_file(tmp_path, change, *options):
    (tmp_path / "own.py").write_text(FILE.format(change))
    main(["simulate", "-n", "1", "--task", str(tmp_path / "own.py"), "--run", str(tmp_path / "run"), *options])


def test_class_weights_count_in_accumulation_and_in_the_test_loss(tmp_path):
    change = "loss=torch.nn.CrossEntropyLoss(torch.logspace(-1, 1, 7)), test_batch_size={}"
    for size, accumulation in ((8, 1), (2, 4)):
        (tmp_path / str(size)).mkdir()
        options = to_arguments({"data.batch_size": size, "data.accumulation": accumulation})
        simulate_file(tmp_path / str(size), change.format(size), *options)
    torch.testing.assert_close(weights(tmp_path / "2/run"), weights(tmp_path / "8/run"), rtol=0, atol=1e-5)
    parts, whole = (log.read(tmp_path / size / "run/metrics.jsonl")[-1]["loss"] for size in "28")
    assert parts == pytest.approx(whole, rel=1e-5)


def test_a_run_tells_of_omitted_parameters(tmp_path, capsys):
    simulate_file(tmp_path, "optimizer=own_recipes.by_name")
    assert (
        "2 tensors are frozen, because the optimizer leaves them out: norm.weight, norm.bias" in capsys.readouterr().out
    )


def test_the_stored_options_resume_the_run(tmp_path):
    with stopped_in_second_epoch():
        run.simulate(config_of(PLAIN, 2, tmp_path, log_every=1))
    main(["simulate", "--config", str(tmp_path / "config.yaml")])
    check_run(PLAIN, 2, tmp_path)
