"""Add up the checks and junit files of a folder, and exit with status 1 if anything failed.

    python mpi_scripts/count_results.py FOLDER [SECONDS] [--record FILE.csv]

It prints the time of each check, the slowest tests, and last `N passed, N failed, N skipped`. A run of pytest that
wrote no junit file, or that failed without a failed test, counts as one failure.
"""

from __future__ import annotations

import argparse
import csv
import sys
import xml.etree.ElementTree as ET
from collections import Counter
from pathlib import Path

SLOWEST = 15


def count(path: Path) -> tuple[int, int, int]:
    """Return how many tests of a junit file passed, failed and were skipped."""
    suites = list(ET.parse(path).getroot().iter("testsuite"))
    tests, errors, failures, skipped = (
        sum(int(suite.get(key, 0)) for suite in suites) for key in ("tests", "errors", "failures", "skipped")
    )
    return tests - errors - failures - skipped, errors + failures, skipped


def seconds_by_test(path: Path) -> Counter[str]:
    """Return the time of each test function of a junit file, summed over its cases."""
    seconds: Counter[str] = Counter()
    for case in ET.parse(path).getroot().iter("testcase"):
        module = case.get("classname", "").rpartition(".")[2]
        function = case.get("name", "").partition("[")[0]
        seconds[f"{path.stem}: {module}::{function}"] += float(case.get("time", 0))
    return seconds


def print_times(heading: str, times: list[tuple[str, float]]) -> None:
    """Print names with their times in minutes and seconds."""
    print(f"\n== {heading} ==")
    for name, seconds in times:
        print(f"{round(seconds) // 60:3}:{round(seconds) % 60:02}  {name}")


def write_durations(tests: Counter[str], path: Path) -> None:
    """Write the time of each test, the longest first."""
    with path.open("w", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(["seconds", "test"])
        writer.writerows((f"{seconds:.1f}", name) for name, seconds in sorted(tests.items(), key=longest_first))


def longest_first(entry: tuple[str, float]) -> tuple[float, str]:
    """Sort equal times by name, so that most lines stay the same from run to run."""
    name, seconds = entry
    return -round(seconds, 1), name


def main(folder: Path, total_seconds: float | None = None, record: Path | None = None) -> int:
    """Print the times and the sum of all checks in `folder`, and return the exit status."""
    checks = [line.split() for line in (folder / "checks").read_text().splitlines()]
    times = [(name, float(seconds)) for name, _, seconds in checks]
    print_times("time of each part", times + ([("all", total_seconds)] if total_seconds else []))
    tests = sum(map(seconds_by_test, sorted(folder.glob("*.xml"))), Counter())
    print_times("slowest tests, with all their cases", tests.most_common(SLOWEST))
    print()
    if record:
        write_durations(tests, record)
    totals = [0, 0, 0]
    for name, status, _ in checks:
        path = folder / f"{name}.xml"
        passed, failed, skipped = count(path) if path.exists() else (int(status == "0"), 0, 0)
        if status != "0" and failed == 0:
            failed = 1
        if failed:
            print(f"failed: {name}")
        totals = [total + new for total, new in zip(totals, (passed, failed, skipped), strict=True)]
    print(f"{totals[0]} passed, {totals[1]} failed" + (f", {totals[2]} skipped" if totals[2] else ""))
    return int(totals[1] > 0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("total_seconds", type=float, nargs="?")
    parser.add_argument("--record", type=Path, help="file to write the time of each test to")
    sys.exit(main(**vars(parser.parse_args())))
