"""What rank 0 tells the driver, as lines among the job's other output. Every launcher forwards those."""

from __future__ import annotations

import json
import os
from functools import cache

from hvd_gossip.comm.runtime import launcher

MARK = "@gpu_check "
MAX_LENGTH = 900
"""Launchers forward output in blocks, so another rank could write into the middle of a long line."""


@cache
def channel() -> int | None:
    """Return a copy of rank 0's standard output, which pytest does not capture. Other ranks get None."""
    launched = launcher.read_variable(launcher.RANK)
    return None if launched and launched[1] else os.dup(1)


def send(kind: str, *texts: str) -> None:
    """Send one of: ("plan", check), ("begin", check), ("verdict", word, text), ("note", text) and ("end",)."""
    if (descriptor := channel()) is not None:
        words = [kind, *(text[:MAX_LENGTH] for text in texts)]
        os.write(descriptor, f"{MARK}{json.dumps(words)}\n".encode())


def parse(line: str) -> list[list[str]]:
    """Return the events in a line of output. Ordinary text becomes ("output", text)."""
    text, _, encoded = line.partition(MARK)
    try:
        events = [json.loads(encoded)] if encoded else []
    except ValueError:
        return [["verdict", "FAIL", f"other output has garbled a result: {line.strip()}"]]
    return [["output", text.rstrip()], *events] if text.strip() else events
