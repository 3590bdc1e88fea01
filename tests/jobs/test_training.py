"""`hvd-gossip train` as a job: refusals, interruption and resumption, skewed data, workers, no Horovod."""

from __future__ import annotations

import json
import re
import shutil
import signal
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from harness import SCRIPTS, SMALL, check_refusals, finish, newest_checkpoint, records, start

from hvd_gossip.metrics.dispersion import gini
from hvd_gossip.train import norms

MISTAKES = {
    "did you mean 'ring'?": ["--graph", "rng"],
    "epochs": ["--epochs", "-3"],
    "data.batch_sise": ["--data.batch_sise", "3"],
    "Set --data.folder to the folder with data_batch_1": ["--task", "cifar10"],
    "expected at most 4294967295": ["--seed", "18446744073709551616"],
    "expected at most 1e+06": ["--data.dirichlet", "1e308"],
    "momentum of its own. Set the optimizer's momentum to 0 and use 'quasi_global:momentum=0.9'": [
        "--algorithm",
        "quasi_global",
    ],
    "needs the same graph in every round, but 'random_ring": ["--algorithm", "d2", "--graph", "random_ring"],
    "requires --optimizer.name sgd": ["--optimizer.nesterov", "true", "--optimizer.momentum", "0"],
}
"""Options that are refused, by what the message says."""


def test_mistakes_are_reported_once_and_every_rank_ends_with_status_2(commands, train, tmp_path):
    run = ["--run", tmp_path / "run"]
    check_refusals(commands(2, *(["train", *options, *run] for options in MISTAKES.values())), list(MISTAKES))
    # The status of a single command is that of the job.
    message, options = next(iter(MISTAKES.items()))
    check_refusals(train(2, *options, *run), [message])
    assert not (tmp_path / "run").exists()


@pytest.mark.exhaustive
def test_a_graph_that_follows_from_what_is_measured(train, tmp_path):
    """The next graph is the one decided on; the norms give what was measured; a resumed run equals the first."""
    run = tmp_path / "run"
    options = ["--graph", "ada_feedback:target=0.002", "--epochs", "6", "--norms_every", "5", "--run", run]
    options += ["--evaluate_every", "6"]
    train(4, *options).check()
    uninterrupted = records(run)
    neighbors = [record["neighbors_per_step"] for record in uninterrupted]
    assert neighbors[0] == 2 and set(neighbors) == {2, 3}
    assert neighbors[1:] == [min(record["next_neighbors"], 3) for record in uninterrupted[:-1]]
    measured = norms.read(run / "norms")
    assert measured.parameters.shape[1] == 4 and (measured.parameters > 0).all()
    for record in uninterrupted:
        last = measured.parameters[measured.steps == record["step"]][0]
        assert record["measured"] == gini(last, 0).mean()
    shutil.rmtree(newest_checkpoint(run))
    train(4, *options).check()
    assert records(run) == uninterrupted
    for values, expected in zip(norms.read(run / "norms"), measured, strict=True):
        np.testing.assert_array_equal(values, expected)


@pytest.mark.exhaustive
def test_ada_has_the_neighbors_of_its_formula(train, tmp_path):
    """By messages, on a communicator made anew for each k = 3, 2, 2, 2: the complete graph of 4, then a ring."""
    run = tmp_path / "run"
    options = ["--graph", "ada:k0=3,gamma=0.5", *SMALL, "--epochs", "4", "--run", run]
    train(4, *options, HVD_GOSSIP_SHARED_MEMORY="0").check()
    uninterrupted = records(run)
    assert [record["neighbors_per_step"] for record in uninterrupted] == [3, 3, 2, 2]
    sent = [record["bytes_per_step"] for record in uninterrupted]
    # The complete graph sends 2 (n - 1)/n models, and the ring 2.
    assert sent[0] == sent[1] == 0.75 * sent[2] == 0.75 * sent[3]
    shutil.rmtree(newest_checkpoint(run))
    train(4, *options, HVD_GOSSIP_SHARED_MEMORY="0").check()
    assert records(run) == uninterrupted


OPTIONS = ["--graph", "ring", "--algorithm", "dpsgd:order=awc", "--epochs", "10", "--data.dirichlet", "0.5"]
OPTIONS += ["--data.fraction", "0.4", "--evaluate_every", "3"]


@pytest.mark.exhaustive
def test_interrupted_and_resumed_it_equals_the_uninterrupted_run_bit_for_bit(train, start_cli, tmp_path):
    uninterrupted, interrupted = tmp_path / "uninterrupted", tmp_path / "interrupted"
    train(2, *OPTIONS, "--run", uninterrupted).check()
    process = start_cli(2, "train", *OPTIONS, "--run", interrupted)
    while process.poll() is None and (not (interrupted / "metrics.jsonl").exists() or len(records(interrupted)) < 3):
        time.sleep(0.02)
    process.send_signal(signal.SIGTERM)
    assert finish(process).status != 0
    assert 3 <= len(records(interrupted)) < 10
    job = train(2, *OPTIONS, "--run", interrupted).check()
    assert re.search(r"interrupted: \d+ of 10 epochs are already done", job.out)
    assert records(interrupted) == records(uninterrupted)
    for rank in range(2):
        expected, state = (load_state(run, rank) for run in (uninterrupted, interrupted))
        assert set(state) == set(expected)
        for name, value in expected["model"].items():
            assert torch.equal(state["model"][name], value), name
    # A run that is complete says so and does nothing more.
    before = newest_checkpoint(interrupted).stat().st_mtime_ns
    assert "10 of 10 epochs are already done" in train(2, *OPTIONS, "--run", interrupted).out
    assert newest_checkpoint(interrupted).stat().st_mtime_ns == before


def load_state(run: Path, rank: int) -> dict:
    """Load what the newest checkpoint of a rank says about its replica."""
    return torch.load(newest_checkpoint(run) / f"rank_{rank:05d}.pt", weights_only=True)["replicas"]


def change_byte(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


DAMAGES = {
    "rank_00001.pt is damaged": lambda checkpoint: change_byte(checkpoint / "rank_00001.pt"),
    "rank_00001.pt is missing": lambda checkpoint: (checkpoint / "rank_00001.pt").unlink(),
    "manifest.json is damaged": lambda checkpoint: (checkpoint / "manifest.json").write_text("{"),
    "belongs to another run or epoch": lambda checkpoint: (checkpoint / "manifest.json").write_text(
        (checkpoint / "manifest.json").read_text().replace('"epoch": 2', '"epoch": 1')
    ),
    "metrics.jsonl contains 0 epochs, but the checkpoint is from epoch 2": lambda checkpoint: (
        checkpoint.parents[1] / "metrics.jsonl"
    ).unlink(),
}
"""What is done to the newest checkpoint of a run, by what the message says."""


def test_damaged_and_foreign_checkpoints_are_refused_and_left_as_they_are(train, commands, tmp_path):
    run, options = tmp_path / "run", [*SMALL, "--epochs", "2", "--run"]
    train(2, *options, run).check()
    folders = [tmp_path / f"damaged{number}" for number in range(len(DAMAGES))]
    for folder, damage in zip(folders, DAMAGES.values(), strict=True):
        shutil.copytree(run, folder)
        damage(newest_checkpoint(folder))
    (tmp_path / "thesis").mkdir()
    (tmp_path / "thesis" / "thesis.txt").write_text("mine")
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    refused = [["train", *options, folder] for folder in (*folders, tmp_path / "thesis")]
    messages = [*DAMAGES, "is not empty and is not a run folder", "contains a different run (seed: 1, now 2)"]
    check_refusals(commands(2, *refused, ["train", *options, run, "--seed", "2"]), messages)
    check_refusals(train(1, *options, run), ["was trained with 2 replicas, but this job has 1"])
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == before


def test_ranks_with_different_and_with_no_data_end_every_epoch(train, tmp_path):
    """Dirichlet shards so skewed that some replica has none of the labels."""
    run = tmp_path / "run"
    train(
        4, "--data.dirichlet", "0.001", "--seed", "3", *SMALL, "--epochs", "3", "--graph", "ring", "--run", run
    ).check()
    last = records(run)[-1]
    assert last["epoch"] == 3
    assert len(last["train_loss_replicas"]) == 4


@pytest.mark.exhaustive
def test_data_loader_workers_run_under_mpirun(train, tmp_path):
    runs = [tmp_path / name for name in ("without", "with")]
    for run, workers in zip(runs, (0, 2), strict=True):
        job = train(2, *SMALL, "--epochs", "2", "--data.workers", workers, "--run", run)
        assert job.status == 0, job.text
    assert records(runs[0]) == records(runs[1])


def test_without_horovod_gossip_works_and_the_baseline_says_what_to_do(run, tmp_path):
    command = [SCRIPTS / "without_horovod.py", "train"]
    centralized = ["--algorithm", "allreduce", *SMALL, "--epochs", "1", "--run", tmp_path / "run"]
    job = run(2, *command, *centralized)
    assert job.status == 2
    assert "needs Horovod, which is not installed" in job.err
    assert job.err.count("hvd-gossip: error:") == 1
    run(2, *command, *SMALL, "--epochs", "1", "--run", tmp_path / "gossip").check()
    shutil.rmtree(tmp_path / "run", ignore_errors=True)
    run(2, *command, *centralized, "--allreduce_backend", "mpi").check()


@pytest.mark.exhaustive
def test_the_yaml_file_and_the_flags(train, tmp_path):
    file = tmp_path / "config.yaml"
    file.write_text("graph: ring\nepochs: 5\ndata:\n  batch_size: 16\nlr:\n  scaling: sqrt\n")
    run = tmp_path / "run"
    train(1, "--config", file, "--epochs", "1", "--run", run).check()
    saved = yaml.safe_load((run / "config.yaml").read_text())
    assert (saved["graph"], saved["epochs"], saved["data"]["batch_size"]) == ("ring", 1, 16)
    assert (saved["lr"]["scaling"], saved["lr"]["base"], saved["model"], saved["n"]) == ("sqrt", 0.02, "cnn", 1)
    assert len(records(run)) == 1
    # What a run has saved is what another can be started from.
    train(1, "--config", run / "config.yaml", "--run", tmp_path / "again").check()
    assert records(tmp_path / "again") == records(run)
    other = train(2, "--config", run / "config.yaml", "--run", tmp_path / "other")
    assert "n is set to 1, but this job has 2 ranks" in other.err
    assert list((run / "tensorboard").iterdir())


def test_output_into_a_file_holds_no_progress_bar(train, tmp_path):
    job = train(2, *SMALL, "--epochs", "2", "--run", tmp_path / "run").check()
    assert "\x1b" not in job.out
    assert len(re.findall(r"^epoch ", job.out, re.MULTILINE)) == 2


def test_the_package_runs_as_a_module():
    job = finish(start(1, sys.executable, "-m", "hvd_gossip", "--help")).check()
    assert "train" in job.out


def test_help_and_reports_are_printed_once(cli, train, tmp_path):
    job = cli(2, "train", "--help")
    assert (job.status, job.out.count("usage:")) == (0, 1)
    train(2, *SMALL, "--epochs", "1", "--run", tmp_path / "run").check()
    job = cli(2, "report", tmp_path / "run")
    assert (job.status, job.out.count("algorithm, graph")) == (0, 1)
    assert "\x1b" not in job.out
    job = cli(2, "report", tmp_path / "none")
    assert job.status == 2
    assert job.err.count("there is no folder") == 1


@pytest.mark.exhaustive
def test_replicas_train_on_graphs_that_change(commands, tmp_path):
    graphs = ["base_k:k=2", "random_ring", "ada:k0=3,gamma=1", "matcha:base=complete", "alternating"]
    graphs.append("periodic:period=3")
    options = [*SMALL, "--epochs", "2", "--run"]
    commands(4, *(["train", "--graph", graph, *options, tmp_path / graph] for graph in graphs)).check()
    for graph in graphs:
        last = json.loads((tmp_path / graph / "metrics.jsonl").read_text().splitlines()[-1])
        assert last["accuracy"] > 0.5, graph
        assert last["consensus_distance"] < 1, graph


def test_a_warning_that_a_graph_moves_the_mean_is_printed_once(train, tmp_path):
    job = train(4, "--graph", "star:weights=uniform", *SMALL, "--epochs", "1", "--run", tmp_path / "run").check()
    assert job.text.count("W is not doubly stochastic") == 1
    assert "replica 0 has weight 0.4 and" in job.text


@pytest.mark.exhaustive
def test_a_run_is_not_resumed_with_other_edges_in_its_file(train, tmp_path):
    edges, run = tmp_path / "own.edges", tmp_path / "run"
    edges.write_text("0 1 0.5")
    options = ["--graph", f"file:{edges}", "--run", run]
    train(2, *options, *SMALL, "--epochs", "1").check()
    edges.write_text("0 1 0.4")
    job = train(2, *options, *SMALL, "--epochs", "1")
    assert job.status == 2
    assert "belongs to another run or epoch (edges and weights does not match)" in job.err
    edges.write_text("0 1 0.5")
    train(2, *options, *SMALL, "--epochs", "1").check()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("other", ["0 1 0.25\n1 2 0.25", "0 1 0.5\n0 2 0.25"], ids=["weights", "edges"])
def test_ranks_that_read_different_files_get_one_message(run, tmp_path, other):
    """As where each node has a file of its own under one name."""
    for rank in range(3):
        (tmp_path / str(rank)).mkdir()
        (tmp_path / str(rank) / "own.edges").write_text(other if rank == 2 else "0 1 0.5\n1 2 0.25")
    command = ["train", "--graph", "file:own.edges", "--epochs", "1", "--run", tmp_path / "run"]
    job = run(3, SCRIPTS / "own_folders.py", tmp_path, *command)
    assert job.status == 2
    assert job.err.count("hvd-gossip: error:") == 1
    assert "the fingerprint of edges and weights differs between ranks: rank 0 has" in job.err
    assert "Traceback" not in job.err


@pytest.mark.exhaustive
def test_a_final_merge_saves_one_model_and_reports_both_metrics(train, tmp_path):
    """Without gossip the replicas stay apart; a finished run may be merged later, and its checkpoints stay."""
    run, again = tmp_path / "run", tmp_path / "again"
    options = ["--algorithm", "periodic_gossip:period=50", *SMALL, "--epochs", "1", "--data.dirichlet", "0.3"]
    job = train(2, *options, "--merge", "true", "--run", run).check()
    assert job.out.count("merged: accuracy") == 1
    record = json.loads((run / "merged.json").read_text())
    last = records(run)[-1]
    assert record["accuracy_mean"] == pytest.approx(last["accuracy_mean"])
    assert record["consensus_distance"] == pytest.approx(last["consensus_distance"])
    merged = torch.load(run / "merged.pt", weights_only=True)
    ranks = [load_state(run, rank)["model"] for rank in range(2)]
    for name, value in merged.items():
        if name.endswith(("weight", "bias")):
            torch.testing.assert_close(value, (ranks[0][name] + ranks[1][name]) / 2, rtol=1e-6, atol=1e-7)
    assert any(not torch.equal(ranks[0][name], ranks[1][name]) for name in merged if name.endswith("weight"))
    train(2, *options, "--merge", "false", "--run", again).check()
    assert not (again / "merged.pt").exists()
    train(2, *options, "--merge", "true", "--run", again).check()
    assert json.loads((again / "merged.json").read_text()) == record
    assert records(again) == records(run)


@pytest.mark.exhaustive
def test_probes_are_recorded_and_change_no_result(train, tmp_path):
    """Under allreduce there is no noise; under gossip of skewed data there is some."""
    results = {}
    for algorithm, every in (("allreduce", 5), ("dpsgd", 0), ("dpsgd", 5)):
        run = tmp_path / f"{algorithm}{every}"
        options = ["--algorithm", algorithm, "--allreduce_backend", "mpi", "--graph", "ring", *SMALL, "--epochs", "2"]
        options += ["--data.dirichlet", "0.3", "--probe_every", every, "--run", run]
        train(2, *options).check()
        results[algorithm, every] = records(run)
    plain, probed = results["dpsgd", 0], results["dpsgd", 5]
    names = {"probes", "effective_rate", "noise"}
    assert [{key: value for key, value in record.items() if key not in names} for record in probed] == plain
    assert not names & set(plain[0])
    taken = [probe["step"] for record in probed for probe in record["probes"]]
    assert taken == list(range(0, plain[-1]["step"], 5))
    assert all(record["noise"] > 0 for record in probed)
    assert all(record["noise"] == 0 for record in results["allreduce", 5])


@pytest.mark.exhaustive
def test_ranks_evaluate_their_mean_alone_and_keep_no_checkpoint(train, tmp_path):
    options = ["--task", "digits", "--graph", "ring", "--epochs", "2", "--data.fraction", "0.5", "--progress", "lines"]
    train(2, *options, "--run", tmp_path / "all").check()
    cheap = [*options, "--run", tmp_path / "mean", "--evaluate", "averaged", "--keep_checkpoints", "0"]
    assert "replicas" not in train(2, *cheap).check().out
    for short, whole in zip(records(tmp_path / "mean"), records(tmp_path / "all"), strict=True):
        assert short.items() < whole.items() and short["samples"] == 718
    assert not list((tmp_path / "mean" / "checkpoints").iterdir())
    assert "all 2 epochs are already done" in train(2, *cheap).check().out
