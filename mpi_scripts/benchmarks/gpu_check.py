"""Check this package on the GPUs of a machine, or on its CPUs, and write the verdicts to a file."""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

from gpu_checks import plan
from gpu_checks.jobs import Limits, run_jobs
from gpu_checks.machine import Machine, find_machine
from gpu_checks.report import Report

TOTAL_SECONDS = 465
"""This leaves time to end the last jobs within eight minutes."""


def parse_arguments() -> argparse.Namespace:
    """Return the options, with the opened file as `output`."""
    parts = "\n".join(f"  {part:<11} {' '.join(checks)}" for part, checks in plan.list_checks().items())
    parser = argparse.ArgumentParser(
        prog="gpu_check.sh",
        # A file after --only would be taken for a name.
        usage="%(prog)s [FILE] [options]",
        description=__doc__,
        epilog=f"parts and their checks:\n{parts}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("file", nargs="?", type=Path, default="gpu_check.txt", help="default: %(default)s")
    parser.add_argument("--only", nargs="+", default=[], metavar="NAME", help="a part, a check, or PART/CHECK")
    parser.add_argument("--check_seconds", type=float, default=90, help="time until a check counts as hung")
    parser.add_argument("--at_once", type=int, metavar="RANKS", help="ranks that run side by side on one GPU or CPUs")
    parser.add_argument("--rehearse", action="store_true", help="without a GPU, run the tests for GPUs on CPUs")
    options = parser.parse_args()
    if unknown := [name for name in options.only if not plan.select([name])]:
        parser.error(f"no part or check is named {', '.join(unknown)}. See --help for the names.")
    try:
        options.output = options.file.open("w")
    except OSError as error:
        parser.error(f"cannot write {options.file}: {error.strerror}")
    return options


def run_checks(machine: Machine, options: argparse.Namespace, report: Report, deadline: float) -> None:
    """Plan and run the checks that the options select."""
    capacity = 1 if machine.has_real_layout else options.at_once or machine.cores
    limits = Limits(deadline, options.check_seconds)
    # Ranks on other nodes are more likely to see the current folder than this node's temporary one.
    with tempfile.TemporaryDirectory(prefix="gpu_check-", dir=Path.cwd() if machine.launcher else None) as folder:
        planner = plan.Planner(machine, capacity, Path(folder), options.rehearse)
        for check in plan.select(options.only):
            if reason := planner.add(check, is_named=bool(options.only)):
                report.verdict("SKIP", check, reason)
        run_jobs(planner.jobs(), capacity, limits, report)


def main() -> None:
    """Run the checks, and exit with status 1 if any fails."""
    start = time.monotonic()
    options = parse_arguments()
    # An exception ends the jobs too, which the default handler would leave running.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    os.environ.setdefault("HVD_GOSSIP_TRANSPORT_START_SECONDS", "60")
    with options.output:
        report = Report(options.output)
        try:
            machine = find_machine()
        except RuntimeError as error:
            report.verdict("FAIL", "machine", str(error))
            sys.exit(1)
        report.write(machine.describe_layout())
        run_checks(machine, options, report, start + TOTAL_SECONDS)
        report.summarize()
        report.write(f"{machine.describe()}; {time.monotonic() - start:.0f} s; all is in {options.file}")
        if blind_spots := machine.describe_blind_spots():
            report.write(blind_spots)
    sys.exit(1 if report.failures else 0)


if __name__ == "__main__":
    main()
