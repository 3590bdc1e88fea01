"""Every public name of horovod.torch is here and takes the same arguments; comparing them needs no ranks."""

import inspect
from types import ModuleType

import pytest
import torch

from hvd_gossip import torch as hvd

horovod = pytest.importorskip("horovod.torch", reason="Horovod is not installed")

HOROVOD_NAMES = [
    "init", "shutdown", "is_initialized", "rank", "size", "local_rank", "local_size", "broadcast_parameters",
    "broadcast_optimizer_state", "broadcast_object", "allreduce", "Average", "Sum", "Adasum", "Compression",
    "DistributedOptimizer", "nccl_built", "mpi_built",
]  # fmt: skip
ABSENT = {"check_extension"}
"""What Horovod uses to find out how it was built."""
NAMES = [name for name in dir(horovod) if not name.startswith("_") and name not in ABSENT]
NAMES = [name for name in NAMES if name == "elastic" or not isinstance(getattr(horovod, name), ModuleType)]


@pytest.mark.parametrize("name", NAMES)
def test_the_name_is_here_and_takes_the_same_arguments(name):
    theirs, ours = getattr(horovod, name), getattr(hvd, name)
    if inspect.isfunction(theirs) and name not in ("init", "shutdown"):
        expected = list(inspect.signature(theirs).parameters)
        assert list(inspect.signature(ours).parameters)[: len(expected)] == expected
    assert callable(ours) == callable(theirs) or name in ("Average", "Sum", "Adasum", "Min", "Max", "Product")


def test_the_names_and_arguments_are_horovods():
    assert [name for name in HOROVOD_NAMES if not (hasattr(hvd, name) and hasattr(horovod, name))] == []
    for name in ("DistributedOptimizer", "broadcast_parameters", "broadcast_optimizer_state", "broadcast_object"):
        theirs, ours = (list(inspect.signature(getattr(module, name)).parameters) for module in (horovod, hvd))
        # One communicator takes the place of Horovod's process sets.
        assert [name for name in ours if name in theirs] == [name for name in theirs if name in ours]
        assert set(theirs) - set(ours) <= {"process_set"}


def test_compressors_round_alike():
    for name in ("none", "fp16"):
        for dtype in (torch.float32, torch.float64, torch.int32):
            tensor, results = (
                torch.arange(5).to(dtype) / 3 if dtype.is_floating_point else torch.arange(5, dtype=dtype),
                [],
            )
            for module in (horovod, hvd):
                compression = getattr(module.Compression, name)
                sent, ctx = compression.compress(tensor)
                results.append((sent, compression.decompress(sent, ctx)))
            for theirs, ours in zip(*results, strict=True):
                assert theirs.dtype == ours.dtype
                assert torch.equal(theirs, ours)
