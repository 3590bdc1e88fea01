"""hvd-gossip graph and recommend, in this process: tables, JSON, plots and refusals."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hvd_gossip import graphs
from hvd_gossip.cli import main as cli
from hvd_gossip.comm.runtime.launcher import LOCAL_RANK, RANK, SIZE
from hvd_gossip.graphs import GRAPHS

COMPARED_KEYS = [
    *("graph", "n", "edges", "in_degree", "out_degree", "symmetric", "doubly_stochastic", "gap", "period"),
    *("bytes_per_step", "messages_per_step"),
]


@pytest.fixture(autouse=True)
def no_launcher(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    for name in (*SIZE, *RANK, *LOCAL_RANK):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    yield


def run(capsys: pytest.CaptureFixture, *argv: str) -> tuple[str, str]:
    """Standard output and standard error of a command."""
    cli.main(argv)
    out = capsys.readouterr()
    return out.out, out.err


def describe(capsys: pytest.CaptureFixture, *argv: str) -> list[dict[str, Any]]:
    """The JSON objects of a command."""
    return [json.loads(line) for line in run(capsys, "graph", *argv, "--json")[0].splitlines()]


def run_refused(capsys: pytest.CaptureFixture, *argv: str) -> str:
    """The error message of a command that ends with status 2."""
    with pytest.raises(SystemExit) as caught:
        cli.main(argv)
    assert caught.value.code == 2
    return capsys.readouterr().err


def test_json_is_one_object_for_each_graph(capsys: pytest.CaptureFixture) -> None:
    ring, torus = describe(capsys, "ring", "torus", "-n", "12")
    assert [ring["graph"], torus["graph"]] == ["ring", "torus"]
    for description in (ring, torus):
        assert set(COMPARED_KEYS) <= description.keys()
    assert {key: ring[key] for key in COMPARED_KEYS if key != "gap"} == {
        "graph": "ring",
        "n": 12,
        "edges": 24,
        "in_degree": 2,
        "out_degree": 2,
        "symmetric": True,
        "doubly_stochastic": True,
        "period": 1,
        "bytes_per_step": 2 * 4 * 25.6e6,
        "messages_per_step": 2,
    }
    assert ring["gap"] == pytest.approx(0.08932, abs=5e-6)
    assert torus["gap"] == pytest.approx(0.4)


def test_a_schedule_is_described_over_its_period_or_for_one_round(capsys: pytest.CaptureFixture) -> None:
    (schedule,) = describe(capsys, "one_peer_exponential", "-n", "16")
    assert (schedule["gap"], schedule["period"], schedule["rounds"], schedule["rounds_simulated"]) == (1.0, 4, 4, 4)
    (round_1,) = describe(capsys, "one_peer_exponential", "-n", "16", "--round", "1")
    assert round_1["gap"] == pytest.approx(0.0, abs=1e-12)
    assert round_1["rounds"] is None


def test_the_second_moment_of_a_random_schedule(capsys: pytest.CaptureFixture) -> None:
    (description,) = describe(capsys, "random_ring", "-n", "16", "--seed", "5")
    assert description["graph"] == "random_ring:seed=5"
    assert description["second_moment_gap"] == pytest.approx(0.7111, abs=5e-5)
    assert description["second_moment_error"] == 0
    assert description["gap"] == pytest.approx(1 - np.sqrt(1 - description["second_moment_gap"]))
    assert description["period"] is None


def test_the_epoch_selects_the_graph_of_ada(capsys: pytest.CaptureFixture) -> None:
    degrees = [
        describe(capsys, "ada:k0=10,gamma=0.02", "-n", "96", "--epoch", epoch)[0]["in_degree"]
        for epoch in ("0", "50", "1000")
    ]
    assert degrees == [10, 8, 2]


def test_weights_that_do_not_keep_the_mean_are_marked_and_give_a_warning(capsys: pytest.CaptureFixture) -> None:
    out, err = run(capsys, "graph", "star", "-n", "5", "--weights", "uniform")
    assert "NO" in out
    assert (
        "the replicas do not converge to their mean but to a weighted mean, in which replica 0 has weight 0.385" in err
    )
    (description,) = describe(capsys, "star:weights=uniform", "-n", "5")
    assert description["doubly_stochastic"] is False
    assert description["max_limit_weight"] == pytest.approx(5 / 13)
    assert description["min_limit_weight"] == pytest.approx(2 / 13)


def test_a_file_of_edges_is_a_graph(capsys: pytest.CaptureFixture, tmp_path: Path) -> None:
    (tmp_path / "path.edges").write_text("0 1\n1 2\n")
    (description,) = describe(capsys, "file:path.edges", "-n", "3", "--weights", "max_degree")
    assert description["gap"] == pytest.approx(1 / 3)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("graph", ["ring", "exponential", "base_k:k=2"])
def test_one_graph_is_drawn(capsys: pytest.CaptureFixture, tmp_path: Path, graph: str) -> None:
    run(capsys, "graph", graph, "-n", "12", "--plot", "new/one.png")
    assert (tmp_path / "new/one.png").read_bytes().startswith(b"\x89PNG")


def test_several_graphs_are_drawn_together(capsys: pytest.CaptureFixture, tmp_path: Path) -> None:
    out, _ = run(capsys, "graph", "ring", "base_k", "random_ring", "-n", "12", "--plot", "several.png")
    assert "plot: several.png" in out
    assert (tmp_path / "several.png").read_bytes().startswith(b"\x89PNG")


def test_recommend_prints_a_table_and_writes_a_plot(capsys: pytest.CaptureFixture, tmp_path: Path) -> None:
    out, _ = run(
        capsys,
        *("recommend", "-n", "24", "--parameters", "25.6e6", "--ranks_per_node", "6"),
        *("--link", "inter_node:bandwidth=25e9", "--link", "intra_node:bandwidth=50e9", "--plot", "times.png"),
    )
    for message in (
        "allreduce (ring)",
        "--group_size node",
        "exact after one round",
        "best fixed graph: hvd-gossip train --graph",
    ):
        assert message in out
    assert (tmp_path / "times.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("n", [1, 2, 500, 1000])
def test_drawings_of_few_and_of_many_replicas(tmp_path: Path, n: int) -> None:
    assert graphs.draw_topology(graphs.ring(n), tmp_path / "ring.png") == tmp_path / "ring.png"
    assert (tmp_path / "ring.png").stat().st_size > 1000


@pytest.mark.parametrize(
    ("argv", "messages"),
    [
        (["graph", "rign", "-n", "8"], ["unknown graph 'rign'", "did you mean 'ring'?", *GRAPHS]),
        (["graph", "ring"], ["the number of replicas is missing", "-n 96"]),
        (["recommend"], ["the number of replicas is missing", "-n 96"]),
        (["graph", "ring", "-n", "0"], ["between 1 and 10,000,000 replicas, but got 0"]),
        (["graph", "-n", "8"], ["graphs"]),
        (["graph", "torus", "-n", "7"], ["7 replicas cannot form a torus", "6 or 8 replicas", "shape=1x7"]),
        (["graph", "ring_lattice", "-n", "8"], ["needs the option k: give ring_lattice:k=…"]),
        (["graph", "ring_lattice:k=8", "-n", "8"], ["k must be less than n, but got k = 8 for 8 replicas"]),
        (["graph", "ring_lattice:k=3", "-n", "8"], ["must be even, but got 3", "Use 2 or 4"]),
        (["graph", "ring", "-n", "8", "--weights", "unform"], ["did you mean 'uniform'?"]),
        (["graph", "exponential", "-n", "8", "--weights", "metropolis"], ["is directed: replica 0 receives from"]),
        (["graph", "file:nowhere.edges", "-n", "8"], ["nowhere.edges cannot be read: No such file"]),
        (["graph", "ring", "-n", "8", "--epsilon", "2"], ["got epsilon = 2.0"]),
        (["graph", "ring", "-n", "8", "--plot", "ring.gif"], ["name must end in .png"]),
        (["graph", "ring", "-n", "8", "--round", "-1"], ["round must be a non-negative integer, but got -1"]),
        (["recommend", "-n", "8", "--link", "network:latency=1"], ["unknown link 'network'"]),
        (["recommend", "hypercube", "-n", "6"], ["must be a power of two, such as 4 or 8"]),
        (["graph", "ring", "-n", "100000000000000000000"], ["must be between 1 and 10,000,000 replicas"]),
        (["graph", "alternating", "-n", "100000"], ["graph 'alternating", "the limit is 20,000,000"]),
        (["graph", "erdos_renyi", "-n", "100000"], ["the limit is 20,000,000"]),
        (["recommend", "base_k:k=99999", "-n", "100000"], ["graph 'base_k:k=99999", "the limit is 20,000,000"]),
        (["graph", "ring", "torus", "-n", "1", "--plot", "one.png"], ["a single replica needs no consensus"]),
        (["recommend", "-n", "1", "--plot", "one.png"], ["there is nothing to plot"]),
        (["graph", "ring", "-n", "8", "--plot", "."], ["name must end in .png"]),
        (["recommend", "-n", "8", "--link", "inter_node"], ["Set any of inter_node:latency=…"]),
        (["recommend", "-n", "8", *["--link", "intra_node:latency=1"] * 2], ["Link 'intra_node' is given twice"]),
        (["recommend", "-n", "8", "--parameters", "inf"], ["got parameters = inf"]),
        (["graph", "ring", "-n", "8", "--bytes_per_parameter", "inf"], ["got bytes_per_parameter = inf"]),
        (["graph", "file:/dev/zero", "-n", "8"], ["/dev/zero is not a regular file"]),
        (["graph", "torus:shape=2x4,dimensions=2", "-n", "8"], ["`shape` cannot be combined with `dimensions`"]),
        (["graph", "random_ring:weights=fastest", "-n", "8"], ["be optimized in every round"]),
    ],
)
def test_errors_end_with_status_2(capsys: pytest.CaptureFixture, argv: list[str], messages: list[str]) -> None:
    error = run_refused(capsys, *argv)
    for message in messages:
        assert message in error


def test_an_error_names_the_graph_once(capsys: pytest.CaptureFixture) -> None:
    assert run_refused(capsys, "graph", "hypercube", "-n", "6").count("hypercube'") == 1


def test_recommend_as_json(capsys: pytest.CaptureFixture) -> None:
    out, _ = run(capsys, "recommend", "-n", "8", "ring", "star", "star:weights=uniform", "--json")
    result = json.loads(out)
    assert (result["n"], result["epsilon"], result["skipped"]) == (8, 1e-3, {})
    seconds = [choice["seconds_per_step"] for choice in result["choices"]]
    assert seconds == sorted(seconds)
    without_mean = [choice["graph"] for choice in result["choices"] if "does not preserve the mean" in choice["reason"]]
    assert without_mean == ["star:weights=uniform"]


def test_consensus_after_the_simulated_rounds_is_not_called_never(capsys: pytest.CaptureFixture) -> None:
    out, _ = run(capsys, "graph", "ada:k0=20,gamma=1,by=round", "-n", "96")
    assert "> 1,000" in out
    assert "never" not in out


def test_a_pipe_is_refused_as_a_file_of_edges(capsys: pytest.CaptureFixture, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    assert "pipe is not a regular file" in run_refused(capsys, "graph", f"file:{tmp_path / 'pipe'}", "-n", "4")


def test_a_bare_ada_names_the_graph_that_a_run_would_take(capsys):
    _, err = run(capsys, "graph", "ada", "-n", "10")
    assert "train and simulate run ada:k0=9,over=EPOCHS" in err
