"""`recommend`, the simulator's clock and DBench use one model of the duration of a step."""

from __future__ import annotations

from typing import Any

import pytest

from hvd_gossip.dbench import step_costs as costs_module
from hvd_gossip.dbench.step_costs import step_costs
from hvd_gossip.graphs.analysis.cost import staged_mean_seconds
from hvd_gossip.graphs.analysis.machine import Link, Machine, parse_links
from hvd_gossip.graphs.analysis.recommend import OVERLAP, Recommendation, recommend
from hvd_gossip.mixing.packed_means import stages
from hvd_gossip.train.options import ClockConfig, OptimizerConfig, TrainConfig

N = 8
PARAMETERS = 25.6e6
COMPUTE = 0.1
GRAPHS = ("ring", "exponential", "one_peer_exponential")


def link(bandwidth: float) -> str:
    return f"inter_node:bandwidth={bandwidth}"


def recommended(bandwidth: float, slowdown: float = 1) -> Recommendation:
    links = parse_links([link(bandwidth)])
    return recommend(N, PARAMETERS, links=links, graphs=GRAPHS, compute=COMPUTE, slowdown=slowdown)


def clocked(bandwidth: float, slowdown: float = 1, **method: Any) -> float:
    """Return the mean seconds of a step on the simulator's clock, which DBench reports."""
    clock = ClockConfig(
        compute_time=f"constant:seconds={COMPUTE}",
        stragglers=[f"slow:rank=0,factor={slowdown}"],
        link=[link(bandwidth)],
    )
    config = TrainConfig(n=N, epochs=1, clock=clock, optimizer=OptimizerConfig(momentum=0.0), **method)
    return step_costs(config, PARAMETERS, steps_per_epoch=100)[0].seconds


@pytest.mark.sampled(6)
@pytest.mark.parametrize("slowdown", [1, 3])
@pytest.mark.parametrize("bandwidth", [125e6, 1.25e9, 12.5e9])
def test_recommend_and_the_clock_agree_on_graphs_and_allreduce(bandwidth: float, slowdown: float) -> None:
    choices = {choice.graph: choice for choice in recommended(bandwidth, slowdown).choices}
    for graph in GRAPHS:
        assert choices[graph].options == OVERLAP
        seconds = clocked(bandwidth, slowdown, graph=graph, algorithm="dpsgd:order=awc", overlap=True)
        assert seconds == pytest.approx(choices[graph].seconds)
    allreduce = min(choices["allreduce (ring)"].seconds, choices["allreduce (tree)"].seconds)
    assert clocked(bandwidth, slowdown, algorithm="allreduce") == pytest.approx(allreduce)


@pytest.mark.parametrize(("asked", "epochs"), [("ada", 22), ("ada:k0=23,over=4", 4)])
def test_recommend_and_the_clock_agree_on_a_run_of_ada(asked: str, epochs: int) -> None:
    choices = recommend(24, PARAMETERS, links=parse_links([link(2e9)]), graphs=(asked,), compute=COMPUTE).choices
    choice = next(choice for choice in choices if choice.graph == asked)
    clock = ClockConfig(compute_time=f"constant:seconds={COMPUTE}", link=link(2e9))
    graph = f"ada:k0=23,over={epochs}"
    config = TrainConfig(n=24, epochs=epochs, graph=graph, algorithm="dpsgd:order=awc", overlap=True, clock=clock)
    costs = step_costs(config, PARAMETERS, steps_per_epoch=100)
    assert choice.seconds == pytest.approx(sum(cost.seconds for cost in costs) / epochs)


def test_recommend_and_the_clock_agree_on_periodic_methods() -> None:
    result = recommended(125e6)
    graph = next(choice.graph for choice in result.choices if choice.graph in GRAPHS)
    periodic = {options: seconds for options, seconds in result.faster.items() if "period=" in options}
    assert len(periodic) == 2
    for options, seconds in periodic.items():
        algorithm = options.removeprefix("--algorithm ")
        assert clocked(125e6, graph=graph, algorithm=algorithm) == pytest.approx(seconds)


@pytest.mark.parametrize("bandwidth", [125e6, 12.5e9])
@pytest.mark.parametrize("overlap", [False, True])
def test_a_late_average_saves_as_much_as_any_overlap(bandwidth: float, overlap: bool) -> None:
    """As on ranks, a late average does not need the option."""
    blocking = 4 * clocked(bandwidth, algorithm="diloco:period=4")
    overlapped = 4 * clocked(bandwidth, algorithm="diloco:period=4,delay=2", overlap=overlap)
    exchange = blocking - 4 * COMPUTE
    assert blocking - overlapped == pytest.approx(min(2 * COMPUTE, exchange))


@pytest.mark.parametrize(
    ("method", "hidden"),
    [
        ({"algorithm": "allreduce"}, 2 / 3),
        ({"algorithm": "dpsgd", "graph": "complete", "overlap": True}, 1 / 3),
        ({"algorithm": "dpsgd:order=awc", "graph": "complete", "overlap": True}, 1),
        ({"algorithm": "delay_by_one"}, 1),
    ],
    ids=str,
)
def test_every_method_hides_its_exchange_for_as_long_as_it_computes_beside_it(method: dict, hidden: float) -> None:
    blocking = clocked(125e6, algorithm="local_sgd:period=1")
    assert blocking - clocked(125e6, **method) == pytest.approx(hidden * COMPUTE, rel=1e-2)


@pytest.mark.parametrize(("nodes", "vectors"), [((), 4), ((0, 0, 0, 0, 1, 1, 1, 1), 1)])
def test_a_packed_mean_crosses_the_network_less_if_it_begins_within_nodes(nodes: tuple[int, ...], vectors: int) -> None:
    """Otherwise each of four ranks sends half of its slices to the other node, in both phases."""
    machine = Machine(4, intra_node=Link(0, 1e30), inter_node=Link(0, 1000))
    assert staged_mean_seconds(8, [stage.groups for stage in stages(8, nodes)], 1000, machine) == pytest.approx(vectors)


def test_late_steps_hide_their_exchange() -> None:
    def seconds(delayed_part: float) -> float:
        clock = ClockConfig(compute_time="constant:seconds=1", link="inter_node:bandwidth=6e6,latency=0,overhead=0")
        config = TrainConfig(n=4, epochs=1, clock=clock, algorithm="gossip:delay=true")
        return step_costs(config, 1e6, 100, [{"delayed_part": delayed_part}])[0].seconds

    assert seconds(0) > 1.3
    assert [seconds(0.5), seconds(1)] == pytest.approx([(seconds(0) + 1) / 2, 1])


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "method",
    [
        {"algorithm": "allreduce", "compression": "int4"},
        {"algorithm": "delay_by_one"},
        {"algorithm": "gossip:delay=true", "compression": "int4"},
        {"algorithm": "dpsgd:gain=true,correct_momentum=auto", "graph": "ada:k0=6,over=2", "overlap": True},
    ],
    ids=str,
)
def test_the_shortcuts_of_a_steady_step_change_no_cost(method: dict[str, Any], monkeypatch) -> None:
    clock = ClockConfig(link=link(1e9))
    config = TrainConfig(n=N, epochs=1, clock=clock, optimizer=OptimizerConfig("adamw"), **method)
    quick = step_costs(config, PARAMETERS, 100, [{"delayed_part": 0.5}])
    monkeypatch.setattr(costs_module, "_measured", {})
    monkeypatch.setattr(costs_module, "STEADY_STEPS", costs_module.MIN_STEPS)
    monkeypatch.setattr(costs_module, "without_correction", str)
    assert list(quick[0]) == pytest.approx(list(step_costs(config, PARAMETERS, 100, [{"delayed_part": 0.5}])[0]))
