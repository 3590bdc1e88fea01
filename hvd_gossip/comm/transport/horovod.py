"""The mean of a flat buffer over all ranks by Horovod, the centralized baseline."""

from __future__ import annotations

import importlib.util
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World

__all__ = [
    "HorovodMean",
    "check_installed",
    "installation_problem",
    "installed",
    "join",
    "start",
    "stop",
    "take_mean_count",
]

SUMMED_DTYPES = (torch.float32, torch.float64)
"""What Horovod can sum as it is: it sums 16-bit floats in 16 bits, and bfloat16 not at all on a CPU."""
CURE = (
    "Use MPI's own allreduce with --allreduce_backend mpi (allreduce_backend='mpi'), or build Horovod with "
    "mpi_scripts/setup.sh."
)

_mixers = 0
_means = 0


def installed() -> bool:
    """Return whether Horovod is installed, without importing it."""
    return importlib.util.find_spec("horovod") is not None


def installation_problem(on_gpu: bool = False) -> str | None:
    """Return why the baseline cannot use Horovod, on the CPU or on a GPU, or None; this imports it."""
    if not installed():
        return "Horovod is missing"
    try:
        import horovod.torch as horovod

        # Without its compiled part the module is imported all the same, but empty.
        has_mpi = horovod.mpi_built()
    except (ImportError, OSError, AttributeError) as error:
        return f"Horovod cannot be imported ({str(error).splitlines()[0]})"
    if not has_mpi:
        return "Horovod is built without MPI, with Gloo only"
    if on_gpu and not (horovod.cuda_built() or horovod.rocm_built()):
        return "Horovod was built without a CUDA toolkit and does not accept GPU tensors"
    return None


class HorovodMean:
    """Horovod's mean of a buffer, `x <- sum_i x_i / n`.

    Args:
        world: the ranks; Horovod is started on them unless it runs already.
        compression: None, or torch.float16 to send half precision as Horovod's `Compression.fp16` does.

    Raises:
        RuntimeError: Horovod is not installed, runs on other ranks, or MPI's thread level is too low for it.
    """

    def __init__(self, world: World, compression: torch.dtype | None = None) -> None:
        global _mixers
        self._horovod = start(world)
        self._compression = compression
        self._gpu_problem = installation_problem(on_gpu=True)
        # Horovod matches tensors by name; mixers are made in the same order on every rank.
        self._name = f"hvd_gossip.{_mixers}"
        _mixers += 1

    def mean_(self, buffer: Tensor, index: int) -> None:
        """Replace a buffer by its mean over all ranks; `index` tells the buffers of one mixer apart."""
        global _means
        if self._gpu_problem and buffer.is_cuda:
            raise collective_error(f"{self._gpu_problem}. {CURE}", RuntimeError)
        # Sums of 16-bit floats are taken in float32 unless the user asks for compression.
        dtype = self._compression or (buffer.dtype if buffer.dtype in SUMMED_DTYPES else torch.float32)
        if buffer.is_complex():
            real = torch.view_as_real(buffer)
            self.mean_(real, index)
            return
        _means += 1
        sent = buffer.to(dtype)
        handle = self._horovod.allreduce_async_(sent, op=self._horovod.Average, name=f"{self._name}.{index}")
        # Horovod's own wait spins in the same way, but never reacts to Ctrl-C.
        next_look = time.monotonic() + stall.WATCH_SECONDS
        while not self._horovod.poll(handle):
            os.sched_yield()
            if time.monotonic() > next_look:
                next_look += stall.WATCH_SECONDS
                # A rank that has joined may need this one to learn of the steps of a gossiping optimizer.
                for duty in stall.monitor.duties:
                    duty()
        self._horovod.synchronize(handle)
        if sent is not buffer:
            buffer.copy_(sent)


def start(world: World) -> Any:
    """Import Horovod and start it on the ranks of `world`; returns `horovod.torch`."""
    check_installed()
    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        raise RuntimeError(
            f"Horovod requires MPI_THREAD_MULTIPLE ({MPI.THREAD_MULTIPLE}), but MPI runs at thread level "
            f"{MPI.Query_thread()}. Do not lower mpi4py.rc.thread_level, or train with allreduce_backend='mpi'."
        )
    import horovod.torch as horovod

    if not horovod.is_initialized():
        if world.covers_all:
            horovod.init()
        else:
            horovod.init(comm=world.comm)
    if (horovod.size(), horovod.rank()) != (world.size, world.rank):
        raise RuntimeError(
            f"Horovod runs as rank {horovod.rank()} of {horovod.size()}, but this process is rank {world.rank} of "
            f"{world.size} in MPI. Start the job with mpirun or horovodrun --mpi, not --gloo."
        )
    return horovod


def stop() -> None:
    """End Horovod if it runs, on all ranks together: its thread polls even while there is nothing to average."""
    if (horovod := sys.modules.get("horovod.torch")) and horovod.is_initialized():
        horovod.shutdown()


def take_mean_count() -> int:
    """Return the number of means that this rank has started since the last call."""
    global _means
    count = _means
    _means = 0
    return count


def join() -> Callable[[], None]:
    """Let Horovod take part with zeros in the means of ranks that go on; return a function that waits for them."""
    if not _mixers:
        return lambda: None
    import horovod.torch as horovod

    thread = threading.Thread(target=horovod.join, name="hvd_gossip join", daemon=True)
    thread.start()
    return thread.join


def check_installed() -> None:
    """Check that Horovod is installed and loads.

    Raises:
        RuntimeError: it is not; says what to do instead.
    """
    if not installed():
        raise RuntimeError(f"The centralized baseline needs Horovod, which is not installed. {CURE}")
    if problem := installation_problem():
        raise RuntimeError(f"{problem}. {CURE}")
