"""The loss and the metrics of a task file are those that plain PyTorch computes for the whole test set."""

import json
import math
import shutil
import sys
from pathlib import Path

import pytest
import torch
from pretended_cuda import pretended_cuda
from torch.nn import functional as F

from hvd_gossip.cli.main import main
from hvd_gossip.migrations.runs import Conventions
from hvd_gossip.train.records import run_folder
from hvd_gossip.utils.seeding import Seeds

from .test_own_task_runs import in_a_folder, model_with, refusal, simulate  # noqa: F401

DICTS = "data = [dict(x=a, labels=b) for a, b in data]\n"
CROSS_ENTROPY = "each = nn.functional.cross_entropy(linear(x), labels, reduction='none'); "


def merged():
    """Return the task file's module, its saved model in evaluation mode, and the record of that."""
    own = sys.modules["own"]
    model = own.network().eval()
    model.load_state_dict(torch.load("run/merged.pt"))
    return own, model.requires_grad_(False), json.loads(Path("run/merged.json").read_text())


# Metrics

RARE = """
from torchmetrics import MetricCollection
from torchmetrics.classification import *
from hvd_gossip.tasks import ACCURACY, Metric
x = x[x[:, 0].argsort()]
y = (x[:, 0] + x[:, 1] + torch.randn(41) > 1).long()
y[:4] = 0
data = TensorDataset(x, y)
options['test_batch_size'] = 4
"""
PAIRS = """
class Pairs:
    higher_is_better = True
    def reset(self):
        self.scores = {0: [], 1: []}
    def update(self, logits, labels):
        for score, label in zip((logits[:, 1] - logits[:, 0]).tolist(), labels.tolist()):
            self.scores[label].append(score)
    def compute(self):
        wins = [a > b for a in self.scores[1] for b in self.scores[0]]
        return dict(auc=sum(wins) / len(wins), pairs=len(wins))
"""


@pytest.mark.sampled(2)
@pytest.mark.parametrize("n", [2, 10])
@pytest.mark.filterwarnings("ignore:The recipe of task")
def test_several_metrics_are_those_of_the_whole_test_set(capsys, n):
    pytest.importorskip("torchmetrics")
    scikit = pytest.importorskip("sklearn.metrics")
    metrics = "auc=MulticlassAUROC(2), f1=MulticlassF1Score(2), hits=ACCURACY, own=Pairs(), "
    metrics += "table=MulticlassConfusionMatrix(2)"
    last = simulate(f"{RARE}{PAIRS}options['metric'] = dict({metrics})", n=n)[-1]
    own, model, record = merged()
    logits = model(own.x)
    expected = {
        "auc": scikit.roc_auc_score(own.y, logits.softmax(1)[:, 1]),
        "f1": scikit.f1_score(own.y, logits.argmax(1), average="macro"),
        "hits": scikit.accuracy_score(own.y, logits.argmax(1)),
    }
    expected["own_auc"] = expected["auc"]
    main(["export", "run", "--out", "model.pt"])
    for found in (last, record, json.loads(Path("model.json").read_text())):
        assert {name: found[name] for name in expected} == pytest.approx(expected)
        assert found["table"] == scikit.confusion_matrix(own.y, logits.argmax(1)).tolist()
        assert found["other_metrics"] == ["f1", "hits", "own_auc", "own_pairs", "table"]
    assert len(last["auc_replicas"]) == n and last["auc_worst"] == min(last["auc_replicas"])
    assert capsys.readouterr().out.count(f"f1 {expected['f1']:.4g}, hits {100 * expected['hits']:.2f} %") >= 3
    assert b"own_auc/averaged model" in next(Path("run/tensorboard").iterdir()).read_bytes()


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("metric", "names"),
    [
        ("MulticlassAUROC(2)", ["MulticlassAUROC"]),
        ("Pairs()", ["auc", "pairs"]),
        ("MetricCollection(dict(a=MulticlassAUROC(2), b=MulticlassF1Score(2)), prefix='my_')", ["my_a", "my_b"]),
        ("dict(all=MetricCollection(dict(a=MulticlassAUROC(2), b=MulticlassF1Score(2))))", ["all_a", "all_b"]),
    ],
)
def test_the_first_entry_judges_the_run(metric, names):
    pytest.importorskip("torchmetrics")
    last = simulate(f"{RARE}{PAIRS}options['metric'] = {metric}", **{"data.validation": 0.5})[-1]
    assert [last["metric"], *last.get("other_metrics", ())] == names
    assert run_folder.read_about(Path("run"))["task"]["metric"] == {
        "name": names[0],
        "higher_is_better": True,
        "unit": "",
    }


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("del Pairs.higher_is_better; metric = Pairs()", "Set higher_is_better = True or False"),
        ("metric = Pairs", "but got type"),
        ("metric = {}", "but got dict"),
        ("metric = dict(a=ACCURACY, seconds=ACCURACY)", "'seconds' is already used"),
        ("metric = dict(a=ACCURACY, a_mean=ACCURACY)", "'a_mean' is already used"),
        ("metric = dict(a=Pairs(), a_auc=ACCURACY)", "two metrics have the name 'a_auc'"),
        ("metric = MulticlassF1Score(2, average=None)", "must be a single number"),
        ("metric = BinaryAUROC()", "the metric 'BinaryAUROC' failed"),
        ("metric = dict(a=ACCURACY, b=Metric('b', lambda o, t: o[:, :1] - t))", "returned shape (4, 4) for 4 samples"),
        ("metric = ACCURACY; options['loss'] = nn.CrossEntropyLoss(reduction='none')", "returned shape (4,)"),
    ],
)
def test_a_metric_that_cannot_work_is_refused(capsys, code, message):
    pytest.importorskip("torchmetrics")
    assert message in refusal(capsys, f"{RARE}{PAIRS}{code}\noptions['metric'] = metric")
    assert not Path("run").exists()


def test_metrics_follow_the_model_to_its_gpu(monkeypatch):
    pytest.importorskip("torchmetrics")
    code = f"{RARE}options['metric'] = dict(f1=MulticlassF1Score(2, validate_args=False), hits=ACCURACY)"
    expected = simulate(code, "cpu")[-1]
    with pretended_cuda(monkeypatch):
        found = simulate(code, device="cuda")[-1]
    assert [found["f1"], found["hits"]] == pytest.approx([expected["f1"], expected["hits"]])


def test_seeds_include_the_generator_of_a_gpu(monkeypatch):
    calls = []
    with pretended_cuda(monkeypatch), monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "manual_seed", lambda seed: calls.append((torch.cuda.current_device(), seed)))
        patch.setattr(torch.cuda, "get_rng_state", str)
        patch.setattr(torch.cuda, "set_rng_state", lambda state, device: calls.append(state))
        with Seeds(1, device=torch.device("cuda:1")).use(2):
            assert calls == [(1, torch.initial_seed())]
    assert calls[1:] == ["cuda:1"]


# The loss of a model

OWN_LOSSES = {
    "shape [1]": "return dict(loss=each.mean().view(1), logits=linear(x))",
    "per sample": "return dict(loss=each, logits=linear(x))",
    "bare per sample": "return each",
    "first of a tuple": "return each.mean().view(1), linear(x)",
    "longer tuple": "return each.mean(), linear(x), None",
    "last of a tuple": "return linear(x), each.mean()",
    "dict of losses": "return dict(a=each.mean() / 4, b=each.mean() * 0.75)",
    "nested dict": "return dict(loss=dict(a=each / 2, b=each / 2), logits=linear(x))",
    "other form in evaluation": "return each.mean() if self.training else (each.mean(), linear(x))",
}
HIDDEN = """
class Wrapper(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = Net()
    def forward(self, *args, **kwargs):
        return self.inner(*args, **kwargs)
data = [dict(x=sample['x'], label=sample['labels']) for sample in data]
"""
DOUBLED = "options['loss'] = lambda outputs, labels: 2 * nn.functional.cross_entropy(outputs, labels)"


def losses(record):
    return [record.get("test_loss", record["loss"]), record["train_loss"]]


@pytest.mark.sampled(4)
@pytest.mark.parametrize("form", OWN_LOSSES)
def test_the_loss_of_a_model_is_used_in_any_form(form):
    expected = simulate(model_with("return linear(x)") + DOUBLED, "plain")[-1]
    found = simulate(DICTS + model_with(f"{CROSS_ENTROPY}each = 2 * each; {OWN_LOSSES[form]}", "x, labels"))[-1]
    assert losses(found) == pytest.approx(losses(expected), rel=1e-5)
    assert found.get("accuracy") == (expected["accuracy"] if "linear(x)" in OWN_LOSSES[form] else None)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("wrapper", ["Wrapper", "lambda: torch.compile(Net(), backend='eager')"])
@pytest.mark.parametrize("others", ["", ", **others"])
def test_a_wrapper_does_not_hide_the_name_of_the_labels(wrapper, others):
    expected = simulate(model_with("return linear(x)") + DOUBLED, "plain", n=1)[-1]
    forward = "return dict(logits=linear(x), loss=None if labels is None else 2 * F.cross_entropy(linear(x), labels))"
    model = model_with(forward, f"x, labels=None{others}")
    found = simulate(f"from torch.nn import functional as F\n{DICTS}{model}{HIDDEN}network = {wrapper}", n=1)[-1]
    assert losses(found) == pytest.approx(losses(expected), rel=1e-5)


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("data = TensorDataset(x, (x > 0).float())", "cross entropy needs logits"),
        ("data = TensorDataset(x, x[:, :1]); network = lambda: nn.Linear(2, 1)", "cross entropy needs logits"),
        (DICTS + model_with("return linear(x)[:, 0]", "x, **others"), "cross entropy needs logits"),
        (model_with("return dict(logits=linear(x), aux_loss=self.bias.sum())"), "'aux_loss' beside its predictions"),
        (model_with("return linear(x), self.bias.sum()"), "the model returns no loss"),
        (model_with("return dict(a=linear(x).sum()) if self.training else list(x)"), "Give the Task a metric"),
        (
            "scale = torch.ones((), requires_grad=True); options['min_batch_size'] = 2\n"
            "options['loss'] = lambda outputs, labels: nn.functional.cross_entropy(scale * outputs, labels)",
            "1 tensors that require a gradient",
        ),
    ],
    ids=[
        "several labels",
        "regression",
        "labels are swallowed",
        "part of a loss",
        "part in a tuple",
        "no metric",
        "learnable tensor",
    ],
)
def test_a_loss_is_not_guessed(capsys, code, message):
    assert message in refusal(capsys, code)
    assert not Path("run").exists()


def test_a_model_may_take_only_one_sample_or_its_labels_in_a_longer_tuple():
    options = {"data.batch_size": 1, "epochs": 1}
    expected = simulate(model_with("return linear(x)"), "plain", **options)[-1]
    code = "data = TensorDataset(x, y, y); options['test_batch_size'] = 1"
    model = model_with(f"x = x.view(1, 2); {CROSS_ENTROPY}return each, linear(x)", "x, labels")
    assert losses(simulate(code + model, **options)[-1]) == pytest.approx(losses(expected), rel=1e-5)


def test_a_misspelled_key_gets_a_warning_in_spite_of_kwargs():
    code = "data = [dict(x=a, {}=torch.ones(2), labels=b) for a, b in data]"
    code += model_with("return linear(x * others.get('mask', 1))", "x, **others")
    simulate(code.format("mask"), "right")
    with pytest.warns(UserWarning, match="forward does not take 'maks'"):
        simulate(code.format("maks"))


DETECTOR = """
from hvd_gossip.tasks import Metric
data = [(a.expand(1 + index % 3, 2), dict(boxes=2 * a)) for index, a in enumerate(x)]
options['collate_fn'] = lambda samples: {collate}
errors = lambda found, targets: torch.stack([(a['boxes'] - b['boxes']).abs().mean() for a, b in zip(found, targets)])
options['metric'] = Metric('error', errors, higher_is_better=False)
options['recipe'] = Recipe(8, 4, weight_decay=0.0)
class Detector(nn.Linear):
    def forward(self, images, targets=None):
        boxes = super().forward(torch.stack([image.mean(0) for image in images]))
        if not self.training:
            return [dict(boxes=row) for row in boxes]
        squares = (boxes - torch.stack([target['boxes'] for target in targets])).square().mean(0)
        return dict(left=squares[0], right=squares[1])
network = lambda: Detector(2, 2)
"""


@pytest.mark.sampled(4)
@pytest.mark.parametrize("collate", ["tuple(zip(*samples))", "tuple(zip(*[(a, b, b) for a, b in samples]))"])
@pytest.mark.parametrize("loss", ["", "options['loss'] = lambda outputs, _: sum(outputs.values())"])
def test_a_detector_has_losses_in_training_and_a_score_in_evaluation(collate, loss):
    code = DETECTOR.format(collate=collate) + loss
    last = simulate(code)[-1]
    own, model, record = merged()
    images, targets = zip(*own.data, strict=True)
    assert record["error"] == pytest.approx(own.errors(model(images), targets).mean().item(), rel=1e-5)
    assert record["error"] < 0.2
    assert not {"loss", "loss_replicas", "loss_mean"} & {*last, *record}
    shutil.rmtree("run/checkpoints/epoch_00008")
    assert simulate(code)[-1]["error_replicas"] == last["error_replicas"]


# Ignored labels

IGNORING = """
test_labels = y.masked_fill((torch.arange(41) < 6) | (torch.arange(41) % 5 == 0), {index})
def task_with(name, train, test, *others, **options):
    return Whole(name, train, TensorDataset(x, test_labels), *others, **options)
Whole, Task = Task, task_with
options['test_batch_size'] = 4
"""
MASKED = "lambda o, t: (nn.functional.cross_entropy(o, t % 2, reduction='none') * (t < 2)).sum() / (t < 2).sum()"


@pytest.mark.sampled(5)
@pytest.mark.parametrize("n", [2, 10])
@pytest.mark.filterwarnings("ignore:The recipe of task")
@pytest.mark.parametrize(
    ("index", "loss"),
    [
        (-100, "nn.functional.cross_entropy"),
        (255, "nn.CrossEntropyLoss(ignore_index=255)"),
        (-1, "lambda o, t: nn.functional.nll_loss(o.log_softmax(1), t, ignore_index=-1)"),
        (7, MASKED),
    ],
)
def test_ignored_labels_count_for_nothing(n, index, loss):
    last = simulate(f"{IGNORING.format(index=index)}options['loss'] = {loss}", n=n)[-1]
    own, model, record = merged()
    counts = own.test_labels != index
    logits = model(own.x)[counts]
    assert record["loss"] == pytest.approx(F.cross_entropy(logits, own.y[counts]).item(), rel=1e-5)
    assert record["accuracy"] == pytest.approx((logits.argmax(1) == own.y[counts]).double().mean().item())
    assert all(map(math.isfinite, last["loss_replicas"]))


def test_a_batch_that_a_loss_masks_by_hand_counts_for_nothing():
    metric = "\nfrom hvd_gossip.tasks import Metric; options['metric'] = Metric('first', lambda o, t: o[:, 0])"
    weight = "\nfrom hvd_gossip.tasks import BatchWeight; options['batch_weight'] = BatchWeight(ignore_index=7)"
    simulate(f"{IGNORING.format(index=7)}test_labels[4:] = y[4:]\noptions['loss'] = {MASKED}{metric}{weight}")
    own, model, record = merged()
    assert record["loss"] == pytest.approx(F.cross_entropy(model(own.x[4:]), own.y[4:]).item(), rel=1e-5)


@pytest.mark.parametrize("result", ["logits", "nn.functional.cross_entropy(logits, labels)"])
def test_outputs_that_are_nan_show_in_the_test_loss(result):
    forward = f"logits = linear(x) + (torch.nan if len(x) == 5 and not self.training else 0); return {result}"
    with pytest.warns(UserWarning, match="the evaluation is not finite"):
        last = simulate(DICTS + "options['test_batch_size'] = 36" + model_with(forward, "x, labels"))[-1]
    assert last["loss"] is None


LANGUAGE = """
from torchmetrics.text import Perplexity
from transformers import GPT2Config, GPT2LMHeadModel
class NextToken(Perplexity):
    def update(self, logits, labels):
        super().update(logits[:, :-1], labels[:, 1:])
ids = torch.randint(12, (41, 8))
labels = ids.masked_fill(torch.arange(8) > 1 + torch.arange(41)[:, None] // 6, -100)
data = [dict(input_ids=a, labels=b) for a, b in zip(ids, labels)]
sizes = dict(vocab_size=12, n_positions=8, n_embd=8, n_layer=1, n_head=2)
network = lambda: GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
options['metric'] = dict(perplexity=NextToken(ignore_index=-100))
"""


def test_loss_and_perplexity_are_means_over_all_predicted_tokens():
    pytest.importorskip("torchmetrics")
    pytest.importorskip("transformers")
    simulate(LANGUAGE)
    own, model, record = merged()
    loss = model(own.ids, labels=own.labels).loss.item()
    assert [record["loss"], record["perplexity"]] == pytest.approx([loss, math.exp(loss)], rel=1e-5)


# Dtypes and shapes

NARROW = {
    "all": (model_with("return linear(x.to(self.weight.dtype))") + "network = lambda: Net().bfloat16()", 0),
    "inputs too": ("data = TensorDataset(x.bfloat16(), y); network = lambda: nn.Linear(2, 2).bfloat16()", 0),
    "frozen layer that cannot mix": (
        "data = TensorDataset(x.half(), y)\n"
        "network = lambda: nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2)).half()",
        0,
    ),
    "frozen layer that can": (
        model_with(
            "return linear(self.a(x.bfloat16()).float())", layers="self.a = nn.Linear(2, 2).requires_grad_(False)"
        )
        + "network = lambda: Net().bfloat16()",
        2,
    ),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("case", NARROW)
def test_trained_parameters_are_float32(case):
    code, frozen = NARROW[case]
    records = simulate(code)
    assert records[1]["train_loss"] < records[0]["train_loss"]
    narrow = [name for name, value in torch.load("run/merged.pt").items() if value.element_size() == 2]
    assert narrow == ["a.weight", "a.bias"][:frozen]


def test_a_stored_run_keeps_its_16_bit_parameters(monkeypatch):
    code, _ = NARROW["all"]
    with monkeypatch.context() as patch:
        patch.setattr(Conventions, "trains_in_float32", False)
        whole = simulate(code)
    about = run_folder.read_about(Path("run"))
    del about["epoch_samples"]
    run_folder.write_about(Path("run"), about)
    shutil.rmtree("run/checkpoints/epoch_00002")
    assert simulate(code)[-1]["loss_replicas"] == whole[-1]["loss_replicas"]
    main(["export", "run", "--out", "model.pt"])
    assert torch.load("model.pt")["weight"].dtype == torch.bfloat16


def test_samples_are_counted_by_their_indices():
    expected = simulate(model_with("return linear(x)"), "plain")[-1]
    pack = "options['collate_fn'] = lambda rows: dict(zip(('x', 'labels'), (torch.stack(c)[None] for c in zip(*rows))))"
    found = simulate(pack + model_with("return nn.functional.cross_entropy(linear(x[0]), labels[0])", "x, labels"))[-1]
    assert losses(found) == pytest.approx(losses(expected), rel=1e-5)
    assert found["test_samples"] == 41
