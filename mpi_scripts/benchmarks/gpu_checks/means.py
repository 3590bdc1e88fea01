"""Checks of the mean gradient, of late steps, and of the host's waits for the GPU."""

from __future__ import annotations

import traceback
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

import hvd_gossip.torch as hvd
from gpu_checks.ranks import Setup, SkipError, Verdict, restart
from gpu_checks.training import STEPS, create_training, distance, judge_bits, judge_replicas, on_cpu, train
from hvd_gossip.bench.methods import allow_late_steps
from hvd_gossip.mean_gradients.edits import is_checked


def packed_compressions(setup: Setup) -> list[str]:
    """Return the compressions that take 4 bits here: between all ranks, and only between nodes."""
    return ["int4", "auto"] if setup.world.spans_nodes else ["int4"]


def means(setup: Setup) -> Iterator[Verdict]:
    """Compare the mean with the same steps on CPUs, and the replicas with each other."""
    for compression in ("none", *packed_compressions(setup)):
        restart()
        name = f"compression {compression}"
        expected = train(*create_training(on_cpu(setup), compression=compression))
        model, optimizer = create_training(setup, compression=compression)
        runner = optimizer.gossip
        found = train(model, optimizer)
        error = distance(found, expected)
        # In 4 bits, the last digit of a gradient may decide on its level.
        holds = error < (1e-5 if compression == "none" else 1e-3) and runner.transport == setup.transport
        yield Verdict(name, holds, f"error {error:.1e} by {runner.transport_details}")
        yield judge_replicas(setup, name, found)
        if compression == "none" or hvd.size() == 1:
            continue
        # The first mean has 16 bits, and shows the scales.
        field = "inter_node_bytes" if compression == "auto" else "bytes"
        before = getattr(runner.mixer.traffic, field)
        train(model, optimizer)
        sent = getattr(runner.mixer.traffic, field) - before
        if compression == "auto":
            yield judge_bits(setup, "4 bits between nodes", sent, STEPS * len(found), len(set(setup.world.nodes())))
        else:
            yield judge_bits(setup, "4 bits between ranks", sent, STEPS * len(found), hvd.size())


def late_steps(setup: Setup) -> Iterator[Verdict]:
    """Compare late steps of gossip, which one node would not choose, with the same steps on CPUs."""
    results = []
    for place in (on_cpu(setup), setup):
        restart()
        model, optimizer = create_training(place, algorithm="gossip:delay=true")
        allow_late_steps(optimizer)
        results.append(train(model, optimizer))
    runner = optimizer.gossip
    error = distance(*results)
    holds = error < 1e-4 and runner.transport == setup.transport
    yield Verdict("values", holds, f"error {error:.1e} by {runner.transport_details}")
    yield Verdict("steps are late", runner.feedback.is_delayed, f"{runner.feedback.late_steps} of {STEPS}")


def edits(setup: Setup) -> Iterator[Verdict]:
    """Check that a step notices an edit of the gradients that PyTorch does not count."""
    model, optimizer = create_training(setup, compression="int4")
    train(model, optimizer)
    optimizer.zero_grad()
    model(torch.ones(1, 64, device=setup.device)).sum().backward()
    for parameter in model.parameters():
        parameter.grad.data.zero_()
    optimizer.step()
    left = sum(int(parameter.grad.count_nonzero()) for parameter in model.parameters())
    yield Verdict("edits through .grad.data count", not left, f"{left} values are left")


@contextmanager
def recording_waits(places: list[str]) -> Iterator[None]:
    """Add the place of each call that PyTorch reports as waiting for the GPU, with its callers in this package."""

    def record(message: Warning | str, category: type[Warning], filename: str, line: int, *_: Any) -> None:
        if "called a synchronizing" not in str(message):
            return
        frames = [frame for frame in traceback.extract_stack() if "hvd_gossip" in Path(frame.filename).parts]
        callers = [frame.name for frame in reversed(frames) if "gpu_checks" not in Path(frame.filename).parts]
        places.append(f"{Path(filename).name}:{line} ({' < '.join(callers[:3])})")

    with warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.showwarning = record
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield
        finally:
            torch.cuda.set_sync_debug_mode("default")


def find_waits(setup: Setup, **options: Any) -> dict[int, list[str]]:
    """Return the places of the waits in each of some steps after the first ones."""
    restart()
    model, optimizer = create_training(setup, **options)
    train(model, optimizer)
    inputs = torch.randn(32, 64, device=setup.device)
    places: dict[int, list[str]] = {step: [] for step in range(STEPS, 3 * STEPS)}
    for of_step in places.values():
        with recording_waits(of_step):
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
    return places


def judge_waits(claim: str, places: dict[int, list[str]], allowed: int, known_fault: str | None = None) -> Verdict:
    """Judge whether no step has more waits than allowed, and show the count for each place."""
    counts = Counter(place for of_step in places.values() for place in of_step)
    seen = "; ".join(f"{count} x {place}" for place, count in counts.items()) or "no waits"
    holds = max(map(len, places.values())) <= allowed
    return Verdict(claim, holds, f"in steps {', '.join(map(str, places))}: {seen}", known_fault)


def waits(setup: Setup) -> Iterator[Verdict]:
    """Count the waits for the GPU in each step over NCCL."""
    if not setup.is_on_gpu or hvd.size() == 1:
        raise SkipError("needs ranks on GPUs")
    yield judge_waits("steps on a graph do not wait for the GPU", find_waits(setup, graph="ring"), 0)
    for compression in packed_compressions(setup):
        places = find_waits(setup, compression=compression)
        ordinary = {step: of_step for step, of_step in places.items() if not is_checked(step)}
        checked = {step: of_step for step, of_step in places.items() if is_checked(step)}
        claim = f"4-bit steps with compression {compression}"
        yield judge_waits(f"{claim} do not wait for the GPU", ordinary, 0)
        fault = "the checksums of the parameters are read apart from those of the gradients"
        yield judge_waits(f"{claim} wait for the GPU at most once when they compare the replicas", checked, 1, fault)
