"""The option `--quick`: the first case of each test that is not slow, and at least one test of each file."""

from __future__ import annotations

import pytest
from hypothesis import settings

# A property test draws the same cases in every run, so that a failure belongs to a change.
settings.register_profile("seeded", derandomize=True, deadline=None)
settings.load_profile("seeded")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="run the first case of each test that is not slow")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.option.quick:
        return
    first = {}
    with_fast_tests = {item.path for item in items if not item.get_closest_marker("slow")}
    for item in items:
        if item.path not in with_fast_tests:
            first.setdefault(item.path, item)
        elif not item.get_closest_marker("slow"):
            first.setdefault(item.nodeid.partition("[")[0], item)
    kept = set(first.values())
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = first.values()
