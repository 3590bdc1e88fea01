"""Tests with each outcome, for the check of a machine to report."""

import os

import pytest


def test_needs_no_gpu():
    raise AssertionError("only marked tests run")


@pytest.mark.gpu
def test_fails():
    raise ValueError("wrong")


@pytest.mark.gpu
def test_crashes():
    os._exit(3)


@pytest.mark.gpu
def test_skips():
    pytest.skip("not here")


@pytest.mark.gpu
@pytest.mark.xfail(reason="not yet", strict=True)
def test_is_known_to_fail():
    raise ValueError("wrong")


@pytest.mark.gpu
def test_passes():
    assert "PYTEST_CURRENT_TEST" in os.environ
