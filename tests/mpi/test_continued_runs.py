"""A run on ranks takes over grown buffers and the optimizer's state, from ranks and from a simulation."""

import shutil

import pytest
import torch
from continued_runs import GROWING, GROWN, with_optimizer

from hvd_gossip.train import run, setup
from hvd_gossip.train.backends.simulated import SimulatedBackend
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.process_group import from_first


@pytest.fixture
def config(here, folder):
    def build(name, code, task="own", **options):
        path = folder / f"{task}.py"
        from_first(here, lambda: path.write_text(code))
        return TrainConfig(str(path), graph="ring", run=str(folder / name), progress="none", device="cpu", **options)

    return build


@pytest.mark.sampled(2)
@pytest.mark.filterwarnings("ignore:.*a new instance cannot load")
@pytest.mark.parametrize("is_simulated", [False, True])
def test_grown_buffers_survive_runs_that_follow_each_other(here, folder, config, is_simulated):
    if is_simulated:
        simulated = config("0", GROWING, n=3, epochs=1)
        from_first(here, lambda: run.simulate(simulated))
    else:
        run.build_trainer(config("0", GROWING, epochs=1), here).run()
    expected = from_first(here, lambda: torch.load(folder / "0/merged.pt"))
    first = config("1", GROWING, init_from=str(folder / "0"))
    run.build_trainer(first, here).run()
    from_first(here, lambda: shutil.rmtree(folder / "1/checkpoints/epoch_00002"))
    run.build_trainer(first, here).run()
    second = run.build_trainer(config("2", GROWING, init_from=str(folder / "1"), keep_epochs=True, epochs=3), here)
    second.run()
    for name in GROWN:
        torch.testing.assert_close(second.backend.model.get_buffer(name), expected[name])


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["torch.optim.Adam", "Own"])
def test_states_find_their_parameters_in_other_groups(here, folder, config, kind):
    old = run.build_trainer(config("old", with_optimizer(kind, "vectors_first"), merge=False), here)
    old.run()
    trained = {name: p for name, p in old.backend.model.named_parameters() if p.requires_grad}
    states = here.allgather({name: old.backend.optimizer.state[p] for name, p in trained.items()})
    options = config("new", with_optimizer(kind, "by_layer"), "other", init_from=str(folder / "old"))
    new = run.build_trainer(options, here)
    simulation = SimulatedBackend(setup.build(options, 2))
    for name, simulated in zip(trained, simulation.sim.optimizers.parameters[0], strict=True):
        expected = states[0][name] | {"exp_avg": sum(state[name]["exp_avg"] for state in states) / here.size}
        found = new.backend.optimizer.state[new.backend.model.get_parameter(name)]
        assert found.keys() == expected.keys()
        for key in expected.keys() - {"exp_avg_sq"}:
            torch.testing.assert_close(found[key], expected[key])
        torch.testing.assert_close(
            simulation.optimizer.state[simulated]["exp_avg"], found["exp_avg"].expand_as(simulated)
        )
    new.run()


def test_a_run_does_not_resume_with_other_groups_or_other_data(here, folder, config):
    code = with_optimizer("Own", "vectors_first").replace("x.argmax(1)", f"torch.load({str(folder / 'y.pt')!r})")
    from_first(here, lambda: torch.save(torch.arange(96) % 4, folder / "y.pt"))
    run.build_trainer(config("run", code), here).run()
    from_first(here, lambda: torch.save(torch.arange(96) % 3, folder / "y.pt"))
    with pytest.raises(ValueError, match="is finished, but the training data and the test") as refusal:
        run.build_trainer(config("run", code), here).run()
    assert set(here.allgather(str(refusal.value))) == {str(refusal.value)}
    with pytest.raises(ValueError, match="its optimizer now has other parameter groups"):
        run.build_trainer(config("run", code.replace("Own(vectors_first", "Own(by_layer")), here).run()
