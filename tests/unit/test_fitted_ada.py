"""What `ada` without options becomes in new runs, in stored ones, and in experiments."""

from __future__ import annotations

from functools import partial

import pytest
import torch
import yaml
from run_folders import write_run

from hvd_gossip import graphs
from hvd_gossip.cli.main import main
from hvd_gossip.dbench.experiment import Experiment, run_specs
from hvd_gossip.dbench.report import groups
from hvd_gossip.graphs.fitted_ada import dense_start
from hvd_gossip.sim import Simulator
from hvd_gossip.train import setup
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records import log


def graph_of(run, n=24, **options):
    return setup.build(TrainConfig(graph="ada", run=str(run), **{"epochs": 7} | options), n).config.graph


def store(folder, graph, epochs=7):
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.yaml").write_text(yaml.safe_dump({"graph": graph, "epochs": epochs, "fit_recipe": True}))
    return folder


def test_the_start_is_the_complete_graph_up_to_112_neighbors():
    assert [dense_start(n) for n in (1, 2, 3, 4, 96, 113, 114, 2016)] == [2, 2, 2, 3, 95, 112, 112, 112]


def test_groups_count_as_replicas(tmp_path):
    assert graph_of(tmp_path, group_size="4") == "ada:k0=5,over=7"


@pytest.mark.parametrize("n", [1, 2, 3])
def test_too_few_replicas_get_a_warning(tmp_path, n):
    with pytest.warns(UserWarning, match="Ada needs at least 4 replicas"):
        assert graph_of(tmp_path, n) == "ada:k0=2,over=7"


@pytest.mark.parametrize(("graph", "epochs"), [("ada:over=7", 7), ("ada:by=round,over=2", 1), ("ada:k0=9,over=7", 7)])
def test_a_stored_run_keeps_its_graph(tmp_path, graph, epochs):
    assert graph_of(store(tmp_path, graph, epochs), epochs=epochs) == graph


@pytest.mark.parametrize(
    ("stored", "keeps_epochs", "expected"),
    [
        ("ada:over=5", True, "ada:over=7"),
        ("ada:over=5", False, "ada:k0=23,over=7"),
        ("ada:k0=11,over=5", True, "ada:k0=23,over=7"),
        ("ring", True, "ada:k0=23,over=7"),
    ],
)
def test_a_run_that_continues_another_keeps_its_rule(tmp_path, stored, keeps_epochs, expected):
    first = store(tmp_path / "first", stored, 5)
    assert graph_of(tmp_path / "second", init_from=str(first), keep_epochs=keeps_epochs) == expected


def test_another_number_of_replicas_needs_elastic_and_then_gets_its_own_start(tmp_path, capsys):
    command = f"simulate --graph ada --epochs 3 --lr.base 0.005 --fit_recipe false --run {tmp_path / 'run'} -n".split()
    main([*command, "8"])
    assert [record["neighbors_per_step"] for record in log.read(tmp_path / "run/metrics.jsonl")] == [7, 4, 2]
    with pytest.raises(SystemExit):
        main([*command, "12"])
    assert "add --elastic true to continue with 12" in capsys.readouterr().err
    main([*command, "12", "--elastic", "true"])
    assert yaml.safe_load((tmp_path / "run-part2/config.yaml").read_text())["graph"] == "ada:k0=11,over=3"


@pytest.mark.parametrize(
    ("stored", "epochs", "added"),
    [
        ("ada:over=7", 7, ["ada:over=7"] * 3),
        ("ada:by=round,over=4", 1, ["ada:by=round,over=4", "ada:by=round,over=2", "ada:by=round,over=2"]),
        ("ada:k0=11,over=7", 7, ["ada"] * 3),
    ],
)
def test_runs_that_are_added_to_an_experiment_follow_its_rule(tmp_path, stored, epochs, added):
    store(tmp_path / "Ada-n12-s1", stored, epochs)
    experiment = Experiment(str(tmp_path), {"Ada": {"graph": "ada"}}, [12, 24], [1, 2], options={"epochs": epochs})
    assert [spec.options["graph"] for spec in run_specs(experiment)] == ["ada", *added]


def test_the_budget_of_a_stored_experiment_counts_its_sparse_start(tmp_path):
    """12, 10, 10, 8, 6, 4, 4 and 2 neighbors send 20 models, as a ring does in 10 epochs."""
    store(tmp_path / "Ada-n8-s1", "ada:over=4", 4)
    implementations = {"ring": {"graph": "ring"}, "Ada": {"graph": "ada"}}
    experiment = Experiment(str(tmp_path), implementations, [48], [1], options={"epochs": 10}, equal_bytes=True)
    options = run_specs(experiment)[-1].options
    assert (options["graph"], options["epochs"]) == ("ada:over=8", 8)


def test_a_report_takes_dense_starts_at_several_scales_for_one_implementation(tmp_path):
    folders = [write_run(tmp_path / str(n), graph=f"ada:k0={n - 1},over=3", n=n) for n in (8, 16)]
    assert {group.implementation for group in groups.load(folders).groups} == {"dpsgd, ada:k0=dense,over=3"}


def simulator_on(graph, n=8):
    return Simulator(torch.nn.Linear(2, 2), n, partial(torch.optim.SGD, lr=0.1), graph=graph)


def take_step(sim):
    sim.step((torch.zeros(sim.n, 1, 2), torch.zeros(sim.n, 1, dtype=torch.int64)))


@pytest.mark.parametrize(
    ("graph", "message"),
    [
        ("ada:k0=6,over=3", "has not been given one. Set simulator.epoch"),
        ("ada", "needs the length of the run.*ada:k0=dense,over=EPOCHS"),
        ("ada_feedback:target=1", "needs measurements"),
    ],
)
def test_the_simulator_refuses_a_graph_that_cannot_advance(graph, message):
    sim = simulator_on(graph)
    with pytest.raises(ValueError, match=message):
        take_step(sim)
    assert sim.step_count == 0


@pytest.mark.parametrize("n", [1, 4, 32, 200])
def test_a_dense_start_has_the_graphs_of_the_command(n):
    dense = graphs.schedule("ada:k0=dense,over=7", n)
    fitted = graphs.schedule(f"ada:k0={dense_start(n)},over=7", n)
    assert [dense(0, epoch).name for epoch in range(7)] == [fitted(0, epoch).name for epoch in range(7)]


def test_the_simulator_follows_the_epochs_that_it_is_given():
    sim = simulator_on("ada:k0=6,over=3")
    for epoch in range(3):
        sim.epoch = epoch
        take_step(sim)
    assert sim.traffic.neighbors == 6 + 4 + 2
