"""The time of finished runs on a described machine, which may be another one than they were trained for."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from hvd_gossip.algorithms import algorithm
from hvd_gossip.algorithms.adaptive_groups import FEW_BITS, AdaptiveGroups
from hvd_gossip.compat.spellings import current_spec
from hvd_gossip.dbench.runs import Run
from hvd_gossip.dbench.step_costs import TRAFFIC_OPTIONS, step_costs
from hvd_gossip.graphs.analysis.machine import describe_links, parse_links
from hvd_gossip.train import config as configuration
from hvd_gossip.train.options import ClockConfig, OptimizerConfig, TrainConfig
from hvd_gossip.utils import spec_string

__all__ = ["describe_machine", "machine_options", "mean_times", "on_machine"]

SAMPLED_STEPS = 32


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
        described = {**run.config["clock"], **clock}
        if "link" in clock:
            described["link"] = changed_links(run.config["clock"]["link"], clock["link"])
        if not described["compute_time"] and (seconds := measured[run.config["n"]]):
            described["compute_time"] = f"constant:seconds={seconds:.3g}"
        if described == run.config["clock"] and "modelled_seconds" in run.records[0]:
            timed.append(run)
            continue
        info = run.info | {"retimed": described != run.config["clock"]}
        run = dataclasses.replace(run, config={**run.config, "clock": described}, info=info)
        config = timed_options(run)
        if clock:
            configuration.clock_model(config, run.config["n"])
        try:
            if not (parameters := run.info.get("parameters")):
                raise ValueError("the size of its model is not recorded")
            costs = step_costs(config, parameters, int(run.steps[0]), run.records)
            elapsed = np.cumsum(run.steps * [cost.seconds for cost in costs[: len(run.records)]]).tolist()
        except ValueError as error:
            notes.append(f"{run.label}: no modeled time, because {error}. Simulate it with the --clock options.")
            elapsed = [None] * len(run.records)
        if algorithm(config.algorithm).asynchronous:
            notes.append(f"{run.label}: retimed for this machine, but what it learned depends on the original timing")
        if run.config["data"]["sharding"] == "balanced":
            notes.append(f"{run.label}: retimed with equal batches, because balanced ones are not modeled")
        gossip = FEW_BITS if config.clock.spans_nodes(run.config["n"]) else AdaptiveGroups.name
        if config.algorithm in {FEW_BITS, AdaptiveGroups.name} - {gossip} and config.compression == "none":
            averages = "few-bit" if gossip == FEW_BITS else "exact"
            notes.append(f"{run.label}: retimed as it was trained, but this machine would take {averages} averages")
        records = [{**record, "modelled_seconds": time} for record, time in zip(run.records, elapsed, strict=True)]
        timed.append(dataclasses.replace(run, records=records))
    return timed, list(dict.fromkeys(notes))


def changed_links(*descriptions: str | list[str]) -> list[str]:
    """Return the links that several options of the clock describe, where later values replace earlier ones.

    Example:
        >>> changed_links("inter_node:latency=1,bandwidth=2", ["inter_node:bandwidth=3"])
        ['inter_node:latency=1,bandwidth=3']
    """
    links: dict[str, dict[str, Any]] = {}
    for texts in map(configuration.as_list, descriptions):
        parse_links(texts)
        for name, values in (spec_string.parse(current_spec("link", text)) for text in texts):
            links.setdefault(name, {}).update(values)
    return [f"{name}:{','.join(f'{key}={value!r}' for key, value in values.items())}" for name, values in links.items()]


def measured_compute(runs: Sequence[Run]) -> float | None:
    """Return the median seconds that a rank has computed for a step, or None if no run was on ranks."""
    values = [value for run in runs if not run.is_modelled for value in run.values("compute_seconds_per_step")]
    return float(np.nanmedian(values)) if np.isfinite(values).any() else None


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
    """Return the options of a run that its time depends on."""
    options = {name: run.config[name] for name in (*TRAFFIC_OPTIONS, "epochs")}
    options["optimizer"] = OptimizerConfig(**known_options(OptimizerConfig, run.config["optimizer"]))
    options["clock"] = clock_of(run)
    return TrainConfig(**options)


def clock_of(run: Run) -> ClockConfig:
    """Return the options of the clock that a run is timed with."""
    return ClockConfig(**known_options(ClockConfig, run.config["clock"]))


def known_options(group: type, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored options of a group without those that a later release has added."""
    return {field.name: stored[field.name] for field in dataclasses.fields(group) if field.name in stored}


def mean_times(run: Run) -> np.ndarray:
    """Return the mean time that each replica computes for a step on the described machine."""
    times, _ = configuration.clock_model(timed_options(run), run.config["n"])
    return np.mean([times(step) for step in range(SAMPLED_STEPS)], axis=0)


def describe_machine(runs: Sequence[Run]) -> str:
    """Return a sentence on where the times of runs come from."""
    if not runs[0].is_modelled:
        return "Times are measured on the ranks and exclude evaluation."
    if len({(repr(clock_of(run)), clock_of(run).parameters or run.info.get("parameters")) for run in runs}) > 1:
        return "Times are modeled, but the runs assume different machines or models. See the options of each run."
    clock = clock_of(runs[0])
    links, stragglers = configuration.as_list(clock.link), configuration.as_list(clock.stragglers)
    parts = (
        f"computation {clock.compute_time or '0.1 s per step (assumed)'}",
        f"stragglers {' and '.join(stragglers)}" if stragglers else "no straggler",
        describe_links(clock.ranks_per_node, links),
        f"a model of {clock.parameters or runs[0].info.get('parameters', 0):,.0f} parameters",
    )
    advice = " Describe your machine with the --clock options." * (clock == ClockConfig())
    return f"Times are modeled: {'; '.join(parts)}.{advice}"
