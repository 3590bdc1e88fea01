"""A user's own task in one file: trained like any other; mistakes in it are named."""

from __future__ import annotations

import json
import pickle
import sys
from pathlib import Path

import pytest
import torch

from hvd_gossip.tasks import load
from hvd_gossip.train import setup
from hvd_gossip.train.options import ClockConfig, DataConfig, TrainConfig
from hvd_gossip.train.records import log
from hvd_gossip.train.records.entries import ENTRIES
from hvd_gossip.train.run import simulate

LINE = (Path(__file__).with_name("scripts") / "line_task.py").read_text()


@pytest.fixture(autouse=True)
def search_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))


def written(folder: Path, text: str) -> str:
    path = folder / "line.py"
    path.write_text(text)
    return str(path)


def test_a_user_task_is_trained_and_judged_by_its_own_metric(tmp_path: Path) -> None:
    """Regression: the line is found, by every replica and by their mean."""
    run = tmp_path / "run"
    simulate(TrainConfig(task=written(tmp_path, LINE), n=4, run=str(run), progress="none"))
    first, *_, last = log.read(run / "metrics.jsonl")
    assert last["metric"] == "error" and len(last["error_replicas"]) == 4
    assert last["error"] < 1e-3 < first["error"]
    assert last["error_worst"] == max(last["error_replicas"])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("x = 1", r"must define a function task\(folder\)"),
        ("def task(): return 3", r"task\(folder\) failed: TypeError: .*argument"),
        ("def task(folder): raise ValueError('no data')", r"line\.py: task\(folder\) failed: ValueError: no data"),
        (LINE.replace("metric=squares", "judge=squares"), r"task\(folder\) failed: TypeError: .*judge"),
        ("def task(folder): return 3", r"must return an hvd_gossip\.tasks\.Task, but got int"),
        ("import nothing_like_this", "cannot be imported: ModuleNotFoundError"),
        ("import sys\nsys.exit(3)", r"SystemExit: 3 \(.*line\.py, line 2\)"),
        ("def task(folder:", "cannot be imported: SyntaxError"),
    ],
)
def test_mistakes_in_the_file_are_named(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        load(written(tmp_path, text))


def test_a_file_that_is_not_there_is_refused_before_anything_starts() -> None:
    with pytest.raises(ValueError, match=r"task nothing\.py: there is no such file"):
        setup.check(TrainConfig(task="nothing.py"), 4)


def test_models_and_shards_that_the_task_does_not_have_are_refused(tmp_path: Path) -> None:
    path = written(tmp_path, LINE)
    with pytest.raises(ValueError, match=r"unknown model 'cnn' of task .*: expected one of linear"):
        simulate(TrainConfig(task=path, model="cnn", n=2, run=str(tmp_path / "run"), progress="none"))
    with pytest.raises(ValueError, match="requires labels, but task 'line' has none. Remove the option"):
        simulate(
            TrainConfig(task=path, n=2, run=str(tmp_path / "run"), progress="none", data=DataConfig(dirichlet=0.1))
        )


CLASSES = (Path(__file__).with_name("scripts") / "classes_task.py").read_text()


def trained(folder: Path, parts: str, **options: object) -> dict:
    """Return the last record of a task with other parts than the usual ones."""
    folder.mkdir(exist_ok=True)
    options = {"n": 2, "run": str(folder / "run"), "progress": "none", **options}
    return log.read(simulate(TrainConfig(task=written(folder, CLASSES.format(parts)), **options)) / "metrics.jsonl")[-1]


@pytest.mark.parametrize(
    "dataset",
    [
        "Subset(data, range(20))",
        "Subset(data, range(7)) + Subset(data, np.arange(7, 20))",
        "StackDataset(x, y)",
        "list(zip(x.double().numpy(), y.int().numpy()))",
        "[[row, label] for row, label in zip(x.tolist(), y.tolist())]",
    ],
)
def test_any_dataset_of_torch_gives_the_same_batches(tmp_path: Path, dataset: str) -> None:
    task = load(written(tmp_path, CLASSES.format(f"train={dataset}")))
    for indices in ([4], [9, 2], [1, 19, 6]):
        torch.testing.assert_close(task.train.__getitems__(indices), task.test.__getitems__(indices), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        ("test=[]", "test set: the dataset is empty"),
        ("test=None", "test set: expected a dataset .* but got a NoneType"),
        ("train=Subset(data, [])", "training set: the dataset is empty"),
        ("train=DataLoader(data)", "Pass its dataset"),
        ("train=ChainDataset([])", "expected a dataset with __len__"),
        ("train=(x, y)", "sample 0 must be a pair .* but got a Tensor"),
        ("train=StackDataset(x=x, y=y)", r"training samples \(a dict is passed as model\(\*\*batch\)"),
        ("train=TensorDataset(x, y, y)", "all items of a tuple but the last"),
        ("train=[(x[0], 'cat')]", "the target of sample 0 must be a tensor .* but got a str"),
        ("train=[(x[0], 0), (x, 1)]", r"sample 1 has shape \(20, 2\)"),
        ("models=dict(a=nn.Linear(2, 2))", "functions that build a model"),
        ("models=dict(a=lambda: Branching(3, 2))", r"first test samples: RuntimeError.*line\.py, line 19"),
        ("metric=len", "metric must be an hvd_gossip"),
        ("metric=Metric('seconds', None)", "the metric name 'seconds' is already used"),
        ("metric=Metric('error', nn.functional.cross_entropy)", r"returned shape \(\) for 20 samples"),
        ("loss=lambda o, t, head=nn.Linear(2, 2): head(o).square().mean()", "2 tensors .* would not be trained"),
        ("recipe=Recipe(epochs=0)", "epochs"),
    ],
)
def test_parts_that_cannot_train_are_refused_before_the_run(tmp_path: Path, parts: str, message: str) -> None:
    with pytest.raises(ValueError, match=rf"line\.py.*{message}"):
        trained(tmp_path, parts)
    assert not (tmp_path / "run").exists()


@pytest.mark.sampled(4)
@pytest.mark.parametrize("model", ["Branching(2, 2)", "nn.LazyLinear(2)"])
@pytest.mark.parametrize("algorithm", ["dpsgd", "adpsgd"])
def test_ordinary_models_and_labels_train_with_other_options(tmp_path: Path, model: str, algorithm: str) -> None:
    parts = f"models=dict(a=lambda: {model}), labels=['cat', 'dog'] * 10, groups=np.arange(20), target=np.float32(1)"
    data = DataConfig(dirichlet=1.0, validation=0.2)
    trained(tmp_path / "a", parts, algorithm=algorithm, data=data, merge=True)
    assert trained(tmp_path / "b", parts, init_from=str(tmp_path / "a" / "run"))["loss"] < 2


@pytest.mark.parametrize("data", [DataConfig(dirichlet=1.0), DataConfig(validation=0.2)])
def test_labels_of_other_samples_are_refused(tmp_path: Path, data: DataConfig) -> None:
    with pytest.raises(ValueError, match="has 5 labels for 20 training samples"):
        trained(tmp_path, "labels=y[:5]", data=data)


def test_a_metric_may_be_named_loss_and_all_other_entries_are_known(tmp_path: Path) -> None:
    options = {"graph": "ada_feedback:target=0.1", "probe_every": 1, "clock": ClockConfig(ranks_per_node=2)}
    record = trained(tmp_path, "metric=Metric('loss', lambda _, t: 0.0 * t + 7)", n=4, merge=True, **options)
    for entries in (record, json.loads((tmp_path / "run" / "merged.json").read_text())):
        assert entries["loss"] == entries["loss_mean"] == 7 > entries["test_loss"]
        assert all(name.startswith(("loss", "test_loss")) for name in entries.keys() - ENTRIES)


@pytest.mark.parametrize("options", [{}, {"algorithm": "adpsgd"}, {"data": DataConfig(validation=0.1)}])
def test_nan_in_the_data_is_not_blamed_on_the_learning_rate(tmp_path, capsys, options) -> None:
    with pytest.raises(SystemExit):
        trained(tmp_path, "train=spoiled", **options)
    [line] = capsys.readouterr().err.splitlines()
    assert "training sample 13 has NaN in its input" in line and "lr.base" not in line


def test_a_label_without_a_class_is_told(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"^the loss function of task .*line\.py .* 7 is out of bounds"):
        trained(tmp_path, "train=data + [(x[0], 7)]")


def test_nan_in_the_test_set_is_told(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="test sample 13 has NaN"):
        trained(tmp_path, "test=spoiled")


@pytest.mark.parametrize("name", ["own.py", "my task-1.2.py", "random.py", "torch.py", "package/own.py"])
def test_each_file_finds_the_modules_beside_it_and_can_be_pickled(tmp_path: Path, name: str) -> None:
    for count in (5, 6):
        path = tmp_path / str(count) / name
        path.parent.mkdir(parents=True)
        path.with_name("helper.py").write_text(f"COUNT = {count}")
        if is_package := "/" in name:
            path.with_name("__init__.py").touch()
        path.write_text(f"from {'.' * is_package}helper import COUNT\n" + LINE.replace("64", "COUNT"))
        assert len(pickle.loads(pickle.dumps(load(str(path)).train)).x) == count
    assert sys.modules["torch"] is torch


def test_a_random_split_is_the_same_every_time(tmp_path: Path) -> None:
    path = written(tmp_path, CLASSES.format("train=random_split(data, [15, 5])[0]"))
    first = load(path).train.indices
    torch.rand(1)
    assert load(path).train.indices == first


def test_augmented_replicas_are_merged_after_a_death_in_the_last_epoch(tmp_path: Path) -> None:
    parts = "models=dict(a=lambda: nn.BatchNorm1d(2)), augment=lambda x, generator: x"
    trained(tmp_path, parts, failures="1@1", merge=True)
    assert (tmp_path / "run" / "merged.pt").exists()
