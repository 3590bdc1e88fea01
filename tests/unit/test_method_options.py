"""The driver's options for the 4-bit mean and for gossip: folders, bytes, modeled time, resuming and reports."""

import shutil
from pathlib import Path

import pytest
from run_folders import write_run

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import runs
from hvd_gossip.dbench.experiment import to_arguments
from hvd_gossip.dbench.report import connections, groups
from hvd_gossip.dbench.step_costs import step_costs
from hvd_gossip.train.options import ClockConfig, TrainConfig
from hvd_gossip.train.records import log, run_folder

BASE = {"task": "small.py", "n": 4, "epochs": 2, "progress": "none"}
PART_OF_BYTES = 4.375 / 32


@pytest.fixture(autouse=True)
def beside_a_task(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(Path(__file__).parents[1] / "released/small_0c97a42/small.py", tmp_path)


def simulate(**options):
    main(["simulate", *to_arguments(BASE | options)])


def results(run):
    names = ("step", "train_loss", "consensus_distance", "bytes_per_step", "modelled_seconds")
    return [[record.get(name) for name in names] for record in log.read(Path(run, "metrics.jsonl"))]


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("first", "second", "name"),
    [
        ({}, {"algorithm": "gossip"}, "gossip"),
        ({"graph": "ring"}, {"graph": "ring", "algorithm": "gossip"}, "ring-gossip"),
        ({"compression": "int4"}, {"compression": "int4", "algorithm": "allreduce"}, "allreduce-int4"),
    ],
    ids=["gossip", "graph", "int4"],
)
def test_two_spellings_of_a_method_continue_the_same_run(first, second, name):
    simulate(**first)
    folder = Path(f"runs/simulated-small.py-{name}-n4-s1")
    whole = results(folder)
    config = (folder / "config.yaml").read_text()
    shutil.rmtree(folder / "checkpoints/epoch_00002")
    simulate(**second)
    assert list(Path("runs").iterdir()) == [folder]
    assert (folder / "config.yaml").read_text() == config
    assert results(folder) == whole


@pytest.mark.parametrize(("algorithm", "expected"), [("auto", "dpsgd"), ("gossip", "gossip")])
def test_an_elastic_run_of_dpsgd_keeps_its_algorithm_unless_another_is_named(algorithm, expected):
    folder = write_run(Path("run"))
    config = TrainConfig(algorithm=algorithm, run=str(folder), elastic=True)
    assert run_folder.choose_part(config, 2).algorithm == expected


@pytest.mark.sampled(3, shift=1)
@pytest.mark.parametrize(
    "options",
    [{"clock.parameters": 1e6}, {"failures": "1@1"}, {"failures": "1@1", "on_failure": "replace"}],
    ids=["clock", "failure", "replacement"],
)
def test_four_bits_resume_exactly(options):
    options = {"compression": "int4", "run": "run", "epochs": 3} | options
    simulate(**options)
    whole = results("run")
    assert [distance for _, _, distance, *_ in whole] == pytest.approx([0, 0, 0], abs=1e-6)
    shutil.rmtree("run/checkpoints/epoch_00003")
    simulate(**options)
    assert results("run") == whole


def test_allreduce_survives_a_failure_in_the_last_step_of_an_epoch():
    simulate(algorithm="allreduce", n=3, epochs=1, failures="1@3", run="run")
    assert [step for step, *_ in results("run")] == [4]


@pytest.mark.parametrize("options", [{"algorithm": "dpsgd"}, {"graph": "ring"}], ids=str)
def test_four_bits_are_refused_on_a_graph(options, capsys):
    with pytest.raises(SystemExit):
        simulate(compression="int4", **options)
    assert "is a format of gradients" in capsys.readouterr().err
    assert not Path("runs").exists()


def test_the_modeled_cost_of_four_bits_is_their_part_of_float32():
    link = "inter_node:bandwidth=1e6,latency=0,overhead=0"
    clock = ClockConfig(compute_time="constant:seconds=0.5", link=link)
    costs = {}
    for compression in ("none", "int4"):
        config = TrainConfig(algorithm="allreduce", compression=compression, n=4, epochs=1, clock=clock)
        [costs[compression]] = step_costs(config, parameters=640_000, steps_per_epoch=10)
    assert costs["int4"].bytes == pytest.approx(PART_OF_BYTES * costs["none"].bytes)
    # Both exchanges begin after the forward pass, and outlast the backward pass.
    forward = 0.5 / 3
    assert costs["int4"].seconds - forward == pytest.approx(PART_OF_BYTES * (costs["none"].seconds - forward))


def test_a_report_tells_four_bits_from_plain_allreduce_which_is_its_baseline():
    folders = [write_run(Path(name), algorithm="allreduce", compression=name) for name in ("int4", "none")]
    data = groups.gather(list(map(runs.read, folders)))
    assert {group.implementation for group in data.groups} == {"allreduce in 4 bits", "allreduce (horovod)"}
    assert data.baseline == "allreduce (horovod)"
    assert len(connections.distinct(data.groups)) == 2
