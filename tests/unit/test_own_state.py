"""A run takes over the moments of an optimizer whose `state_dict` has a format of its own."""

import dataclasses
import sys

import pytest
import torch
from own_recipes import RECORDS, config_of, weights
from plain_training import stopped_in_second_epoch

from hvd_gossip.train import run
from hvd_gossip.train.backends.own_state import OwnStateMean
from hvd_gossip.train.export import export
from hvd_gossip.train.options import LRScheduleConfig

RING = {"algorithm": "dpsgd", "graph": "ring"}
FILE = """
import dataclasses, own_recipes, torch
from torch import nn

def task(folder):
    given = own_recipes.task(folder)
    model = lambda: nn.Sequential(nn.Embedding(7, 5), nn.Linear(5, 5), nn.Linear(5, {width}), nn.Linear({width}, 7))
    loss = lambda logits, labels: nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())
    return dataclasses.replace(given, models={{"tagger": model}}, loss=loss)
"""


@pytest.fixture(autouse=True)
def _new_records(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    RECORDS.clear()


def continued(folder, optimizer, **options):
    """Return the weights of two replicas that have started from four different ones, at another learning rate."""
    kinds = f"{optimizer},linear,all"
    run.simulate(config_of(kinds, 4, folder / "old", epochs=1, **RING))
    options |= {"init_from": str(folder / "old"), "lr": LRScheduleConfig(base=0.005)}
    return weights(run.simulate(config_of(kinds, 2, folder / "new", epochs=1, **RING, **options)))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("optimizer", ["nested", "listed", "delegating"])
def test_any_format_gives_the_model_of_the_standard_one(tmp_path, optimizer):
    expected = continued(tmp_path / "standard", "standard")
    torch.testing.assert_close(continued(tmp_path / "own", optimizer), expected, rtol=0, atol=1e-6)


def test_an_elastic_resize_keeps_the_moments_of_joined_optimizers(tmp_path):
    # With allreduce, an epoch of 2 replicas has the global batches of 4 if theirs are twice as large.
    kinds = "joined,linear,all"
    run.simulate(config_of(kinds, 4, tmp_path / "whole"))
    with stopped_in_second_epoch():
        run.simulate(config_of(kinds, 4, tmp_path / "parts", elastic=True))
    options = {"init_from": str(tmp_path / "parts"), "keep_epochs": True, "elastic": True}
    folder = run.simulate(config_of(kinds, 2, tmp_path / "resized", {"batch_size": 4}, **options))
    torch.testing.assert_close(weights(folder), weights(tmp_path / "whole"), rtol=0, atol=2e-5)


def with_wider_layer(folder, optimizer):
    folder.mkdir()
    for width, options in ((3, {}), (4, {"init_from": str(folder / "3")})):
        (folder / f"width{width}.py").write_text(FILE.format(width=width))
        config = config_of(f"{optimizer},linear,all", 2, folder / str(width), epochs=1, **options)
        run.simulate(dataclasses.replace(config, task=str(folder / f"width{width}.py")))
    return weights(folder / "4")


@pytest.mark.filterwarnings("ignore:.*newly initialized")
def test_only_new_layers_start_without_moments(tmp_path):
    expected = with_wider_layer(tmp_path / "standard", "standard")
    torch.testing.assert_close(with_wider_layer(tmp_path / "nested", "nested"), expected, rtol=0, atol=1e-6)
    with pytest.warns(UserWarning, match="The state of Listed starts anew"):
        with_wider_layer(tmp_path / "listed", "listed")


def test_an_export_has_the_evaluation_weights_of_an_optimizer_with_its_own_format(tmp_path):
    run.simulate(config_of("nested modes,linear,all", 2, tmp_path / "run"))
    exported = torch.load(export(tmp_path / "run", tmp_path / "exported.pt"))
    torch.testing.assert_close(dict(exported), weights(tmp_path / "run"), rtol=0, atol=1e-5)


def test_only_moments_are_averaged_and_only_over_the_replicas_that_have_them():
    mean = OwnStateMean()
    ones = torch.ones(3)
    mean.add({"state": {0: {"m": ones, "step": torch.tensor(1.0)}}, "basis": torch.eye(2), "late": None}, [(3,), ()])
    second = {0: {"m": 3 * ones, "step": torch.tensor(2.0)}, 1: {"m": 5 * ones}}
    mean.add({"state": second, "basis": -torch.eye(2), "late": (ones,), "hvd_gossip": {}}, [(3,), ()])
    state = {0: {"m": 2 * ones, "step": torch.tensor(1.0)}, 1: {"m": 5 * ones}}
    torch.testing.assert_close(mean.result(), {"state": state, "basis": torch.eye(2), "late": (ones,)})
