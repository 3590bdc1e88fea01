"""The first examples of the manual's pages on training run as they stand there."""

from __future__ import annotations

import pytest
from code_blocks import run_example


@pytest.mark.parametrize("page", ["gpus.rst", "optimizer.rst", "simulator.rst"])
def test_the_first_example_runs(here, page):
    run_example(page)
