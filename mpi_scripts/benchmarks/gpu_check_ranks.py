"""What gpu_check.py starts on each rank: some checks, or the tests of one file."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path


def main() -> None:
    """Run what the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checks", nargs="*", metavar="PART/CHECK")
    parser.add_argument("--tests", type=Path, help="run the tests marked gpu in this file instead")
    parser.add_argument("--rehearse", action="store_true", help="run these tests on CPUs")
    parser.add_argument("--folder", type=Path, default=Path.cwd(), help="an empty folder that all ranks see")
    parser.add_argument("--first", type=int, default=0, help="the number of checks that an earlier job has begun")
    parser.add_argument("--seconds", type=float, default=90, help="the time limit of a check")
    options = parser.parse_args()
    # The tests set variables before they import PyTorch.
    if options.tests:
        from gpu_checks.marked_tests import run_tests

        sys.exit(run_tests(options.tests, options.first, options.seconds, options.rehearse))
    from gpu_checks.catalog import find_check
    from gpu_checks.ranks import run_checks

    run_checks({name: find_check(name) for name in options.checks[options.first :]}, options.folder, options.seconds)


if __name__ == "__main__":
    main()
