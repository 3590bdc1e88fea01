"""The modeled time of a finished run follows all options that change its traffic, and needs only its records."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import modelled_time, runs
from hvd_gossip.dbench.budgets import epochs_of_equal_bytes
from hvd_gossip.dbench.experiment import to_arguments
from hvd_gossip.dbench.runs import Run
from hvd_gossip.train.config import nested
from hvd_gossip.train.options import ClockConfig, OptimizerConfig, TrainConfig

CLOCK: dict[str, Any] = {
    "parameters": 1e8,
    "link": "inter_node:bandwidth=4e8,latency=0,overhead=0",
    "compute_time": "constant:seconds=0.5",
}
"""A model crosses a link in one second."""
ADAMW = {"optimizer.name": "adamw", "lr.base": 3e-4}


def finished_run(simulated: bool = True, times: tuple[float, ...] = (), **options: Any) -> Run:
    """Return two epochs of ten steps on a ring of eight replicas, with these modeled times in their records."""
    config = TrainConfig(n=8, epochs=2, graph="ring", algorithm="dpsgd", compression="none")
    records = [{"step": 10 * epoch, "seconds": 3.0, "compute_seconds_per_step": 0.25} for epoch in (1, 2)]
    for record, seconds in zip(records, times, strict=False):
        record["modelled_seconds"] = seconds
    info = {"simulated": simulated, "parameters": 1000}
    return Run(Path("run"), nested(dataclasses.replace(config, **options)), info, records)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "average_state"},
        {"algorithm": "average_state:base=local_sgd", **ADAMW},
        {"algorithm": "dpsgd:gain=true", "optimizer.clip_norm": 0.1, **ADAMW},
    ],
    ids=str,
)
def test_the_modeled_time_is_that_of_the_clock(tmp_path: Path, options: dict[str, Any]) -> None:
    common = {"model": "mlp", "n": 4, "epochs": 1, "data.batch_size": 30, "progress": "none", "run": tmp_path}
    clock = {f"clock.{name}": value for name, value in CLOCK.items()}
    main(["simulate", *to_arguments(common | clock | options)])
    run = runs.read(tmp_path)
    expected = run.records[0].pop("modelled_seconds")
    [timed], notes = modelled_time.on_machine([run], {})
    assert timed.elapsed[-1] == pytest.approx(expected, rel=0.02)
    assert not notes


def test_runs_that_differ_only_in_their_optimizer_have_their_own_times() -> None:
    optimizers = [OptimizerConfig("sgd", momentum=0.0), OptimizerConfig("sgd"), OptimizerConfig("adamw")]
    found = [finished_run(algorithm="average_state", optimizer=optimizer) for optimizer in optimizers]
    timed, _ = modelled_time.on_machine(found, CLOCK)
    # Each of two neighbors gets the model, and none, one or two tensors of state.
    assert [run.elapsed[-1] / 20 for run in timed] == pytest.approx([2.5, 4.5, 6.5], rel=1e-3)


def test_a_random_graph_is_drawn_with_the_seed_of_its_run() -> None:
    def seconds(graph: str, seed: int) -> float:
        [timed], _ = modelled_time.on_machine([finished_run(n=16, graph=graph, seed=seed)], CLOCK)
        return float(timed.elapsed[-1])

    assert seconds("erdos_renyi", 2) == seconds("erdos_renyi:seed=2", 1) != seconds("erdos_renyi", 1)


def test_an_unknown_amount_of_state_gives_no_time() -> None:
    run = finished_run(simulated=False, algorithm="average_state", optimizer=OptimizerConfig("muon"))
    [timed], [note] = modelled_time.on_machine([run], CLOCK)
    assert np.isnan(timed.elapsed).all()
    assert "Muon's state" in note


@pytest.mark.parametrize(("momentum", "epochs"), [(0.0, 6), (0.9, 3)])
def test_a_budget_of_bytes_counts_the_momentum(momentum: float, epochs: int) -> None:
    reference = TrainConfig(model="mlp", graph="ring", algorithm="dpsgd", epochs=7)
    config = dataclasses.replace(reference, algorithm="average_state", optimizer=OptimizerConfig(momentum=momentum))
    # Even without state, the replicas send a few numbers more than the reference.
    assert epochs_of_equal_bytes(config, 8, reference) == epochs


def test_a_budget_of_very_many_epochs_is_estimated_from_a_sample() -> None:
    reference = TrainConfig(model="mlp", graph="one_peer_exponential", algorithm="dpsgd", epochs=10**6)
    assert epochs_of_equal_bytes(dataclasses.replace(reference, graph="ring"), 8, reference) == 500_000


OWN_METHODS = [{"algorithm": "mine"}, {"algorithm": "periodic_gossip:period=2,base=mine"}, {"graph": "mine:chord=2"}]


@pytest.mark.parametrize("own", OWN_METHODS, ids=str)
def test_a_method_that_is_not_registered_keeps_its_recorded_times(own: dict[str, Any]) -> None:
    clocked = finished_run(times=(20.0, 40.0), clock=ClockConfig(**CLOCK), **own)
    for clock in ({}, CLOCK):
        assert modelled_time.on_machine([clocked], clock) == ([clocked], [])
    assert modelled_time.mean_times(clocked).tolist() == [0.5] * 8
    assert modelled_time.machine_options([clocked])["compute"] == 0.5
    assert "constant:seconds=0.5" in modelled_time.describe_machine([clocked])

    measured = finished_run(simulated=False, **own)
    assert modelled_time.on_machine([measured], {}) == ([measured], [])
    assert modelled_time.machine_options([measured])["compute"] == 0.25


@pytest.mark.parametrize("own", OWN_METHODS, ids=str)
def test_a_method_that_is_not_registered_has_no_time_on_another_machine(own: dict[str, Any]) -> None:
    found = [finished_run(times=(20.0, 40.0), seed=seed, **own) for seed in (1, 2)]
    [*unknown, known], [note] = modelled_time.on_machine([*found, finished_run()], CLOCK)
    assert all(np.isnan(run.elapsed).all() for run in unknown)
    assert known.elapsed[-1] == pytest.approx(50)
    assert note.endswith(
        f"because {next(iter(own))} 'mine' is not registered. Give its file to report with --extension."
    )


def test_allreduce_is_timed_whatever_graph_it_was_given() -> None:
    [timed], notes = modelled_time.on_machine([finished_run(algorithm="allreduce", graph="mine")], CLOCK)
    assert timed.elapsed[-1] == pytest.approx(20 * (0.5 / 3 + 2 * 7 / 8))
    assert not notes


def test_stored_times_that_hide_a_tenth_of_an_exchange_are_modeled_again() -> None:
    clock = ClockConfig(**CLOCK)
    overlapped = finished_run(times=(24.5, 49.0), clock=clock, algorithm="dpsgd:order=awc", overlap=True)
    blocking = finished_run(times=(25.5, 51.0), clock=clock)
    timed, notes = modelled_time.on_machine([overlapped, blocking], {})
    assert [run.elapsed[-1] for run in timed] == pytest.approx([40, 51])
    assert not notes
    overlapped.records[0]["inter_node_bytes_per_step"] = 8.0
    assert modelled_time.on_machine([overlapped], {}) == ([overlapped], [])
