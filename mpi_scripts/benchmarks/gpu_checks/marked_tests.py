"""Runs the tests that are marked `gpu` in one file, each as a check."""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path

import pytest

from gpu_checks import events


class Verdicts:
    """A plugin of pytest that reports each test to the driver.

    Args:
        first: The number of tests that an earlier job has begun.
    """

    def __init__(self, first: int) -> None:
        self._first = first
        self._reports: list[pytest.TestReport] = []

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> Generator[None, object, object]:
        result = yield
        for item in items:
            events.send("plan", name_of(item.nodeid))
        del items[: self._first]
        return result

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            send_details(report)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._reports = []
        events.send("begin", name_of(nodeid))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)
        if report.failed:
            send_details(report)

    def pytest_runtest_logfinish(self) -> None:
        events.send("verdict", *judge(self._reports))
        events.send("end")

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self) -> tuple[str, str, str]:
        """Print no letter for a test."""
        return "", "", ""


def name_of(nodeid: str) -> str:
    """Return the name of a test without its file."""
    return nodeid.partition("::")[2]


def send_details(report: pytest.TestReport | pytest.CollectReport) -> None:
    """Send the traceback of a failure, and the errors that pytest has captured."""
    for line in (*report.longreprtext.splitlines(), *report.capstderr.splitlines()):
        events.send("note", line)


def judge(reports: list[pytest.TestReport]) -> tuple[str, str]:
    """Return the verdict on a test and its reason, given the reports of its phases."""
    for report in reports:
        if report.failed:
            lines = report.longreprtext.splitlines() or ["failed"]
            return "FAIL", next((line[1:].strip() for line in lines if line.startswith("E ")), lines[-1])
    for report in reports:
        if report.skipped and hasattr(report, "wasxfail"):
            return "XFAIL", report.wasxfail
        if report.skipped:
            return "SKIP", report.longrepr[2].removeprefix("Skipped: ")
    return "PASS", "passed"


def run_tests(path: Path, first: int, seconds: float, rehearses: bool) -> int:
    """Run the tests, and return a status that is 0 if each has got a verdict."""
    # This has to come before pytest captures the output.
    events.channel()
    arguments = [str(path), "-m", "gpu", "-qq", "--tb=short", "--no-summary", "-p", "no:cacheprovider"]
    # A test that hangs prints its stacks before the driver ends it.
    arguments += [f"--timeout={0.9 * seconds}", "-o", "console_output_style=classic"]
    if rehearses:
        arguments.append("--rehearse")
    status = pytest.main(arguments, plugins=[Verdicts(first)])
    return 0 if status == pytest.ExitCode.TESTS_FAILED else int(status)
