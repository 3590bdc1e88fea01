"""`--optimizer.name` takes the optimizers of torch.optim."""

import copy

import pytest
import torch
from torch import nn

from hvd_gossip.cli.main import main
from hvd_gossip.train.optimizers import UNFIT, check_optimizer, create_optimizer, kinds
from hvd_gossip.train.options import OptimizerConfig
from hvd_gossip.train.records import log


def steps(model, *optimizers):
    for _ in range(3):
        model.zero_grad()
        model(torch.ones(2, 4)).square().sum().backward()
        for optimizer in optimizers:
            optimizer.step()
    return list(model.parameters())


@pytest.mark.parametrize("name", sorted(kinds().keys() - UNFIT.keys() - {"muon", "sgd"}))
def test_a_name_gives_pytorchs_optimizer(name):
    check_optimizer(config := OptimizerConfig(name=name))
    assert type(create_optimizer(config, nn.Linear(4, 3).parameters(), 0.1)).__name__.lower() == name


@pytest.mark.skipif("muon" not in kinds(), reason="this PyTorch has no Muon")
def test_muon_takes_the_matrices_and_adamw_the_rest_also_after_a_restart():
    ours, config = nn.Linear(4, 3), OptimizerConfig(name="muon", weight_decay=0.1)
    theirs, first = copy.deepcopy(ours), create_optimizer(config, ours.parameters(), 0.01)
    steps(ours, first)
    (second := create_optimizer(config, ours.parameters(), 0.5)).load_state_dict(first.state_dict())
    muon = torch.optim.Muon([theirs.weight], 0.01, 0.1, adjust_lr_fn="match_rms_adamw")
    steps(theirs, muon, adamw := torch.optim.AdamW([theirs.bias], 0.01, weight_decay=0.1))
    assert all(map(torch.equal, steps(ours, second), steps(theirs, muon, adamw)))


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(kinds().keys() & {"muon", "adafactor", "rmsprop"}))
def test_a_run_learns_and_another_begins_with_its_state(name, tmp_path):
    command = ["simulate", "-n", "2", "--optimizer.name", name, "--lr.base", "0.002", "--epochs", "1", "--run"]
    main([*command, str(tmp_path / "first")])
    main([*command, str(tmp_path / "second"), "--init_from", str(tmp_path / "first")])
    first, second = (log.read(tmp_path / run / "metrics.jsonl")[0]["train_loss"] for run in ("first", "second"))
    assert second < first


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"name": "adamv"}, "unknown optimizer.name 'adamv': expected one of adadelta, .* did you mean 'adam"),
        ({"name": "lbfgs"}, "evaluates the loss several times"),
        ({"name": "rprop", "weight_decay": 0.1}, "has no weight decay"),
    ],
)
def test_what_cannot_train_is_refused(options, message):
    with pytest.raises(ValueError, match=message):
        check_optimizer(OptimizerConfig(**options))
