"""The verdicts of all jobs, which are printed and written to a file as they come."""

from __future__ import annotations

import threading
from collections import Counter
from typing import TextIO

COUNTED = {"PASS": "passed", "FAIL": "failed", "XFAIL": "failed as expected", "SKIP": "skipped"}


class Report:
    """Takes lines from several threads.

    Attributes:
        failures: The lines of the failed verdicts.
    """

    def __init__(self, file: TextIO) -> None:
        self._file = file
        self._lock = threading.RLock()
        self._counts = Counter[str]()
        self.failures: list[str] = []

    def write(self, line: str) -> None:
        with self._lock:
            print(line, file=self._file, flush=True)
            print(line, flush=True)

    def verdict(self, word: str, check: str, text: str) -> None:
        line = f"{word} {check}: {text}"
        with self._lock:
            self._counts[word] += 1
            if word == "FAIL":
                self.failures.append(line)
            self.write(line)

    def summarize(self) -> None:
        """Repeat the failures, and write the counts."""
        self.write("")
        for line in self.failures:
            self.write(f"  {line}")
        self.write(", ".join(f"{self._counts[word]} {meaning}" for word, meaning in COUNTED.items()))
