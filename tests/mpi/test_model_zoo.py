"""Models that we did not write give plain PyTorch's result on ranks, simulated, resumed and exported."""

import importlib.util

import model_zoo
import pytest
import torch
from plain_training import check_model, recalibrated, stopped_in_second_epoch, train_plainly, zoo_config

from hvd_gossip.train import run
from hvd_gossip.train.export import export
from hvd_gossip.train.process_group import from_first
from hvd_gossip.train.records import log

ZOO = [
    "FrozenNorm+frozen+Tied+dropout+SharedNorm+TrainingOnlyNorm+InPlace",
    "Reassigned+Conditional+norm+Teacher+ExtraState+Cache",
    "norm+WarmUp+LayerDrop+spectral+Clamped+Listed+Masked+Hooked+Recomputed",
    "Scripted+Resized+norm",
    "two inputs",
    "packed",
    "wrapped loss",
    "detector",
    "one row",
    "bfloat16",
    "timm",
    "gpt2",
    "bert",
]
LIBRARIES = {"gpt2": ("transformers", "datasets"), "bert": ("transformers",)}


def skip_without_libraries(name):
    try:
        if name == "timm":
            model_zoo.import_timm()
    except ImportError:
        pytest.skip("timm is not installed")
    if missing := [library for library in LIBRARIES.get(name, ()) if not importlib.util.find_spec(library)]:
        pytest.skip(f"{missing[0]} is not installed")


def losses(folder):
    records = log.read(folder / "metrics.jsonl")
    name = "loss" if "loss" in records[0] else records[0]["metric"]
    return [
        x
        for r in records
        for x in (r[name], r["consensus_distance"], *r["train_loss_replicas"], *r[f"{name}_replicas"])
    ]


@pytest.mark.sampled(7)
@pytest.mark.parametrize("name", ZOO)
def test_a_model_trains_as_in_plain_pytorch(here, folder, name):
    skip_without_libraries(name)
    n = here.size

    def train(part):
        return run.build_trainer(zoo_config(name, n, folder / part), here).run()

    train("ranks")
    with stopped_in_second_epoch():
        train("ranks resumed")
    train("ranks resumed")

    def compare():
        run.simulate(zoo_config(name, n, folder / "simulated"))
        with stopped_in_second_epoch():
            run.simulate(zoo_config(name, n, folder / "simulated resumed"))
        run.simulate(zoo_config(name, n, folder / "simulated resumed"))
        expected = recalibrated(name, n, train_plainly(name, n))
        for kind in ("ranks", "simulated"):
            check_model(name, folder / kind / "merged.pt", expected, 1e-6)
            check_model(name, folder / f"{kind} resumed/merged.pt", torch.load(folder / kind / "merged.pt"), 0)
            check_model(name, export(folder / kind, folder / f"{kind}.pt"), expected, 1e-6)
            assert losses(folder / f"{kind} resumed") == losses(folder / kind)
        assert losses(folder / "simulated") == pytest.approx(losses(folder / "ranks"), rel=1e-6, abs=1e-9)

    from_first(here, compare)
