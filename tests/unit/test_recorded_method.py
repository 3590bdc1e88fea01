"""A run can be read without the code of its algorithm."""

import pytest
from run_folders import write_run

from hvd_gossip.algorithms import ALGORITHMS
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.cli.main import main
from hvd_gossip.dbench import runs
from hvd_gossip.train.records.run_folder import read_about, write_about


def traits(run):
    return run.centralized, run.has_graph, run.is_gossip, run.label


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("base", "options", "expected"),
    [
        ("allreduce", [], (True, False, False, "mine (simulated)")),
        ("dpsgd", ["--graph", "ring"], (False, True, False, "mine, ring")),
        ("gossip", [], (False, False, True, "mine")),
    ],
)
def test_a_run_records_the_traits_of_its_algorithm(tmp_path, monkeypatch, base, options, expected):
    small = ["-n", "4", "--epochs", "1", "--data.fraction", "0.1", "--progress", "none", "--run", str(tmp_path)]
    with monkeypatch.context() as patch:
        patch.setitem(ALGORITHMS, "mine", ALGORITHMS.get(base, Gossip))
        main(["simulate", "--algorithm", "mine", *small, *options])
    assert traits(runs.read(tmp_path)) == expected


@pytest.mark.parametrize(
    ("algorithm", "graph", "expected"),
    [
        ("allreduce", "ring", (True, False, False, "allreduce (horovod)")),
        ("mine", "ring", (False, True, False, "mine, ring")),
        ("mine", "auto", (False, False, True, "mine")),
        ("choco:compressor=mine", "ring", (False, True, False, "choco:compressor=mine, ring")),
    ],
)
def test_an_older_run_is_read_without_that_record(tmp_path, algorithm, graph, expected):
    assert traits(runs.read(write_run(tmp_path / "run", algorithm=algorithm, graph=graph))) == expected


def test_a_damaged_record_is_named(tmp_path):
    folder = write_run(tmp_path / "run")
    write_about(folder, read_about(folder) | {"method": {"centralized": "yes"}})
    with pytest.raises(ValueError, match="about.json is damaged: got method"):
        runs.read(folder)
