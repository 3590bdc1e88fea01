"""`recommend`, the simulator's clock and DBench use one model of the duration of a step."""

from __future__ import annotations

from typing import Any

import pytest

from hvd_gossip.dbench.step_costs import step_costs
from hvd_gossip.graphs.analysis.machine import parse_links
from hvd_gossip.graphs.analysis.recommend import OVERLAP, Recommendation, recommend
from hvd_gossip.graphs.analysis.step_time import HIDDEN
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


def test_recommend_and_the_clock_agree_on_periodic_methods() -> None:
    result = recommended(1.25e9)
    graph = next(choice.graph for choice in result.choices if choice.graph in GRAPHS)
    periodic = {options: seconds for options, seconds in result.faster.items() if "period=" in options}
    assert len(periodic) == 2
    for options, seconds in periodic.items():
        algorithm = options.removeprefix("--algorithm ")
        assert clocked(1.25e9, graph=graph, algorithm=algorithm) == pytest.approx(seconds)


@pytest.mark.parametrize("bandwidth", [125e6, 12.5e9])
@pytest.mark.parametrize("overlap", [False, True])
def test_a_late_average_saves_as_much_as_any_overlap(bandwidth: float, overlap: bool) -> None:
    """As on ranks, a late average does not need the option."""
    blocking = 4 * clocked(bandwidth, algorithm="diloco:period=4")
    overlapped = 4 * clocked(bandwidth, algorithm="diloco:period=4,delay=2", overlap=overlap)
    exchange = blocking - 4 * COMPUTE
    assert blocking - overlapped == pytest.approx(HIDDEN * min(2 * COMPUTE, exchange))
