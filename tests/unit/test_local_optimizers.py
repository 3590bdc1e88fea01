"""`--optimizer.name` takes the optimizers of torch.optim."""

import copy
from functools import partial

import pytest
import torch
from torch import nn

from hvd_gossip.cli.main import main
from hvd_gossip.models import LSTMLanguageModel, SmallGPT, resnet20
from hvd_gossip.sim import Simulator
from hvd_gossip.train.optimizers import UNFIT, check_optimizer, create_optimizer, kinds, mark_hidden_layers
from hvd_gossip.train.options import OptimizerConfig
from hvd_gossip.train.records import checkpoint, log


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


@pytest.mark.skipif("muon" not in kinds(), reason="this PyTorch has no Muon")
@pytest.mark.parametrize(
    ("build", "expected"),
    [
        (lambda: SmallGPT(10, 8), [(10, 8), (128, 8), (10, 8)]),
        (lambda: LSTMLanguageModel(10, 8), [(10, 8)]),
        (lambda: resnet20((3, 8, 8), 10), [(10, 64)]),
    ],
)
def test_embeddings_and_the_output_layer_are_the_only_matrices_of_adamw(build, expected):
    model = mark_hidden_layers(build())
    optimizer = create_optimizer(OptimizerConfig(name="muon"), model.parameters(), 0.01)
    assert [p.shape for p in model.parameters() if p.dim() > 1 and not optimizer.orthogonalizes(p)] == expected


@pytest.mark.skipif("muon" not in kinds(), reason="this PyTorch has no Muon")
@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
def test_a_kernel_is_updated_as_a_matrix(layout):
    kernel = nn.Parameter(torch.randn(4, 3, 2, 2).contiguous(memory_format=layout))
    matrix = nn.Parameter(kernel.detach().flatten(1).clone())
    ours = create_optimizer(OptimizerConfig(name="muon", weight_decay=0.1), [kernel], 0.01)
    theirs = torch.optim.Muon([matrix], 0.01, 0.1, adjust_lr_fn="match_rms_adamw")
    for _ in range(3):
        kernel.grad = torch.randn_like(kernel)
        matrix.grad = kernel.grad.flatten(1)
        ours.step()
        theirs.step()
    assert torch.equal(kernel.flatten(1), matrix)


@pytest.mark.skipif("muon" not in kinds(), reason="this PyTorch has no Muon")
def test_a_state_of_an_earlier_release_keeps_its_division():
    model = mark_hidden_layers(nn.Sequential(nn.Conv1d(2, 2, 2), nn.Linear(3, 3)))
    optimizer = create_optimizer(OptimizerConfig(name="muon"), model.parameters(), 0.01)
    adamw = {"step": torch.tensor(1.0), "exp_avg": torch.ones(2, 2, 2), "exp_avg_sq": torch.ones(2, 2, 2)}
    optimizer.load_state_dict(optimizer.state_dict() | {"state": {0: adamw, 2: {"momentum_buffer": torch.ones(3, 3)}}})
    steps(model, optimizer)
    assert [optimizer.orthogonalizes(p) for p in model.parameters()] == [False, False, True, False]


@pytest.mark.slow
@pytest.mark.skipif("muon" not in kinds(), reason="this PyTorch has no Muon")
def test_a_simulation_gives_muon_the_hidden_layers(tmp_path):
    main(
        [
            "simulate",
            "-n=2",
            "--optimizer.name=muon",
            "--lr.base=0.01",
            "--data.fraction=0.1",
            "--epochs=1",
            f"--run={tmp_path}",
        ]
    )
    (saved,) = checkpoint.read_files(tmp_path / "checkpoints/epoch_00001")
    for optimizer in saved["replicas"]["simulator"]["optimizers"]:
        shapes = [state["momentum_buffer"].shape for state in optimizer["state"].values() if len(state) == 1]
        assert any(len(shape) == 4 for shape in shapes) and all(shape[0] != 10 for shape in shapes)


@pytest.mark.sampled(3)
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


class MasterSGD(torch.optim.Optimizer):
    """Plain SGD on master weights, which each step copies into the model."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            p.copy_(self.state[p].setdefault("master", p.clone()).sub_(p.grad, alpha=self.defaults["lr"]))


@pytest.mark.parametrize("algorithm", ["dpsgd", "dpsgd:order=awc"])
def test_master_weights_follow_the_averages_also_after_resuming(algorithm):
    results = []
    for kind in (torch.optim.SGD, MasterSGD):
        torch.manual_seed(0)
        model, state = torch.nn.Linear(8, 2).double(), None
        for _ in range(2):
            sim = Simulator(model, 4, partial(kind, lr=0.05), lambda f, x: f(x).square().mean(), algorithm=algorithm)
            if state:
                sim.load_state_dict(state)
            for _ in range(5):
                sim.step((torch.randn(4, 3, 8, dtype=torch.float64),))
            state = sim.state_dict()
        results.append(sim.buffers)
    torch.testing.assert_close(*results)
