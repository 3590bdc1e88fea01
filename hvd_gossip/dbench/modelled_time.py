"""The time of finished runs on a described machine, which may be another one than they were trained for."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from hvd_gossip.algorithms import algorithm
from hvd_gossip.algorithms.base import uses_graph
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.algorithms.method_choice import choose_method
from hvd_gossip.dbench.runs import Run
from hvd_gossip.dbench.step_costs import ADAPTIVE_TRAFFIC, TRAFFIC_OPTIONS, step_costs
from hvd_gossip.graphs.analysis.machine import Machine, describe_links, parse_link, parse_links
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.migrations.clocks import hides_a_tenth
from hvd_gossip.migrations.runs import is_adaptive_groups
from hvd_gossip.sim.compute_times import ComputeTimes
from hvd_gossip.train import config as configuration
from hvd_gossip.train.options import OWN, ClockConfig, OptimizerConfig, TrainConfig

__all__ = ["clock_of", "delayed_part", "describe_machine", "machine_options", "mean_times", "on_machine"]

SAMPLED_STEPS = 32
OVERLAP_RULE = (
    "Every method hides its exchange for as long as it computes beside it: allreduce for the backward pass, D-PSGD "
    "with overlap for the forward pass, and order=awc with overlap or a delayed average for the whole step."
)
UNKNOWN_NAME = re.compile(r".*unknown (\w+ '[^']*'): expected one of .*")
"""The error for a name that is not registered. Its list of other names is of no use for a finished run."""


def on_machine(runs: Sequence[Run], clock: Mapping[str, Any]) -> tuple[list[Run], list[str]]:
    """Return runs whose times can be compared, and sentences on those that have none or a doubtful one.

    Measured times stay if all runs have them and no machine is described; otherwise all are modelled.

    Args:
        runs: as they were read.
        clock: options of the clock in place of those of the runs.

    Raises:
        ValueError: these options are wrong.
    """
    if not clock and not any(run.is_modelled for run in runs):
        return list(runs), []
    timed, notes, scales = [], [], {run.config["n"] for run in runs}
    measured = {n: measured_compute([run for run in runs if run.config["n"] == n]) for n in scales}
    for run in runs:
        described = changed_clock(run.config["clock"], clock)
        if not described["compute_time"] and (seconds := measured[run.config["n"]]):
            described["compute_time"] = f"constant:seconds={seconds:.3g}"
        is_recorded = described == run.config["clock"] and "modelled_seconds" in run.records[0]
        if is_recorded and not (hides_a_tenth(run.records[0]) and may_overlap(run)):
            timed.append(run)
            continue
        nodes = run.config["clock"]["ranks_per_node"] if run.is_modelled else None
        has_other_nodes = clock.get("ranks_per_node", nodes) != nodes
        info = run.info | {"retimed": described != run.config["clock"]}
        run = dataclasses.replace(run, config={**run.config, "clock": described}, info=info)
        if clock:
            clock_model(run)
        elapsed, remarks = model_times(run)
        if is_recorded and None in elapsed:
            name = run.experiment_label or run.label
            notes.append(f"{name}: its recorded times hide only a tenth of an overlapped exchange")
            timed.append(run)
            continue
        notes += remarks
        records = [{**record, "modelled_seconds": time} for record, time in zip(run.records, elapsed, strict=True)]
        if has_other_nodes:
            # Other edges would cross between these nodes.
            records = [record | {"inter_node_bytes_per_step": None} for record in records]
        timed.append(dataclasses.replace(run, records=records))
    return timed, list(dict.fromkeys(notes))


def may_overlap(run: Run) -> bool:
    """Return whether a run has synchronous averages that overlap with its computation, other than allreduce's."""
    if run.config["overlap"] or any(record.get("delayed_part") for record in run.records):
        return True
    if (method := run.method) is None:
        return False
    return method.capabilities.averages_later or (method.mixes_copy and method.capabilities.mixes_parameters)


def model_times(run: Run) -> tuple[Sequence[float | None], list[str]]:
    """Return the seconds until the end of each epoch on the run's clock, or None for each, and notes on them."""
    # A user's own algorithm may be unknown here, and its runs are then named by their spec string.
    name = run.experiment_label or run.config["algorithm"]
    try:
        if run.config["failures"]:
            raise ValueError("the clock does not model failures")
        if is_adaptive_groups(run.config["algorithm"]):
            raise ValueError("this method no longer exists")
        config = timed_options(run)
        name = run.experiment_label or run.label
        if not (parameters := run.info.get("parameters")):
            raise ValueError("the size of its model is not recorded")
        costs = step_costs(config, parameters, int(run.steps[0]), run.records)
    except ValueError as error:
        reason, is_unknown = UNKNOWN_NAME.subn(r"\1 is not registered", str(error))
        advice = " Give its file to report with --extension." if is_unknown else ""
        if reason == ADAPTIVE_TRAFFIC and not run.config["fit_to_link"]:
            advice = " Simulate it with the --clock options."
        note = f"{name}: no modeled time, because {reason.rstrip('.')}.{advice}"
        return [None] * len(run.records), [note]
    elapsed = np.cumsum(run.steps * [cost.seconds for cost in costs]).tolist()
    return elapsed, [f"{name}: {doubt}" for doubt in doubts(run, config)]


def doubts(run: Run, config: TrainConfig) -> Iterator[str]:
    """Yield the ways in which a run would differ if it were trained on the machine that it is timed for."""
    method = algorithm(config.algorithm)
    if method.asynchronous:
        yield "retimed for this machine, but what it learned depends on the original timing"
    if run.config["data"]["sharding"] == "balanced":
        yield "retimed with equal batches, because balanced ones are not modeled"
    # A run that sets its delay imitates a certain machine on purpose.
    if isinstance(method, Gossip) and method.delay is None:
        spans_nodes = config.clock.spans_nodes(run.config["n"])
        if spans_nodes and config.compression == "none":
            yield "retimed as it was trained, but this machine would take 4 bits and late steps"
        elif not spans_nodes and any(record.get("delayed_part") for record in run.records):
            yield "retimed as it was trained, but this machine would take exact, blocking steps"


def changed_clock(recorded: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a clock with changes. An option that is only spelled differently stays as recorded."""
    clock = {**recorded, **changes}
    if "link" in changes:
        links = changed_links(recorded["link"], changes["link"])
        clock["link"] = recorded["link"] if links == changed_links(recorded["link"]) else links
    if configuration.as_list(clock["stragglers"]) == configuration.as_list(recorded["stragglers"]):
        clock["stragglers"] = recorded["stragglers"]
    return clock


def changed_links(*descriptions: str | list[str]) -> list[str]:
    """Return the links that several options of the clock describe, where later values replace earlier ones.

    Example:
        >>> changed_links("inter_node:latency=1,bandwidth=2", ["inter_node:bandwidth=3"])
        ['inter_node:latency=1,bandwidth=3']
    """
    links: dict[str, dict[str, Any]] = {}
    for texts in map(configuration.as_list, descriptions):
        parse_links(texts)
        for name, values in map(parse_link, texts):
            links.setdefault(name, {}).update(values)
    return [f"{name}:{','.join(f'{key}={value!r}' for key, value in values.items())}" for name, values in links.items()]


def measured_compute(runs: Sequence[Run]) -> float | None:
    """Return the median seconds that a rank has computed for a step, or None if no run was on ranks."""
    values = [value for run in runs if not run.is_modelled for value in run.values("compute_seconds_per_step")]
    return float(np.nanmedian(values)) if np.isfinite(values).any() else None


def delayed_part(runs: Sequence[Run]) -> float | None:
    """Return the fraction of its steps that gossip has taken late between nodes, or None if no run tells."""
    steps = 0.0
    delayed = 0.0
    for run in runs:
        for record, count in zip(run.records, run.steps.tolist(), strict=True):
            if run.has_four_bits and "delayed_part" in record:
                steps += count
                delayed += count * record["delayed_part"]
    return delayed / steps if steps else None


def machine_options(runs: Sequence[Run]) -> dict[str, Any]:
    """Return the options of `hvd-gossip recommend` that runs of one scale have measured, or were simulated with."""
    run, clock = runs[0], clock_of(runs[0])
    options = {"n": run.config["n"], "parameters": run.info.get("parameters"), "compute": measured_compute(runs)}
    if not run.is_modelled:
        return options
    times = mean_times(run)
    return options | {
        "parameters": clock.parameters or options["parameters"],
        "compute": float(times.min() if clock.stragglers else times.mean()) if clock.compute_time else None,
        "slowdown": float(times.max() / times.min()) if clock.compute_time and clock.stragglers else None,
        "link": configuration.as_list(clock.link),
        "ranks_per_node": clock.ranks_per_node,
    }


def timed_options(run: Run) -> TrainConfig:
    """Return the options of a run that its time depends on.

    Raises:
        ValueError: its algorithm is not registered.
    """
    options = {name: run.config[name] for name in (*TRAFFIC_OPTIONS, "epochs")}
    options["optimizer"] = OptimizerConfig(**known_options(OptimizerConfig, run.config["optimizer"]))
    if options["optimizer"].name == OWN:
        options["optimizer"].name = run.info.get("closest_optimizer")
    options["clock"] = clock_of(run)
    config = TrainConfig(**options)
    request = configuration.request_of(config)._replace(is_simulated=True, spans_nodes=run.has_four_bits)
    config = configuration.with_method(config, choose_method(request))
    # A baseline may have been given the graph of its experiment, which need not be registered.
    return config if uses_graph(algorithm(config.algorithm)) else dataclasses.replace(config, graph=AUTO)


def clock_of(run: Run) -> ClockConfig:
    """Return the options of the clock that a run is timed with."""
    return ClockConfig(**known_options(ClockConfig, run.config["clock"]))


def known_options(group: type, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored options of a group without those that a later release has added."""
    return {field.name: stored[field.name] for field in dataclasses.fields(group) if field.name in stored}


def clock_model(run: Run) -> tuple[ComputeTimes, Machine]:
    """Return the compute times and the machine of a run's clock, whatever its method is.

    Raises:
        ValueError: an option of the clock is wrong.
    """
    return configuration.clock_model(TrainConfig(clock=clock_of(run), seed=run.config["seed"]), run.config["n"])


def mean_times(run: Run) -> np.ndarray:
    """Return the mean time that each replica computes for a step on the described machine."""
    times, _ = clock_model(run)
    return np.mean([times(step) for step in range(SAMPLED_STEPS)], axis=0)


def describe_machine(runs: Sequence[Run]) -> str:
    """Return a sentence on where the times of runs come from."""
    if not runs[0].is_modelled:
        return "Times are measured on the ranks and exclude evaluation."
    if len({(repr(clock_of(run)), clock_of(run).parameters or run.info.get("parameters")) for run in runs}) > 1:
        return f"Times are modeled, but the options of the runs assume different machines or models. {OVERLAP_RULE}"
    clock = clock_of(runs[0])
    links, stragglers = configuration.as_list(clock.link), configuration.as_list(clock.stragglers)
    parts = (
        f"computation {clock.compute_time or '0.1 s per step (assumed)'}",
        f"stragglers {' and '.join(stragglers)}" if stragglers else "no straggler",
        describe_links(clock.ranks_per_node, links),
        f"a model of {clock.parameters or runs[0].info.get('parameters', 0):,.0f} parameters",
    )
    advice = " Describe your machine with the --clock options." * (clock == ClockConfig())
    return f"Times are modeled: {'; '.join(parts)}.{advice} {OVERLAP_RULE}"
