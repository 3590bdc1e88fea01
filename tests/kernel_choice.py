"""Lets a test choose between the kernels in C, those in Triton's interpreter, and PyTorch's operators."""

from importlib import import_module

import pytest

from hvd_gossip.utils.compiled import load_library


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
    elif name == "c without AVX-512":
        monkeypatch.setitem(vars(kernels), "library", load_library(kernels._library))
    monkeypatch.setattr(kernels, "triton", lambda *_: module)
    return module
