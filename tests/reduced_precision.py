"""Settings with which a script lets PyTorch round the factors of float32 products, and a CPU that follows them."""

from contextlib import contextmanager

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.sketches import LowRank

SETTINGS = ["high", "medium", "fp32_precision"]
BACKENDS = (torch.backends.cuda.matmul, torch.backends.mkldnn.matmul)


@contextmanager
def reduced_precision(setting):
    """Allow TF32 or bfloat16, by PyTorch's older function or by its newer attribute."""
    before = [backend.fp32_precision for backend in BACKENDS]
    if setting == "fp32_precision":
        for backend in BACKENDS:
            backend.fp32_precision = "tf32"
    else:
        torch.set_float32_matmul_precision(setting)
    try:
        yield
    finally:
        torch.set_float32_matmul_precision("highest")
        for backend, precision in zip(BACKENDS, before, strict=True):
            backend.fp32_precision = precision


class RoundedFactors(TorchDispatchMode):
    """Rounds the factors of float32 products where the settings allow it. Only some CPUs do that themselves."""

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        is_product = function.overloadpacket.__name__ in ("mm", "addmm", "addmm_")
        if is_product and args[-1].dtype == torch.float32 and BACKENDS[1].fp32_precision in ("tf32", "bf16"):
            args = (*args[:-2], *(factor.bfloat16().float() for factor in args[-2:]))
        return function(*args, **(kwargs or {}))


def sketch_errors(device, size):
    """Return the relative errors in the sketch of a small difference between replicas, and in adding that sketch."""
    torch.manual_seed(0)
    flat = FlatParameters([torch.randn(size, size, device=device)])
    (x,) = flat.buffers
    sketches = LowRank(flat.buffers, flat.layout.slots)
    sketches.plan(1 << 20)
    change = 1e-4 * torch.randn_like(x)
    (own,) = sketches.read()
    x.add_(change)
    difference = sketches.read()[0] - own
    x.copy_(change)
    (expected,) = sketches.read()
    x.zero_()
    sketches.add([expected], 1.0)
    (added,) = sketches.read()
    return [float((found - expected).norm() / expected.norm()) for found in (difference, added)]
