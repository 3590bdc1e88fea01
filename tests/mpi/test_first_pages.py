"""The examples of the pages that a new reader meets first, on any number of ranks."""

from __future__ import annotations

import re
import sys
import textwrap

import pytest
import torch
from code_blocks import DOCS, examples, run_code, run_example

from hvd_gossip import torch as hvd


@pytest.fixture(autouse=True)
def _started_as_a_script(here, folder, monkeypatch):
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "argv", ["train.py"])


@pytest.mark.ranks(4, reason="Ada needs four replicas to change")
def test_the_script_for_ada_thins_out(here):
    hvd.init()
    model = torch.nn.Linear(2, 1)
    variables = {"hvd": hvd, "model": model, "epochs": 2, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1)}
    neighbors = []

    def train_one_epoch():
        optimizer = variables["optimizer"]
        optimizer.zero_grad()
        model(torch.ones(2)).backward()
        optimizer.step()
        neighbors.append(optimizer.gossip.traffic.neighbors - sum(neighbors))

    variables["train_one_epoch"] = train_one_epoch
    exec(examples("ada.rst")[0], variables)
    assert neighbors == [3, 2]


def check_checkpoint(variables: dict, path: str) -> None:
    """Check that rank 0 has saved the mean of all replicas."""
    hvd.barrier()
    saved = torch.load(path, weights_only=True)
    with hvd.averaged(variables["model"]) as model:
        assert all(torch.equal(value, saved[name]) for name, value in model.state_dict().items())


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_the_steps_of_the_tutorial_are_one_program(here, monkeypatch, algorithm):
    pytest.importorskip("sklearn")
    monkeypatch.setattr(sys, "argv", ["train.py", "--algorithm", algorithm])
    variables = run_code("tutorial.rst", *examples("tutorial.rst"))
    assert variables["accuracy"] > 0.9
    assert variables["distance"] == 0
    check_checkpoint(variables, "digits.pt")


@pytest.mark.ranks(4, reason="the tutorial shows the output of four ranks")
def test_the_tutorial_shows_what_its_script_prints(here, monkeypatch, capsys):
    pytest.importorskip("sklearn")

    def figures(text):
        return torch.tensor([list(map(float, row)) for row in re.findall(r"(\S+)%, consensus distance (\S+)", text)])

    monkeypatch.setattr(sys, "argv", ["train.py", "--graph=ring"])
    run_code("tutorial.rst", examples("tutorial.rst")[-1])
    printed = figures(hvd.broadcast_object(capsys.readouterr().out))
    # Another processor may round differently.
    torch.testing.assert_close(printed, figures((DOCS / "tutorial.rst").read_text()), rtol=0.02, atol=0.003)


@pytest.mark.exhaustive
@pytest.mark.parametrize("option", ["--graph=ada:k0=dense,over=5", "--algorithm=gossip", "--algorithm=auto"])
@pytest.mark.filterwarnings("ignore:.*Ada needs at least 4 replicas")
def test_the_resumed_tutorial_equals_the_uninterrupted_one(monkeypatch, option):
    pytest.importorskip("sklearn")

    def train(*arguments: str) -> dict:
        monkeypatch.setattr(sys, "argv", ["train.py", option, *arguments])
        return run_code("tutorial.rst", examples("tutorial.rst")[-1])

    uninterrupted = train()
    train("--epochs", "3")
    resumed = train("--resume")
    assert resumed["first_epoch"] == 4
    torch.testing.assert_close(resumed["model"].state_dict(), uninterrupted["model"].state_dict(), rtol=0, atol=0)


def test_a_script_of_distributed_data_parallel_after_its_changes():
    variables = run_example("distributed_data_parallel.rst")
    assert hvd.consensus_distance(variables["model"]) == 0
    with torch.no_grad():
        prediction = variables["model"](variables["inputs"])
    assert torch.nn.functional.mse_loss(prediction, variables["inputs"].sum(dim=1, keepdim=True)) < 0.01
    check_checkpoint(variables, "model.pt")


@pytest.mark.usefixtures("process_group")
@pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:Detected an existing checkpoint")
def test_the_sharded_script_trains_resumes_and_exports(here, folder):
    if here.size > 1 and here.size % 2:
        pytest.skip("the script needs replicas of two ranks")
    uninterrupted = run_code("sharding.rst", *examples("sharding.rst"))
    inputs = uninterrupted["inputs"].cpu()
    assert torch.nn.functional.mse_loss(uninterrupted["plain"](inputs), inputs.mean(dim=1, keepdim=True)) < 0.03
    # The second run finds the checkpoint of the first, and repeats only the steps after it.
    metadata = folder / "checkpoint" / ".metadata"
    saved_at = metadata.stat().st_mtime_ns
    resumed = run_code("sharding.rst", *examples("sharding.rst"))
    assert metadata.stat().st_mtime_ns == saved_at
    assert resumed["optimizer"].gossip.step_count == 30
    torch.testing.assert_close(resumed["plain"].state_dict(), uninterrupted["plain"].state_dict(), rtol=0, atol=0)


def test_the_concepts_show_what_their_example_prints(capsys):
    run_example("concepts.rst")
    printed = textwrap.indent(capsys.readouterr().out, "    ")
    assert printed in (DOCS / "concepts.rst").read_text()
