"""Time whole training steps on one GPU, which acts as rank 0 of a larger job, beside DistributedDataParallel (DDP).

    python mpi_scripts/benchmarks/gpu_steps.py gpt2 resnet50 --nodes 8 --plot steps.png
    python mpi_scripts/benchmarks/gpu_steps.py my_task.py --nodes 4 --gpus_per_node 8 --passes 8 --gbits 400 100

Kernels, streams and the host's work are real. Each transfer holds a stream for as long as its link would take. Start
this script without mpirun. Without a GPU it runs on the CPU, where only the bytes mean anything.
"""

from __future__ import annotations

import argparse
import importlib
import json
import math
import multiprocessing
import os
import platform
import signal
import sys
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path

from emulation import steps
from emulation.network import LATENCY_SECONDS, NVLINK_GBITS
from emulation.steps import Figures
from emulation.workloads import MODELS

from hvd_gossip import tasks
from hvd_gossip.utils import plotting, spec_string
from hvd_gossip.utils.tables import print_table, terminal_table, without_empty_columns

MAX_RANKS = 16384
"""The tag of an emulated message is its peer's rank, and MPI guarantees only about twice as many tags."""
COSTS = {"network_bytes": ("MB sent", 1e6), "peak_bytes": ("peak GB", 1e9), "waits": ("host's waits", 1)}
"""The label and the unit of the figures that are drawn as bars. A CPU has only the first."""
LEGEND = f"""\
Each time is followed by its limit: the longer of the step without communication and the link's time for the bytes.
Per step, a node sends so many MB to other nodes, and a rank starts so many transfers. Repeat a run to see its noise.
A transfer and each hop of MPI's control messages take {1e6 * LATENCY_SECONDS:g} µs more. A vote has log2(ranks) hops.
Left out: NCCL's kernels and buffers, protocol overhead, congestion, stragglers, data loading, and accuracy.
Gossip follows a fixed plan. In the studies' median, 48% of its steps are late; all are late only in the best case."""
ON_GPU = "Waits are the calls in a step in which the host waits for the GPU, on the fastest link."
ON_CPU = "There is no GPU, so only the bytes mean anything. These times say nothing about a cluster of GPUs."


def run_apart(function: Callable[..., Figures], *arguments: object) -> Figures:
    """Return the result of a function in a new process, or else the reason for its failure as `error`."""
    # Forking saves the imports. It is safe because this process starts neither CUDA nor MPI.
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    process = context.Process(target=send_result, args=(sender, function, arguments))
    process.start()
    sender.close()
    try:
        return receiver.recv()
    except EOFError:
        process.join()
        reason = signal.Signals(-process.exitcode).name if process.exitcode < 0 else f"status {process.exitcode}"
        return {"error": f"the process ended with {reason}"}
    finally:
        process.join()


def send_result(sender: Connection, function: Callable[..., Figures], arguments: tuple[object, ...]) -> None:
    """Send the result of a function, and exit without waiting for ranks that do not exist."""
    try:
        sender.send(function(*arguments))
    except Exception as error:
        if not isinstance(error, ValueError):
            traceback.print_exc()
        sender.send({"error": " ".join(str(error).split())[:300] or type(error).__name__})
    sys.stdout.flush()
    os._exit(0)


def measure_model(model: str, options: argparse.Namespace) -> dict[str, Figures]:
    """Return the figures of each method. If the model fails without communication, the others are not tried."""
    alone = run_apart(steps.measure, model, "alone", options)
    results = {"alone": alone}
    if "error" in alone:
        return results
    # Without transfers, the speeds of the link are only repetitions.
    alone["step_ms"] = [sum(alone["step_ms"]) / len(options.gbits)] * len(options.gbits)
    for method in options.methods:
        if method not in results:
            results[method] = run_apart(steps.measure, model, method, options)
    return results


def name_speed(gbits: float) -> str:
    """Return the heading for a speed of the link."""
    return "NVLink" if gbits == NVLINK_GBITS else f"{gbits:g} Gbit/s"


def describe_model(model: str, alone: Figures) -> str:
    """Return the title of a model's table and plot."""
    passes = "1 pass" if alone["passes"] == 1 else f"{alone['passes']} passes"
    step = f"{passes} of {alone['batch_size']} samples per step"
    return f"{model}: {alone['parameters'] / 1e6:,.1f}M parameters, {step}, {alone['precision']}"


def print_model(model: str, results: dict[str, Figures], speeds: list[float]) -> None:
    """Print the table of one model, and the errors of its methods."""
    alone = results["alone"]
    rows = []
    for method, figures in results.items():
        label = steps.METHODS[method][0]
        if "error" in figures:
            print(f"FAIL {model}, {label}: {figures['error']}", flush=True)
            continue
        row = {"ms per step (limit)": label}
        for gbits, step, link in zip(speeds, figures["step_ms"], figures["link_ms"], strict=True):
            row[name_speed(gbits)] = f"{step:.1f} ({max(link, alone['step_ms'][0]):.1f})"
        is_on_gpu = "peak_bytes" in figures
        row["MB sent"] = f"{figures['network_bytes'] / 1e6:,.2f}"
        row["transfers"] = f"{figures['transfers']:.0f}"
        row["peak GB"] = f"{figures['peak_bytes'] / 1e9:.2f}" if is_on_gpu else ""
        row["kernel ms"] = f"{sum(figures['kernel_ms'].values()):.1f}" if is_on_gpu else ""
        row["waits (ms)"] = f"{figures['waits']:.1f} ({figures['wait_ms']:.1f})" if is_on_gpu else ""
        rows.append(row)
    if rows:
        print_table(terminal_table(without_empty_columns(rows), describe_model(model, alone)))


def draw(report: Figures, path: Path) -> None:
    """Plot a row for each model: the step times against the speed of the link, and then the other costs."""
    models = report["models"]
    costs = [key for key in COSTS if key in next(iter(models.values()))["alone"]]
    figure = plotting.blank_figure(4.5 + 2 * len(costs), 3.3 * len(models))
    widths = [2.5] + [1] * len(costs)
    rows = figure.subplots(len(models), len(widths), squeeze=False, width_ratios=widths)
    places = range(len(report["gbits"]))
    layout = f"{report['nodes']} × {report['gpus_per_node']} {report['machine']['device']}"
    for (times, *bars), (model, results) in zip(rows, models.items(), strict=True):
        measured = [method for method, figures in results.items() if "error" not in figures]
        for position, method in enumerate(measured):
            figures = results[method]
            index = list(steps.METHODS).index(method)
            look = {"linestyle": "--"} if method in steps.RIVALS else {}
            plotting.draw_curve(times, index, steps.METHODS[method][0], places, figures["step_ms"], **look)
            for axis, key in zip(bars, costs, strict=True):
                axis.barh(-position, figures[key] / COSTS[key][1], color=plotting.style(index)["color"])
                axis.set(xlabel=COSTS[key][0], yticks=[])
        times.set_yscale("log")
        times.set_title(describe_model(Path(model).name, results["alone"]), fontsize="medium")
        plotting.label_axis(times, "ms per step (logarithmic)", f"emulated link of each node ({layout})")
        times.set_xticks(places, list(map(name_speed, report["gbits"])))
    plotting.legend(figure)
    plotting.save(figure, path)


def parse_options() -> argparse.Namespace:
    """Return the options, or exit with one line about a mistake."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("models", nargs="+", metavar="MODEL", help=f"{', '.join(MODELS)}, or a task file as for `hvd-gossip train`")
    add("--nodes", type=int, default=8, help="number of nodes (default: 8)")
    add("--gpus_per_node", type=int, default=1, help="number of GPUs in a node, which NVLink connects (default: 1)")
    add(
        "--gbits",
        type=float,
        nargs="+",
        default=[NVLINK_GBITS, 100, 25, 10],
        help="speeds of a node's link in Gbit/s, in each direction (default: 3600, which is NVLink's, 100, 25 and 10)",
    )
    names = "; ".join(f"{method} ({label})" for method, (label, _) in steps.METHODS.items())
    add("--methods", nargs="+", default=list(steps.METHODS), help=f"some of: {names} (default: all)")
    add("--batch_size", type=int, help="samples per GPU and pass (default: 128 images, 8 sequences, or the task's)")
    add("--passes", type=int, help="backward passes per step, whose gradients accumulate (default: 1, or the task's)")
    add("--data.folder", dest="folder", help="folder with the data of a task file")
    add(
        "--seconds",
        type=float,
        default=8.0,
        help="limit on the time per method and speed, which otherwise get 64 steps; `late` ignores it (default: 8)",
    )
    add("--json", type=Path, help="file to write all figures to, including the time of each kernel")
    add("--plot", type=Path, help="PNG, SVG or PDF file to draw the figures in")
    options = parser.parse_args()
    try:
        check_options(options)
    except (ValueError, OSError) as error:
        parser.exit(2, f"{parser.prog}: {error}\n")
    return options


def check_options(options: argparse.Namespace) -> None:
    """Raise an error for an option that would otherwise fail after some measurements."""
    for model in options.models:
        if tasks.is_user_task(model):
            tasks.check_name(model)
        else:
            spec_string.check_choice("model", model, MODELS)
    for method in options.methods:
        spec_string.check_choice("method", method, steps.METHODS)
    if min(options.nodes, options.gpus_per_node) < 1 or not 2 <= options.nodes * options.gpus_per_node <= MAX_RANKS:
        raise ValueError(f"Expected 2 to {MAX_RANKS:,} GPUs, but got {options.nodes} × {options.gpus_per_node}.")
    for name in ("gbits", "seconds", "batch_size", "passes"):
        given = getattr(options, name)
        for value in given if isinstance(given, list) else [given]:
            if value is not None and not 0 < value < math.inf:
                raise ValueError(f"--{name} must be a positive number, but got {value:g}.")
    if options.plot:
        plotting.check_path(options.plot)
    if options.json:
        options.json.parent.mkdir(parents=True, exist_ok=True)
        options.json.open("a").close()


def main() -> None:
    """Measure each method on each model. The status is 1 if one has failed."""
    options = parse_options()
    # Each process would otherwise import this for its optimizer, which takes seconds.
    importlib.import_module("torch._dynamo")
    machine = run_apart(steps.describe_machine)
    if "error" in machine:
        sys.exit(f"The GPU or NCCL does not start: {machine['error']}")
    machine["versions"] = f"Python {platform.python_version()}, {machine['versions']}"
    print(f"{machine['device']} as rank 0 of {options.nodes} × {options.gpus_per_node}; {machine['versions']}")
    if machine["device"] != "CPU":
        costs = f"{machine['emulated_us']:.0f} µs, and a call of NCCL with one rank {machine['nccl_us']:.0f} µs"
        print(f"An emulated transfer costs the host {costs}.")
    report = {"machine": machine, "models": {}}
    report |= {name: getattr(options, name) for name in ("nodes", "gpus_per_node", "gbits", "seconds")}
    for model in options.models:
        sys.stdout.flush()
        report["models"][model] = measure_model(model, options)
        print_model(model, report["models"][model], options.gbits)
        if options.json:
            options.json.write_text(json.dumps(report, indent=1))
    if measured := {model: results for model, results in report["models"].items() if "error" not in results["alone"]}:
        print(LEGEND, ON_CPU if machine["device"] == "CPU" else ON_GPU, sep="\n")
        if options.plot:
            draw(report | {"models": measured}, options.plot)
    sys.exit(any("error" in figures for results in report["models"].values() for figures in results.values()))


if __name__ == "__main__":
    main()
