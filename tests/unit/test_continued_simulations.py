"""A simulation takes over grown buffers and the optimizer's state from another run."""

import shutil
import sys
from pathlib import Path

import pytest
import torch
from continued_runs import GROUPS, GROWING, GROWN, with_optimizer

from hvd_gossip.train import TrainConfig, run, setup
from hvd_gossip.train.backends.simulated import SimulatedBackend
from hvd_gossip.train.export import export
from hvd_gossip.train.options import LRScheduleConfig, OptimizerConfig
from hvd_gossip.train.trainer import Trainer

pytestmark = pytest.mark.filterwarnings("ignore:.*a new instance cannot load")


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)


def config(name, code, n=2, **options):
    Path("own.py").write_text(code)
    return TrainConfig("own.py", n=n, graph="ring", run=name, progress="none", **options)


def trainer(name, code, **options):
    parts = setup.build(config(name, code, **options), 2)
    return Trainer(parts, SimulatedBackend(parts))


def states_of(backend):
    """Return the states of each optimizer by the names of its parameters."""
    optimizers = backend.sim.optimizers
    return [
        {name: optimizer.state.get(p) for name, p in zip(backend.sim.stack.parameters, own, strict=True)}
        for optimizer, own in zip(optimizers.all, optimizers.parameters, strict=True)
    ]


def test_grown_buffers_survive_elastic_parts_and_resuming():
    expected = torch.load(run.simulate(config("first", GROWING, epochs=1)) / "merged.pt")
    for n, name in ((3, "run"), (3, "run"), (2, "run-part2")):
        shutil.rmtree("run/checkpoints/epoch_00002", ignore_errors=True)
        assert run.simulate(config("run", GROWING, n, init_from="first", elastic=True)) == Path(name)
        found = torch.load(Path(name, "merged.pt"))
        torch.testing.assert_close([found[key] for key in GROWN], [expected[key] for key in GROWN])


def test_a_new_head_gets_new_observers():
    expected = torch.load(run.simulate(config("first", GROWING, epochs=1)) / "merged.pt")
    with pytest.warns(
        UserWarning, match="has no priors, layers.2.weight, .*layers.2.weight_fake_quant.observer_enabled"
    ):
        found = torch.load(run.simulate(config("run", GROWING + "CLASSES = 5", init_from="first")) / "merged.pt")
    assert found["layers.2.weight_fake_quant.scale"].shape == found["priors"].shape == (5,)
    torch.testing.assert_close([found[key] for key in GROWN], [expected[key] for key in GROWN])


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", ["torch.optim.Adam", "Own"])
def test_states_find_their_parameters_in_other_groups(kind):
    old = trainer("old", with_optimizer(kind, "vectors_first"))
    old.run()
    exported = export(Path("old"), Path("model.pt"))
    torch.testing.assert_close(torch.load(exported), torch.load("old/merged.pt"))
    new = trainer("new", with_optimizer(kind, "by_layer"), init_from="old")
    before = states_of(old.backend)
    for name, state in states_of(new.backend)[-1].items():
        shape = new.backend.model.get_parameter(name).shape
        moments = torch.cat([own[name]["exp_avg"].reshape(-1, *shape) for own in before])
        torch.testing.assert_close(state["exp_avg"], moments.mean(0).expand_as(before[0][name]["exp_avg"]))
        for key in before[0][name].keys() - {"exp_avg", "exp_avg_sq"}:
            torch.testing.assert_close(state[key], before[0][name][key])
    new.run()


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("kind", "arguments", "is_kept"),
    [
        ("torch.optim.Adam", ", betas=(0.8, 0.9)", True),
        ("torch.optim.Adam", ", amsgrad=True", False),
        ("torch.optim.NAdam", "", False),
        ("type('Adam', (Own,), {})", "", False),
    ],
)
@pytest.mark.parametrize("is_named", [False, True])
def test_only_the_same_kind_of_optimizer_keeps_its_state(kind, arguments, is_kept, is_named):
    if is_named:
        trainer("old", GROUPS, optimizer=OptimizerConfig(name="adam"), lr=LRScheduleConfig(base=0.01)).run()
    else:
        trainer("old", with_optimizer("torch.optim.Adam", "vectors_first")).run()
    new = trainer("new", with_optimizer(kind, "by_layer", arguments), init_from="old")
    assert {bool(state) for state in states_of(new.backend)[0].values()} == {is_kept}
    new.run()


def test_a_run_does_not_resume_with_another_optimizer():
    trainer("run", with_optimizer("torch.optim.Adam", "by_layer")).run()
    shutil.rmtree("run/checkpoints/epoch_00002")
    with pytest.raises(ValueError, match="its optimizer was torch.Adam, but is now Own"):
        trainer("run", with_optimizer("Own", "by_layer")).run()
