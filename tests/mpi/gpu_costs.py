"""Counts the launches, the memory traffic and the peak memory of the pretended GPU, with kernels in Triton."""

import contextlib
import gc
import threading
import weakref
from collections import Counter
from functools import partial
from importlib import import_module

import numpy as np
import pytest
import torch
from pretended_cuda import tensors_in
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from hvd_gossip.compression import fingerprints, four_bits
from hvd_gossip.mixing.kernels.segments import Kernels

MODULES = [
    f"hvd_gossip.{name}"
    for name in (
        "compression.four_bits.gpu",
        "compression.few_bits.gpu",
        "mixing.kernels.gpu_updates",
        "mixing.kernels.gpu_windows",
    )
]
COUNTING_RANK = 0
"""Interpreting kernels is slow, and all ranks do the same work. So the others use operators, with the same bits."""
WITHOUT_WORK = ("empty", "detach", "set_", "lift_fresh", "_unsafe_view", "resize_")
WITHOUT_READING = ("copy_", "_foreach_copy_", "zero_", "fill_", "new_zeros", "zeros_like")
"""These do not read their first argument."""


class Costs:
    """What all threads have done since `reset`.

    Attributes:
        launches: the number of kernels, by their name.
        bytes: what they have read and written, by the same names.
        peak: the most bytes that were allocated at a time.
        uses_triton: False lets the operators do the same work, which is much faster than interpreting the kernels.
    """

    def __init__(self):
        self._lock = threading.RLock()
        self._allocated = {}
        self.uses_triton = True
        self.reset()

    def reset(self):
        self.launches = Counter()
        self.bytes = Counter()
        self.peak = self.allocated

    @property
    def allocated(self):
        return sum(list(self._allocated.values()))

    def add_operator(self, function, args, kwargs, result):
        name = function.__name__.partition(".")[0]
        if function.namespace != "aten" or function.is_view:
            return
        if not function._schema.is_mutable:
            for tensor in tensors_in(result):
                self._add_memory(tensor)
        if not any(word in name for word in WITHOUT_WORK):
            read = tensors_in(args[name in WITHOUT_READING :])
            written = tensors_in(args[0] if name.endswith("_") else result)
            self._add_launch(name, sum(tensor.nbytes for tensor in read + written))

    def _add_memory(self, tensor):
        storage = tensor.untyped_storage()
        if not tensor.is_meta and id(storage) not in self._allocated:
            self._allocated[id(storage)] = storage.nbytes()
            weakref.finalize(storage, self._allocated.pop, id(storage))
            self.peak = max(self.peak, self.allocated)

    def _add_launch(self, name, nbytes):
        with self._lock:
            self.launches[name] += 1
            self.bytes[name] += nbytes

    def run_kernel(self, launch, kernel, *arguments, **constants):
        """Interpret a kernel. An address counts once for all loads and once for all stores, as with a cache."""
        from triton.runtime.interpreter import interpreter_builder as builder

        accessed = {"load": {}, "store": {}}

        def noting(kind, mask_index):
            access = getattr(builder, f"create_masked_{kind}")

            def call(pointers, *others, **options):
                addresses = pointers.data[np.broadcast_to(others[mask_index].data, pointers.data.shape)]
                accessed[kind] |= dict.fromkeys(addresses.tolist(), pointers.get_element_ty().primitive_bitwidth // 8)
                return access(pointers, *others, **options)

            return call

        # The interpreter is not thread-safe, and its own copies are no work of a GPU.
        with self._lock, pytest.MonkeyPatch.context() as patch, _disable_current_modes():
            patch.setattr(builder, "create_masked_load", noting("load", 0))
            patch.setattr(builder, "create_masked_store", noting("store", 1))
            with torch._C.DisableTorchFunction(), np.errstate(all="ignore"), without_garbage():
                launch(kernel, *arguments, **constants)
        self._add_launch(kernel.fn.__name__, sum(sum(sizes.values()) for sizes in accessed.values()))


@contextlib.contextmanager
def without_garbage():
    """Free the reference cycles that arise inside. The interpreter keeps a kernel's arguments in one."""
    gc.disable()
    try:
        yield
    finally:
        gc.collect(0)
        gc.enable()


class Counting(TorchDispatchMode):
    def __init__(self, costs):
        super().__init__()
        self._costs = costs

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        with torch._C.DisableTorchFunction():
            result = function(*args, **kwargs or {})
            self._costs.add_operator(function, args, kwargs, result)
        return result


@contextlib.contextmanager
def counted_costs(monkeypatch):
    """Let the pretended GPU run the kernels in Triton, and yield its `Costs`."""
    pytest.importorskip("triton", reason="Triton is not installed")
    costs = Costs()
    run_thread = threading.Thread.run

    def on_gpus(kernels, device, dtype=None):
        return import_module(kernels._module) if device.type == "cuda" and costs.uses_triton else None

    def run_counted(thread):
        with Counting(costs):
            run_thread(thread)

    with monkeypatch.context() as patch, Counting(costs):
        for module in map(import_module, MODULES):
            patch.setattr(module, "launch", partial(costs.run_kernel, module.launch))
        patch.setattr(Kernels, "triton", on_gpus)
        # A kept plan would go on with the kernels that it has chosen before `uses_triton` changed.
        patch.setattr(fingerprints, "plan_fingerprint", lambda *given: lambda: four_bits.plan_fingerprint(*given)())
        patch.setattr(threading.Thread, "run", run_counted)
        yield costs
