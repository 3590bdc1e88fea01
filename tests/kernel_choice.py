"""Lets a test choose between the kernels in C, those in Triton's interpreter, and PyTorch's operators."""

from importlib import import_module

import pytest


def use_kernels(name, kernels, monkeypatch):
    """Let "c", "triton" or "operators" handle all tensors of a `Kernels`, and return its module in Triton, if any."""
    module = None
    if name == "triton":
        pytest.importorskip("triton", reason="Triton is not installed")
        module = import_module(kernels._module)
    elif name == "operators":
        monkeypatch.setitem(vars(kernels), "library", None)
    elif kernels.library is None:
        pytest.skip("the package was installed without a compiler")
    monkeypatch.setattr(kernels, "triton", lambda device: module)
    return module
