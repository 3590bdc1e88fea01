"""The first examples of the manual's pages on training run as they stand there."""

from __future__ import annotations

import pytest
from code_blocks import run_example


@pytest.mark.parametrize("page", ["gpus.rst", "optimizer.rst", "simulator.rst", "stragglers.rst"])
def test_the_first_example_runs(here, page):
    run_example(page)


@pytest.mark.exhaustive
def test_the_check_of_4_bits_finds_a_small_change(here):
    found = run_example("troubleshooting.rst")
    assert abs(found["change"]) < 0.01
    assert (found["error"] > 0) == (here.size > 1)
