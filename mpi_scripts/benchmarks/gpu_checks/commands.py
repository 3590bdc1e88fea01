"""Checks of the commands of `hvd-gossip`. They run in the ranks' own processes, which saves a start for each."""

from __future__ import annotations

import io
import json
import re
import signal
from collections.abc import Iterator, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import hvd_gossip.torch as hvd
from gpu_checks import events
from gpu_checks.ranks import Setup, Verdict, restart
from hvd_gossip.cli.main import main
from hvd_gossip.train.interruptions import EXIT_STATUS

EPOCHS = 3
FIRST_EPOCH = re.compile(r"^epoch +1\b", re.MULTILINE)


class Output(io.StringIO):
    """Keeps what a command prints.

    Args:
        stops: Whether the line of the first epoch raises the signal with which a scheduler ends a job.
    """

    def __init__(self, stops: bool) -> None:
        super().__init__()
        self._stops = stops

    def write(self, text: str) -> int:
        if self._stops and FIRST_EPOCH.search(text):
            self._stops = False
            signal.raise_signal(signal.SIGUSR1)
        return super().write(text)


def run_command(setup: Setup, words: Sequence[str], stops: bool = False) -> tuple[object, str]:
    """Return this rank's status, and the output of rank 0."""
    output = Output(stops)
    status: object = 0
    try:
        with redirect_stdout(output):
            main(words)
    except SystemExit as end:
        status = end.code
    finally:
        for line in filter(None, output.getvalue().splitlines()):
            events.send("note", line)
    restart()
    return status, setup.world.bcast(output.getvalue())


def find(pattern: str, text: str) -> str:
    """Return the group of the first match, or an empty string."""
    found = re.search(pattern, text, re.MULTILINE)
    return found[1] if found else ""


def doctor(setup: Setup) -> Iterator[Verdict]:
    """Add the doctor's page to the report, and check the transport that it finds."""
    status, text = run_command(setup, ["doctor"])
    transport = find(r"^--transport auto +(.*)", text)
    expected = "nccl" if setup.is_on_gpu and not setup.lacks_nccl else "mpi"
    holds = status == 0 and (transport.startswith(expected) or hvd.size() == 1)
    yield Verdict(f"transport auto is {expected}", holds, f"{transport}, status {status}")


def read_records(setup: Setup, run: Path) -> list[dict[str, Any]]:
    """Return the records of a run's epochs, as rank 0 reads them."""
    text = setup.world.bcast((run / "metrics.jsonl").read_text() if hvd.rank() == 0 else None)
    return [json.loads(line) for line in text.splitlines()]


def train(setup: Setup, graph: str) -> Iterator[Verdict]:
    """Stop a run by a signal, resume it, and compare it with one that was not stopped."""
    words = ["train", "--task=digits", "--model=mlp", f"--graph={graph}", f"--epochs={EPOCHS}", "--steps_per_epoch=3"]
    words += [f"--device={setup.device.type}", "--precision=fp32", "--progress=lines", "--data.workers=0"]
    # On GPUs, the command has to choose NCCL itself.
    words.append("--transport=auto" if setup.is_on_gpu else "--transport=gloo")
    run = setup.folder / f"{graph}-stopped"
    status, first = run_command(setup, [*words, f"--run={run}"], stops=True)
    yield Verdict("a signal stops the run", status == EXIT_STATUS, find("(stopped by a signal [^,]*)", first))
    status, second = run_command(setup, [*words, f"--run={run}"])
    done = find(r"([12] of \d+ epochs are already done.*)", second)
    resumes = status == 0 and bool(done) and not FIRST_EPOCH.search(second)
    yield Verdict("the same command resumes it", resumes, f"{done or 'no checkpoint was loaded'}; status {status}")
    if hvd.size() > 1:
        transports = [find(r"; transport (\w+)", text) for text in (first, second)]
        yield Verdict(f"both use {setup.transport}", set(transports) == {setup.transport}, ", ".join(transports))
    whole = setup.folder / f"{graph}-whole"
    run_command(setup, [*words, f"--run={whole}"])
    found = [record["train_loss"] for record in read_records(setup, run)]
    expected = [record["train_loss"] for record in read_records(setup, whole)]
    # Some kernels of GPUs are nondeterministic.
    are_close = all(abs(loss - other) <= 1e-3 * other for loss, other in zip(found, expected, strict=False))
    holds = are_close and len(found) == len(expected) == EPOCHS and found[-1] < found[0]
    seen = " against ".join(", ".join(f"{loss:.5f}" for loss in losses) for losses in (found, expected))
    yield Verdict("the loss falls as in a run that was not stopped", holds, seen)
