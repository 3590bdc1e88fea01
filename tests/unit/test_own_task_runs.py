"""Runs of a user's task file: its batches, its random numbers, edits, and the model that is left."""

import json
import shutil
import sys
import warnings
from pathlib import Path

import pytest
import torch
import yaml

from hvd_gossip import tasks
from hvd_gossip.cli.main import main
from hvd_gossip.dbench import execute, experiment_file, runs
from hvd_gossip.dbench.experiment import to_arguments
from hvd_gossip.dbench.report import groups
from hvd_gossip.tasks import ACCURACY, Metric
from hvd_gossip.tasks.source_files import changed_files, source_digests
from hvd_gossip.train.divergence import is_far_worse
from hvd_gossip.train.records import log
from hvd_gossip.train.records.checkpoint import complete_checkpoints, read_files

RELEASED = Path(__file__).parents[1] / "released"
TASK = """
import collections, random
import numpy as np, torch
from torch import nn
from torch.utils.data import TensorDataset
from hvd_gossip.tasks import Recipe, Task

x = torch.randn(41, 2)
y = (x[:, 0] > 0).long()
data = TensorDataset(x, y)
options = dict(recipe=Recipe(2, 4, weight_decay=0.0))

def network():
    return nn.Sequential(collections.OrderedDict(a=nn.Linear(2, 4), f=nn.ReLU(), b=nn.Linear(4, 4), c=nn.Linear(4, 2)))
{}
def task(folder):
    return Task("own", data, data, dict(net=network), "synthetic", **options)
"""


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    # Tests look at the task's module, which gets another name if an earlier test has left one of this name.
    monkeypatch.delitem(sys.modules, "own", raising=False)
    # An edit within a second would otherwise find the compiled file.
    monkeypatch.setattr(sys, "dont_write_bytecode", True)


def simulate(code="", run="run", **options):
    """Run the task with more code in its file, and return the records."""
    Path("own.py").write_text(TASK.format(code))
    main(["simulate", *to_arguments({"task": "own.py", "n": 2, "graph": "ring", "run": run, **options})])
    return log.read(Path(run, "metrics.jsonl"))


def refusal(capsys, code="", status=2, **options):
    with pytest.raises(SystemExit, match=str(status)):
        simulate(code, **options)
    [line] = capsys.readouterr().err.splitlines()
    return line


def model_with(forward, arguments="x", layers=""):
    return f"""
class Net(nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        {layers}
    def forward(self, {arguments}):
        linear = super().forward
        {forward}
network = Net
"""


# Batches

FORMS = {
    "dict with a scalar loss": (
        "data = [dict(x=a, target=b) for a, b in data]",
        "x, target",
        "return nn.functional.cross_entropy(linear(x), target)",
    ),
    "dict with logits": (
        "data = [dict(x=a.numpy(), label=int(b), name='a') for a, b in data]",
        "x",
        "return linear(x)",
    ),
    "whole dict": ("data = [dict(x=a, labels=b) for a, b in data]", "batch", "return dict(logits=linear(batch['x']))"),
    "dict as input": ("data = [(dict(x=a, y=a), b) for a, b in data]", "x, y", "return linear((x + y) / 2)"),
    "tuple as input": ("data = [((a, a), b) for a, b in data]", "x", "a, b = x; return linear((a + b) / 2)"),
    "longer tuple": ("data = TensorDataset(x, x, y)", "a, b", "return linear((a + b) / 2)"),
    "jagged": (
        "options['collate_fn'] = lambda rows: (torch.nested.nested_tensor([a.expand(1 + int(b), 2) for a, b in rows], "
        "layout=torch.jagged), torch.stack([b for _, b in rows]))",
        "x",
        "return linear(torch.stack([rows[0] for rows in x.unbind()]))",
    ),
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_batch_trains_the_same_model(form):
    code, arguments, forward = FORMS[form]
    expected = simulate(model_with("return linear(x)"), "plain")[-1]
    found = simulate(code + model_with(forward, arguments))[-1]
    assert found["metric"] == ("loss" if "scalar" in form else "accuracy")
    assert [found["loss"], found["train_loss"]] == pytest.approx([expected["loss"], expected["train_loss"]], rel=1e-5)


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (
            "data = [dict(image=a, label=b) for a, b in data]",
            "model(**batch) if forward takes its keys, here image, label",
        ),
        ("data = TensorDataset(x, y, y)", "all items of a tuple but the last are the model's arguments"),
        ("data = [dict(input=a) for a, b in data]", "Add the entry 'labels' to a dict, or give the Task a loss"),
        ("data = [dict(ids=[1] * (1 + i)) for i in range(9)]", "the entry 'ids' of sample 1 has shape (2,)"),
        ("data = [(object(), 1)] * 9", "give the Task a collate_fn"),
        ("options['test_batch_size'] = 0", "test_batch_size must be a positive integer"),
        ("calls = []" + model_with("calls.append(1); return linear(x) * len(calls)"), "state outside the model"),
    ],
)
def test_what_cannot_work_is_refused_with_the_rule(capsys, code, message):
    assert message in refusal(capsys, code)
    assert not Path("run").exists()


def test_a_tensor_that_the_model_does_not_take_gets_a_warning():
    with pytest.warns(UserWarning, match="forward does not take 'mask'"):
        simulate("data = [dict(input=a, mask=a, labels=b) for a, b in data]")


@pytest.mark.parametrize("condition", ["self.training", "self.training and (self.calls.add_(1) > 3)"])
def test_a_last_single_sample_does_not_reach_a_layer_that_runs_only_in_training(condition):
    layers = "self.norm = nn.BatchNorm1d(2); self.register_buffer('calls', torch.tensor(0))"
    records = simulate(model_with(f"return linear(self.norm(x) if {condition} else x)", layers=layers), n=1)
    assert records[0]["step"] == 10


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "code",
    [
        "data = TensorDataset(x, x); options['loss'] = nn.functional.mse_loss",
        "data = TensorDataset(x, x.softmax(1))",
        "data = TensorDataset(x[:, :, None].repeat(1, 1, 3), y[:, None].repeat(1, 3))\n"
        "network = lambda: nn.Conv1d(2, 2, 1)",
    ],
    ids=["regression", "soft labels", "segmentation"],
)
def test_the_default_metric_is_the_loss_where_accuracy_has_no_meaning(code):
    record = simulate(code)[-1]
    assert record["metric"] == "loss" and record["loss"] == pytest.approx(record["test_loss"])


@pytest.mark.sampled(2)
@pytest.mark.parametrize("layers", ["", "self.dropout = nn.GRU(1, 1)"], ids=["together", "one by one"])
def test_a_model_may_write_into_its_inputs(layers):
    options = {"n": 3, "probe_every": 1}
    expected = simulate(model_with("return linear(x - 1)", layers=layers), "plain", **options)[-1]
    found = simulate(model_with("return linear(x.sub_(1))", layers=layers), **options)[-1]
    assert found["loss_replicas"] == pytest.approx(expected["loss_replicas"], rel=1e-5)


def test_sparse_gradients_train_as_dense_ones():
    code = "data = TensorDataset(y[:, None], y); network = lambda: nn.EmbeddingBag(2, 2, sparse={})"
    sparse, dense = (simulate(code.format(flag), str(flag))[-1]["loss"] for flag in (True, False))
    assert sparse == pytest.approx(dense, rel=1e-5)


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (
            "own = np.random.default_rng(0); options['augment'] = lambda x, _: x + own.random()",
            "generator .* of its own",
        ),
        (model_with("self.training and self.bias.data.copy_(x.mean(0)); return linear(x)"), "differ under allreduce"),
    ],
)
def test_what_the_trainer_cannot_follow_gets_a_warning(code, message):
    with pytest.warns(UserWarning, match=message):
        simulate(code, algorithm="allreduce")


# Random numbers

NOISY = """
class Noisy:
    def __len__(self):
        return 40
    def __getitem__(self, index):
        return x[index] + {noise}, y[index]
data = Noisy()
"""
NOISES = ["np.random.randn()", "random.random()", "torch.randn(2)"]


@pytest.mark.sampled(4)
@pytest.mark.parametrize("noise", NOISES)
@pytest.mark.parametrize("place", ["dataset", "augment", "forward"])
def test_random_numbers_follow_the_replica_and_the_seed_and_resume_exactly(noise, place):
    drawn = f"(seen.append(float(torch.as_tensor({noise}).sum())) or seen[-1])"
    code = (
        "seen = []\n"
        + {
            "dataset": NOISY.format(noise=drawn),
            "augment": f"options['augment'] = lambda inputs, _: inputs + {drawn}",
            "forward": model_with(f"return linear(x + {drawn} if self.training else x)"),
        }[place]
    )
    last = []
    for seed in (1, 2):
        whole = simulate(code, f"run{seed}", seed=seed, merge=False, evaluate_every=2)
        # Each replica draws in each of its last steps, before the evaluation of the two and their mean.
        seen = sys.modules["own"].seen
        last += seen[-160:-80] if place == "dataset" else seen[-16:]
    assert len(set(last)) == len(last)
    shutil.rmtree("run2/checkpoints/epoch_00002")
    resumed = simulate(code, "run2", seed=2, merge=False, evaluate_every=2)
    assert [resumed[-1][name] for name in ("loss", "train_loss")] == [
        whole[-1][name] for name in ("loss", "train_loss")
    ]


# Edits


def test_the_code_of_a_task_file_includes_the_modules_beside_it():
    Path("parts").mkdir()
    files = {"own.py": "from parts import net", "parts/__init__.py": "", "parts/net.py": "from . import size"}
    for name, text in (files | {"parts/size.py": "WIDTH = 1", "unused.py": ""}).items():
        Path(name).write_text(text)
    before = source_digests(Path("own.py"))
    assert set(before) == {*files, "parts/size.py"}
    Path("parts/size.py").write_bytes(b"\xef\xbb\xbf'Sizes.'\r\n# the width\r\nWIDTH=1\r\n")
    assert source_digests(Path("own.py")) == before
    Path("parts/size.py").write_text("WIDTH = 2")
    assert changed_files(before, source_digests(Path("own.py"))) == ["parts/size.py"]


def test_an_edit_overwrites_nothing(capsys):
    simulate()
    model = Path("run/merged.pt").read_bytes()
    code = "nn = type(nn)('nn'); vars(nn).update(vars(torch.nn), ReLU=torch.nn.Tanh)"
    assert "run is finished, but own.py has changed" in refusal(capsys, code, merge=True)
    assert Path("run/merged.pt").read_bytes() == model
    shutil.rmtree("run/checkpoints/epoch_00002")
    with pytest.warns(UserWarning, match="remaining epochs use the new code"):
        simulate("more = 1")
    assert Path("run/merged.1.pt").read_bytes() == model
    [note] = runs.data_differences([runs.read(Path("run"))])
    assert note == "run: own.py has changed during the run, after 1 of its epochs"


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("model.c = nn.Linear(4, 3)", "'c.weight' was saved with shape (2, 4), but now has (3, 4)"),
        ("model.f = nn.PReLU()", "'f.weight' is only in the model"),
        ("model.b.requires_grad_(False)", "'b.bias' is frozen in only one"),
    ],
)
def test_a_model_that_no_longer_fits_gets_one_line(capsys, change, message):
    simulate()
    before = {path: path.read_bytes() for path in Path("run").rglob("*") if path.is_file()}
    assert message in refusal(
        capsys, f"old = network\ndef network():\n    model = old()\n    {change}\n    return model"
    )
    assert {path: path.read_bytes() for path in before} == before


def test_a_run_that_saved_nothing_starts_again_with_the_corrected_file(capsys):
    refusal(capsys, "data = data + [(x[0], 7)] * 9\ndata = torch.utils.data.Subset(data, range(50))")
    simulate()
    simulate()


def test_an_experiment_does_not_mix_versions_of_its_task_file():
    simulate(run="old/a-n2-s1")
    simulate("more = 1", run="old/a-n2-s2", seed=2)
    report = groups.gather(runs.read_all([Path("old")])[0])
    assert [len(group.runs) for group in report.groups] == [1, 1]
    assert any("own.py has changed between the runs" in note for note in report.missing)
    values = {"folder": "old", "implementations": {"a": {"graph": "ring"}}, "scales": [2], "seeds": [3]}
    Path("new.yaml").write_text(yaml.safe_dump(values | {"options": {"task": "own.py"}}))
    with pytest.raises(ValueError, match="own.py has changed since old/a-n2-s1 was trained"):
        execute.run(experiment_file.read(Path("new.yaml")))
    assert not Path("old/a-n2-s3").exists()


# Starting from another run

PROBE = "old = network\ndef network():\n    model = old()\n    model.a.requires_grad_(False)\n    return model"


def test_a_frozen_backbone_survives_runs_that_follow_each_other():
    simulate(run="first")
    simulate(PROBE, "probe", init_from="first")
    backbone = torch.load("first/merged.pt")["a.weight"]
    shutil.rmtree("first")
    shutil.rmtree("probe/checkpoints/epoch_00002")
    simulate(PROBE, "probe", init_from="first")
    simulate(PROBE, "longer", init_from="probe", keep_epochs=True, epochs=3, seed=9, n=3)
    torch.testing.assert_close(torch.load("longer/merged.pt")["a.weight"], backbone)


def test_a_continued_run_keeps_attributes_and_says_that_its_saved_model_lacks_them():
    code = model_with("self.steps += self.training; return linear(x) * self.steps", layers="self.steps = 1")
    with pytest.warns(UserWarning, match="does not get from load_state_dict"):
        simulate(code, "first")
        simulate(code, "longer", init_from="first", keep_epochs=True, epochs=3)
    state = torch.load("longer/checkpoints/epoch_00003/rank_00000.pt")["replicas"]["simulator"]
    assert state["changes"] == [{".": [["steps", 19]]}] * 2


def test_an_attribute_that_cannot_be_saved_is_named():
    with pytest.warns(UserWarning, match=r"attribute 'last' \(a Normal\)"):
        simulate(model_with("self.last = torch.distributions.Normal(x, 1); return linear(x)"))


# Results that are not to be trusted


def test_a_loss_that_explodes_but_stays_finite_has_diverged(capsys):
    code = model_with("return linear(x)") + "options['loss'] = lambda outputs, _: outputs.square().mean()"
    assert "exploded to" in refusal(capsys, code, 76, **{"lr.base": 3, "lr.decay": "none", "epochs": 3})
    assert log.read(Path("run/metrics.jsonl"))[-1]["diverged"]["loss"] > 1e4
    assert not Path("run/merged.pt").exists()


def test_a_run_that_ends_far_above_its_first_loss_gets_a_warning():
    code = model_with("self.calls += 1; return 0 * linear(x) + self.calls", layers="self.calls = 0")
    with pytest.warns(UserWarning, match="ends with a training loss of 46, although it began with 1"):
        simulate(code + "options['loss'] = lambda outputs, _: outputs.square().mean()", n=1, epochs=1, merge=False)


def test_an_average_of_meaningless_buffers_gets_a_warning():
    forward = "self.training and self.signs.copy_(x[:, 0].sum().sign() * torch.tensor([1, -1])); "
    forward += "return linear(x) * (2 * self.signs.abs() - 1)"
    code = model_with(forward, layers="self.register_buffer('signs', torch.ones(2))")
    with pytest.warns(UserWarning, match="far worse than its replicas"):
        simulate(code, n=4, epochs=4)


@pytest.mark.parametrize(
    ("metric", "averaged", "replicas", "samples", "expected"),
    [
        (ACCURACY, 0.34, 0.92, 256, True),
        (ACCURACY, 0.80, 0.92, 128, False),
        (ACCURACY, 0.80, 0.92, 10_000, True),
        (Metric("error", abs, higher_is_better=False), float("nan"), 1.0, 128, True),
        (Metric("error", abs, higher_is_better=False), 3.0, 1.0, 128, True),
        (Metric("error", abs, higher_is_better=False), 0.1, 1.0, 128, False),
    ],
)
def test_far_worse_allows_for_chance(metric, averaged, replicas, samples, expected):
    record = {metric.name: averaged, f"{metric.name}_mean": replicas, "replica_test_samples": samples}
    assert is_far_worse(record, metric) == expected


# The model that is left


def test_a_run_says_where_its_model_is_unless_it_leaves_none(capsys):
    simulate(merge=False)
    assert not Path("run/merged.pt").exists()
    for _ in range(2):
        simulate()
        assert "model: run/merged.pt\n" in capsys.readouterr().out
    assert not Path("run/merged.1.pt").exists()


def test_export_needs_no_task_and_keeps_older_files(capsys):
    simulate()
    expected = torch.load("run/merged.pt")
    Path("own.py").rename("moved.py")
    main(["export", "run", "--out", "copy.pt"])
    assert Path("copy.pt").read_bytes() == Path("run/merged.pt").read_bytes()
    Path("run/merged.json").rename("score.json")
    with pytest.warns(UserWarning, match="exported without a score.*no such file"):
        main(["export", "run"])
    assert "the previous merged.pt is now merged.1.pt" in capsys.readouterr().out
    torch.testing.assert_close(torch.load("run/merged.pt"), dict(expected))
    main(["export", "run", "--task", "moved.py", "--out", "model.pt"])
    assert json.loads(Path("model.json").read_text()) == pytest.approx(json.loads(Path("score.json").read_text()))


@pytest.mark.parametrize(
    ("words", "message"),
    [(["nothing"], "is not a run folder"), (["run", "--out", "."], "--out must be a file"), (["run"], "has neither")],
)
def test_export_refuses_in_one_line(capsys, words, message):
    simulate(keep_checkpoints=0, merge=False)
    with pytest.raises(SystemExit, match="2"):
        main(["export", *words])
    assert message in capsys.readouterr().err


STORED = [path.parents[2].relative_to(RELEASED) for path in sorted(RELEASED.glob("s*/*/checkpoints/*/manifest.json"))]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("run", dict.fromkeys(map(str, STORED)))
def test_every_stored_run_is_exported_for_its_own_class(monkeypatch, capsys, run):
    monkeypatch.chdir(shutil.copytree((RELEASED / run).parent, "stored"))
    run = Path(run).name
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*the data has changed")
        main(["export", run, "--out", "model.pt"])
    assert "merged: " in capsys.readouterr().out
    config = yaml.safe_load(Path(run, "config.yaml").read_text())
    tasks.load(config["task"]).models[config["model"]]().load_state_dict(torch.load("model.pt", weights_only=True))
    position, place = complete_checkpoints(Path(run, "checkpoints"))[-1]
    states = [state["replicas"] for state in read_files(place)]
    if "model" in states[0]:
        name, exported = next(iter(torch.load("model.pt").items()))
        torch.testing.assert_close(exported, sum(state["model"][name] for state in states) / len(states))
    if not position.step:
        # BatchNorm's statistics now come from all training samples.
        last = log.read(Path(run, "metrics.jsonl"))[position.epoch - 1]
        assert json.loads(Path("model.json").read_text())["loss"] == pytest.approx(last["loss"], rel=0.1)
