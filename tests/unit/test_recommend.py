"""Recommended graphs: their order, their options, the reasons, and what is skipped."""

from __future__ import annotations

import csv
import json
import re
import shlex
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
from run_folders import change_records, write_run

from hvd_gossip.cli.main import main
from hvd_gossip.cli.parsers import make_parser
from hvd_gossip.graphs import schedule
from hvd_gossip.graphs.analysis import methods as ranking
from hvd_gossip.graphs.analysis.cost import ring_allreduce_cost, schedule_cost
from hvd_gossip.graphs.analysis.machine import Link, Machine, parse_links
from hvd_gossip.graphs.analysis.recommend import CANDIDATES, Choice, Training, recommend
from hvd_gossip.graphs.analysis.step_time import StepTimes


def best(**options: Any) -> Choice:
    """Return the best graph, allreduce left out."""
    choices = recommend(**options).choices
    return next(choice for choice in choices if not choice.graph.startswith("allreduce"))


def test_choices_are_ranked_by_the_duration_of_a_step_with_a_reason() -> None:
    """Those that mix too slowly come last."""
    choices = recommend(24, 1e6, ranks_per_node=6, max_steps=10).choices
    assert (choices[0].steps > 10, choices[-1].steps > 10) == (False, True)
    for one, other in combinations(choices, 2):
        assert (one.steps > 10, one.seconds) <= (other.steps > 10, 1.05 * other.seconds)
        assert one.steps <= other.steps or one.seconds < other.seconds
    for choice in choices:
        assert re.search("round", choice.reason)
        assert choice.exchange.limit in choice.reason


def test_every_candidate_is_ranked_or_skipped_with_a_reason() -> None:
    result = recommend(24, 1e6)
    names = {choice.graph for choice in result.choices}
    assert names | result.skipped.keys() == {*CANDIDATES, "allreduce (ring)", "allreduce (tree)"}
    assert not names & result.skipped.keys()
    assert result.skipped.keys() == {"hypercube"}
    assert "power of two" in result.skipped["hypercube"]


def test_groups_make_gossip_cheaper_than_an_allreduce_on_nodes_with_several_ranks() -> None:
    """1,008 replicas, 6 on a node: one model leaves a node, not six."""
    options: dict[str, Any] = {"n": 1008, "parameters": 25.6e6, "ranks_per_node": 6}
    choice, choices = best(**options), recommend(**options, graphs=("ring",)).choices
    assert choice.options == "--group_size node" and choice.steps <= 100
    assert choice.seconds < min(other.seconds for other in choices if other.graph.startswith("allreduce"))


def test_a_graph_of_groups_may_fit_where_one_of_replicas_does_not() -> None:
    assert best(n=24, parameters=1e6, ranks_per_node=6, graphs=("hypercube",)).degree == 2


def test_a_long_computation_hides_exchanges() -> None:
    options: dict[str, Any] = {"n": 64, "parameters": 1e6, "ranks_per_node": 4}
    assert best(**options, compute=0.5).seconds == pytest.approx(0.5, rel=0.05)
    assert recommend(**options, compute=0.5).choices[0].graph.startswith("allreduce")
    assert best(**options, compute=1e-6).seconds > 1e-5
    assert not recommend(**options, compute=0.5).faster


def test_fewer_bytes_and_fewer_exchanges_are_offered_where_they_help() -> None:
    result, choice = recommend(64, 1e8), best(n=64, parameters=1e8)
    assert result.faster["--algorithm periodic_gossip:period=2"] == pytest.approx(choice.seconds / 2)
    assert result.faster["--compression bf16"] == pytest.approx(choice.seconds / 2, rel=0.01)
    assert "--compression bf16" not in recommend(64, 1e8, bytes_per_parameter=2).faster


def test_exact_schedules_need_one_period() -> None:
    steps = {choice.graph: choice.steps for choice in recommend(96, 1e6).choices}
    assert steps["base_k:k=2"] == 6
    assert steps["complete"] == steps["allreduce (ring)"] == 1
    assert steps["ring"] > steps["torus"] > steps["exponential"]


def test_high_latency_favors_graphs_with_few_messages() -> None:
    slow = {"inter_node": Link(latency=1e-3, bandwidth=1e12)}
    graphs = [choice.graph for choice in recommend(64, 1e6, links=slow).choices]
    assert graphs.index("base_k:k=4") < graphs.index("allreduce (ring)")
    wide = {"inter_node": Link(latency=1e-9, bandwidth=1e9)}
    graphs = [choice.graph for choice in recommend(64, 1e6, links=wide).choices]
    assert graphs.index("allreduce (ring)") < graphs.index("exponential")


def test_a_weaker_consensus_takes_fewer_steps() -> None:
    strict, loose = (
        {choice.graph: choice.steps for choice in recommend(48, 1e6, epsilon=value).choices} for value in (1e-6, 1e-2)
    )
    assert strict["ring"] > 2.9 * loose["ring"]
    assert strict["base_k:k=2"] == loose["base_k:k=2"]


def test_given_graphs_are_compared_with_allreduce_alone() -> None:
    result = recommend(8, 1e6, graphs=("ring", "hypercube"))
    assert {choice.graph for choice in result.choices} == {"ring", "hypercube", "allreduce (ring)", "allreduce (tree)"}


@pytest.mark.parametrize("n", [1, 2, 3])
def test_recommendations_for_few_replicas(n: int) -> None:
    result = recommend(n, 1e6, 2)
    assert len(result.choices) > 5


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"n": 0}, "expected an integer number of replicas of at least 1"),
        ({"parameters": 0}, "got parameters = 0"),
        ({"parameters": float("inf")}, "got parameters = inf"),
        ({"epsilon": 1.0}, "got epsilon = 1.0, expected a fraction between 0 and 1"),
        ({"epsilon": 0}, "got epsilon = 0, expected a fraction between 0 and 1"),
        ({"bytes_per_parameter": 0}, "got bytes_per_parameter = 0"),
        ({"compute": -1}, "got compute = -1, expected seconds, at least 0"),
        ({"slowdown": 0.5}, "got slowdown = 0.5, expected a factor of at least 1"),
        ({"slowdown": 2}, "slowdown = 2 requires `compute`"),
        ({"graphs": ("rign",)}, "did you mean 'ring'?"),
        ({"graphs": ("torus",), "n": 7}, "7 replicas cannot form a torus"),
    ],
)
def test_invalid_arguments_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        recommend(**{"n": 8, "parameters": 1e6, **options})


def test_a_slow_replica_and_a_slow_link_call_for_other_methods():
    options = {"n": 24, "parameters": 124e6, "links": {"inter_node": Link(1e-4, 125e6)}, "compute": 0.5}
    even, uneven = recommend(**options).faster, recommend(**options, slowdown=3).faster
    assert not any("adpsgd" in name for name in even) and "adpsgd" in next(iter(uneven))
    assert all(any(part in name for name in even) for part in ("periodic_gossip", "diloco", "fit_to_link", "bf16"))


def test_the_command_says_what_it_assumes_and_names_the_default(capsys):
    main(["recommend", "-n", "16", "ring"])
    shown = capsys.readouterr().out
    assert "no computation at all (assumed, so nothing overlaps" in shown and "between nodes (assumed)" in shown
    job = "--compute 0.001 --parameters 1e7 --link inter_node:bandwidth=1e9 --memory_bandwidth 2e12"
    main(["recommend", "-n", "16", "ring", *job.split()])
    shown = capsys.readouterr().out
    assert "assumed" not in shown and "best: hvd.DistributedOptimizer without arguments" in shown


def test_nodes_have_nvlink_by_default_and_the_verdict_says_so(capsys):
    def verdict(*options):
        job = "ring -n 32 --ranks_per_node 8 --compute 0.4 --parameters 1.3B --link 100Gbit"
        main(["recommend", *job.split(), *options])
        shown = capsys.readouterr().out
        return shown[shown.index("best: ") : shown.index("best fixed graph")]

    default = verdict()
    assert default.startswith("best: hvd.DistributedOptimizer without arguments")
    assert "2,400 Gbit/s inside a node, as with NVLink" in default
    *_, option, value = default.split()
    slow = verdict(option, value.removesuffix("."))
    assert slow.startswith("best: PyTorch's DistributedDataParallel") and "inside a node" not in slow
    assert "inside a node" not in verdict("--ranks_per_node", "1")


def test_the_function_assumes_nvlink_and_the_clock_of_stored_runs_shared_memory():
    nvlink = parse_links(["intra_node:bandwidth=2400Gbit"])
    assert recommend(8, 1e8, 4, graphs=("ring",)) == recommend(8, 1e8, 4, nvlink, graphs=("ring",))
    assert Machine().intra_node.bandwidth == parse_links([])["intra_node"].bandwidth == 20e9


def ranked_methods(capsys, *arguments):
    main(["recommend", "ring", "--json", *arguments])
    return json.loads(capsys.readouterr().out)["methods"]


JOB = "--parameters 60000 --compute 0.4 --link inter_node:latency=1e-4,bandwidth="


@pytest.mark.sampled(5, shift=2)
@pytest.mark.parametrize(
    ("arguments", "first"),
    [
        ("-n 1", "gossip"),
        ("-n 4 --ranks_per_node 4 --compute 0.1", "gossip"),
        ("-n 1008 --ranks_per_node 6 --link 10Gbit", "4-bit mean"),
        # At 100 Gbit/s, 16 bits take less time than the 4-bit mean's host does.
        ("-n 16", "DDP, 16-bit hook"),
        ("-n 1008 --ranks_per_node 6", "DDP, 16-bit hook"),
        (f"-n 16 {JOB}6.25e5", "4-bit mean"),
        (f"-n 16 {JOB}1.25e5", "4-bit mean"),
        (f"-n 16 {JOB}1.25e6 --slowdown 3", "AD-PSGD"),
        (f"-n 16 {JOB}6.25e5 --slowdown 1.2", "4-bit mean"),
        # The link carries too few exchanges for AD-PSGD.
        (f"-n 12 {JOB}1.25e5 --slowdown 3", "4-bit mean"),
        # The accuracy of the others has not been measured at this scale.
        (f"-n 128 {JOB}1.25e5 --slowdown 3", "4-bit mean"),
        # The exact mean hides behind the backward pass, and rounding would only cost time.
        ("-n 16 --compute 0.1", "DDP"),
    ],
)
def test_the_default_comes_first_unless_another_method_reaches_the_same_accuracy_sooner(capsys, arguments, first):
    methods = ranked_methods(capsys, *arguments.split())
    assert methods[0]["method"] == first
    assert {"gossip", "allreduce"} <= {method["method"] for method in methods}
    for method in methods:
        make_parser().parse_args(["train", *shlex.split(method["options"])])


@pytest.mark.parametrize("per_node", [1, 8])
def test_the_kernels_of_few_bits_cost_time_and_memory(capsys, per_node):
    job = f"-n {4 * per_node} --ranks_per_node {per_node} --parameters 1e9 --compute 100 --memory_bandwidth 2e12"
    methods = {method["method"]: method for method in ranked_methods(capsys, *job.split())}
    mean = methods["4-bit mean"]
    assert mean["kernel_seconds_per_step"] == pytest.approx(0.011 / per_node + 0.004)
    assert mean["seconds_per_step"] - 100 == pytest.approx(mean["kernel_seconds_per_step"])
    assert mean["extra_copies"] - methods["DDP"]["extra_copies"] == pytest.approx(1.125 / per_node)
    assert methods["gossip"]["kernel_seconds_per_step"] - mean["kernel_seconds_per_step"] == pytest.approx(0.046)


@pytest.mark.parametrize("bandwidth", ["1.25e5", "1.25e6", "1.25e7"])
def test_ddp_and_the_baseline_hide_their_allreduce_behind_the_backward_pass(capsys, bandwidth):
    methods = {method["method"]: method for method in ranked_methods(capsys, *f"-n 16 {JOB}{bandwidth}".split())}
    without_computation = ranked_methods(capsys, *f"-n 16 {JOB}{bandwidth} --compute 0".split())
    [exchange] = [method["seconds_per_step"] for method in without_computation if method["method"] == "allreduce"]
    for name in ("DDP", "allreduce"):
        assert methods[name]["seconds_per_step"] == pytest.approx(0.4 + max(0, exchange - 0.4 * 2 / 3))


def test_gains_are_relative_to_ddp_with_its_16_bit_hook_on_a_slow_link(capsys):
    job = ["-n", "4", "--parameters", "124M", "--link", "1Gbit"]
    seconds = {method["method"]: method["seconds_per_step"] for method in ranked_methods(capsys, *job)}
    assert seconds["DDP"] == pytest.approx(1.5 * 4 * 124e6 / 125e6, rel=0.01)
    assert seconds["DDP, 16-bit hook"] == pytest.approx(seconds["DDP"] / 2, rel=0.01)
    main(["recommend", "ring", *job])
    row = next(line for line in capsys.readouterr().out.splitlines() if line.strip().startswith("4-bit mean"))
    assert f" {seconds['4-bit mean'] / seconds['DDP, 16-bit hook']:.2f} " in row


@pytest.mark.parametrize(
    ("parameters", "link"), [("1.5B", "100Mbit"), ("1500m", "0.1 Gbps"), ("1500000k", "inter_node:bandwidth=100Mb/s")]
)
def test_sizes_and_links_may_have_units(capsys, parameters, link):
    expected = ranked_methods(capsys, "-n", "4", "--parameters", "1.5e9", "--link", "inter_node:bandwidth=12.5e6")
    assert ranked_methods(capsys, "-n", "4", "--parameters", parameters, "--link", link) == expected


@pytest.mark.parametrize("link", ["1", "1GB", "1Gbti"])
def test_a_bandwidth_without_a_known_unit_is_refused(link):
    with pytest.raises(ValueError, match="Write it as in 1Gbit"):
        parse_links([link])


def test_a_graph_that_takes_the_same_time_is_not_called_faster(capsys):
    main(["recommend", "-n", "4", "--parameters", "124M", "--link", "1Gbit", "--compute", "0.5"])
    assert "is faster" not in capsys.readouterr().out


SHARED_MEMORY = ("--link", "intra_node:bandwidth=20e9")


def test_ddp_is_recommended_where_it_wins(capsys):
    main(["recommend", "ring", "-n", "8", "--ranks_per_node", "8", "--compute", "0", *SHARED_MEMORY])
    assert "best: PyTorch's DistributedDataParallel with its bf16_compress_hook\n" in capsys.readouterr().out
    main(["recommend", "ring", "-n", "16", "--compute", "0.1"])
    assert "best: PyTorch's DistributedDataParallel\n" in capsys.readouterr().out


def measured_jobs():
    with Path(__file__).with_name("slow_links.csv").open() as file:
        rows = list(csv.DictReader(line for line in file if not line.startswith("#")))
    return {job: [row for row in rows if row["job"] == job] for job in dict.fromkeys(row["job"] for row in rows)}


def predicted_ms(row):
    n, period, width = (int(row[name]) for name in ("hosts", "period", "bytes_per_parameter"))
    # Messages take 1.06 of the link's time, with their headers.
    size, machine = int(row["parameters"]), Machine(inter_node=Link(1e-4, float(row["mbit"]) * 1e6 / 8 / 1.06))
    times = StepTimes(n, float(row["compute_ms"]) / 1e3, float(row["slowdown"]))
    mean = ring_allreduce_cost(n, size, machine, width).seconds
    pair = schedule_cost(schedule("one_peer_exponential", n), size, machine, width).seconds
    seconds = {
        "DDP": times.in_turn(mean),
        "local SGD": times.in_turn(mean, period),
        "DiLoCo": times.in_turn(mean, period),
        "one peer": times.in_turn(pair, period),
        "NoLoCo": times.in_turn(pair, period),
        # These ranks computed on the cores that also had to carry the exchange, so overlap hid next to nothing.
        "overlap": times.in_turn(pair),
        "fit_to_link": times.fitted_to_link(),
        "AD-PSGD": times.asynchronous(pair, period),
    }
    return 1e3 * seconds[row["method"]]


@pytest.mark.parametrize("job", measured_jobs())
def test_steps_over_slow_links_take_what_is_predicted_and_come_in_that_order(job):
    pairs = [(predicted_ms(row), float(row["ms"])) for row in measured_jobs()[job]]
    assert all(1 / 1.3 < predicted / measured < 1.3 for predicted, measured in pairs)
    for (one, measured), (other, other_measured) in combinations(sorted(pairs), 2):
        # Closer predictions decide nothing.
        assert measured < other_measured or other < 1.1 * one


def test_half_of_the_measurements_were_not_used_for_fitting():
    rows = [row for job in measured_jobs().values() for row in job]
    assert len(rows) >= 12 and 2 * sum(row["fitted"] == "no" for row in rows) >= len(rows)


def test_no_network_makes_the_4_bit_mean_faster_than_its_host():
    links = parse_links([f"{kind}_node:bandwidth=1e18,latency=0,overhead=0" for kind in ("intra", "inter")])
    job = {"parameters": 1.1e9, "bytes_per_parameter": 4, "compute": 0.0}
    training = Training(n=1024, machine=Machine(8, **links), epsilon=1e-3, seed=0, slowdown=1.0, **job)
    assert ranking.four_bit_methods(training, 1e20, None)[0].seconds == pytest.approx(0.073, abs=0.001)


SLOW_LINK = "--ranks_per_node 1 --parameters 1000 --compute 0.1 --link inter_node:bandwidth=8203,latency=0,overhead=0"
"""The 4-bit mean of four ranks takes as long as the computation."""


def test_gossip_is_ranked_as_if_no_step_were_late(capsys):
    methods = {method["method"]: method for method in ranked_methods(capsys, "-n", "4", *SLOW_LINK.split())}
    assert methods["gossip"]["seconds_per_step"] == methods["4-bit mean"]["seconds_per_step"] > 0.13
    assert methods["gossip"]["seconds_per_delayed_step"] == pytest.approx(0.1, rel=1e-3)
    main(["recommend", "ring", "-n", "4", *SLOW_LINK.split()])
    assert re.search(r"gossip +100 to 133.3 ", capsys.readouterr().out)


@pytest.mark.parametrize(("n", "compression", "part"), [(4, "auto", 0.25), (8, "auto", 0), (4, "none", 0)])
def test_a_run_of_gossip_between_nodes_at_the_same_scale_tells_how_much_is_late(tmp_path, capsys, n, compression, part):
    def gossip(*options):
        methods = ranked_methods(capsys, *options, "-n", str(n), *SLOW_LINK.split())
        return next(method for method in methods if method["method"] == "gossip")

    run = write_run(tmp_path / "run", algorithm="gossip", compression=compression, graph="auto")
    change_records(run, delayed_part=(0.0, 0.5))
    assumed = gossip()
    expected = (1 - part) * assumed["seconds_per_step"] + part * assumed["seconds_per_delayed_step"]
    assert gossip("--runs", str(run))["seconds_per_step"] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("n", "ranks_per_node", "graph", "expected"),
    [
        (1008, 1, "ada", "mean cost of a run from 112 to 2 neighbors"),
        (96, 6, "ada", "mean cost of a run from 15 to 2 neighbors"),
        (96, 1, "ada:k0=20,by=round,over=1000000,reverse=true", "mean cost of a run from 2 to 20 neighbors"),
        (96, 1, "ada:k0=20,gamma=1", "at the start, "),
        (96, 1, "ada:k0=20,gamma=0.01,by=round", "at the start, "),
        (3, 1, "ada", "exact after one round"),
    ],
)
def test_ada_says_which_part_of_its_run_is_counted(n, ranks_per_node, graph, expected):
    choice = best(n=n, parameters=1e6, ranks_per_node=ranks_per_node, graphs=(graph,))
    assert choice.graph == graph
    assert choice.reason.startswith(expected)
    assert choice.exchange.bytes <= 3 * 4e6


@pytest.mark.parametrize(
    ("arguments", "expected", "has_allreduce"),
    [
        (
            "-n 96 --ranks_per_node 6 --compute 0.039 base_k:k=4 one_peer_exponential",
            "one_peer_exponential is faster (39 vs. 39.86 ms), but mixes more slowly (steps to consensus: 31 vs. 4)",
            True,
        ),
        ("-n 1008 ring complete", "ring is faster (16.39 vs. 18.39 ms), but mixes more slowly", False),
        ("-n 1008 ring", "Graphs above 100 steps come last", False),
        ("-n 8 --ranks_per_node 8 --compute 0.01 ring", "times as long as DDP, 16-bit hook", False),
    ],
)
def test_the_command_says_why_a_slower_row_comes_first(capsys, arguments, expected, has_allreduce):
    main(["recommend", *arguments.split(), *SHARED_MEMORY])
    shown = capsys.readouterr().out
    assert expected in shown
    assert ("allreduce (ring) is about as fast or faster" in shown) == has_allreduce
