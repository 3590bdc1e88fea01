"""The mean of a flat buffer over all ranks by Horovod, the centralized baseline."""

from __future__ import annotations

import importlib.util
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, stall
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.mixing.dtypes import as_real
from hvd_gossip.utils import accelerator

__all__ = [
    "HorovodMean",
    "Transfer",
    "count_mean",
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
_open_mixers: dict[str, torch.device | None] = {}
"""The GPU, if any, of each mixer whose ranks have not shut down."""
_gpu: torch.device | None = None
"""The GPU through which all means travel. A rank that has joined makes its zeros on a single device, and each rank
chooses between NCCL and MPI by the device of its own tensor, so a mean on any other device would hang the job."""
_join: threading.Thread | None = None
"""Waits in Horovod's join. It outlasts a `hvd.join()` that fails, because Horovod cannot withdraw from one."""
_means = 0
_transfers: set[Transfer] = set()
"""Those that have been started and not finished."""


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
        self.use([])
        world.register_cleanup(partial(_open_mixers.pop, self._name, None))

    def use(self, buffers: Sequence[Tensor]) -> None:
        """Let the means travel through the GPU of these parameters, if they have one. All ranks call this together."""
        global _gpu
        gpus = [buffer.device for buffer in buffers if buffer.is_cuda and not self._gpu_problem]
        _open_mixers[self._name] = gpus[0] if gpus else None
        _gpu = next(filter(None, _open_mixers.values()), None)

    def mean_(self, buffer: Tensor, index: int) -> None:
        """Replace a buffer by its mean over all ranks; `index` tells the buffers of one mixer apart."""
        transfer = self._start(buffer, str(index), self._compression)
        count_mean()
        transfer.wait()

    def start_bucket(self, values: Tensor, index: int) -> Transfer:
        """Start to replace one of several vectors by its mean. Ranks may start them in different orders."""
        # Horovod fuses the tensors that happen to be ready together, which changes the order of their sums from run to
        # run. It keeps those with different factors apart, and these factors differ only in the last bits of a double.
        return self._start(values, f"bucket.{index}", self._compression, 1 + (index + 1) * sys.float_info.epsilon)

    def start_flags(self, flags: Sequence[bool], name: str, device: torch.device) -> Transfer:
        """Start to find the fraction of the ranks that have set each flag."""
        values = torch.tensor(flags, dtype=torch.float32, device="cpu")
        return self._start(accelerator.to_device(values, device), name)

    def _start(self, buffer: Tensor, name: str, compression: torch.dtype | None = None, factor: float = 1) -> Transfer:
        if self._gpu_problem and buffer.is_cuda:
            raise collective_error(f"{self._gpu_problem}. {CURE}", RuntimeError)
        if _join is not None:
            raise RuntimeError("This rank's hvd.join() has failed. Call it again on all ranks before the next step.")
        values = as_real(buffer)
        # Sums of 16-bit floats are taken in float32 unless the user asks for compression.
        dtype = compression or (values.dtype if values.dtype in SUMMED_DTYPES else torch.float32)
        sent = values.to(device=_gpu, dtype=dtype)
        return Transfer(self._horovod, f"{self._name}.{name}", sent, values, factor)

    def discard_transfers(self, world: World, device: torch.device) -> None:
        """End the transfers of all optimizers that backward passes have started, on all ranks together.

        No step may ever follow them. One that only some ranks have started would then keep these from joining.
        """
        own = {transfer.request for transfer in _transfers}
        for request in set().union(*world.allgather(own)) - own:
            zeros = torch.zeros(request.length, dtype=request.dtype, device=_gpu or device)
            Transfer(self._horovod, request.name, zeros, zeros, request.factor)
        discard_own_transfers()


class Request(NamedTuple):
    """What all ranks have to agree on in an allreduce."""

    name: str
    length: int
    dtype: torch.dtype
    factor: float


class Transfer:
    """An allreduce that runs in Horovod's thread.

    Attributes:
        result: holds the mean after `wait`.
        is_discarded: whether it has been ended without a result.
    """

    def __init__(self, library: Any, name: str, sent: Tensor, result: Tensor, factor: float) -> None:
        self._horovod = library
        self._handle = library.allreduce_async_(sent, op=library.Average, name=name, postscale_factor=factor)
        self._sent = sent
        self.request = Request(name, sent.numel(), sent.dtype, factor)
        self.result = result
        self.is_discarded = False
        _transfers.add(self)

    def wait(self) -> Tensor:
        """Return the mean, once all ranks have contributed to it."""
        if self not in _transfers:
            return self.result
        # Horovod's own wait spins in the same way, but never reacts to Ctrl-C.
        next_look = time.monotonic() + stall.WATCH_SECONDS
        while not self._horovod.poll(self._handle):
            os.sched_yield()
            if time.monotonic() > next_look:
                next_look += stall.WATCH_SECONDS
                # A rank that has joined may need this one to learn of the steps of a gossiping optimizer.
                for duty in stall.monitor.duties:
                    duty()
        self._finish()
        if self._sent is not self.result:
            self.result.copy_(self._sent)
        return self.result

    def discard(self) -> None:
        """Wait for the other ranks, and ignore the result."""
        while not self._horovod.poll(self._handle):
            time.sleep(stall.MAX_NAP_SECONDS)
        self._finish()
        self.is_discarded = True

    def _finish(self) -> None:
        _transfers.discard(self)
        self._horovod.synchronize(self._handle)


def start(world: World) -> Any:
    """Import Horovod and start it on the ranks of `world`; returns `horovod.torch`."""
    if not installed():
        raise RuntimeError(f"The centralized baseline needs Horovod, which is not installed. {CURE}")
    if problem := installation_problem():
        raise RuntimeError(f"{problem}. {CURE}")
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
        while _transfers:
            _transfers.pop().is_discarded = True


def discard_own_transfers() -> None:
    """Wait until the other ranks have taken part in what this one has started."""
    for transfer in list(_transfers):
        transfer.discard()


def count_mean() -> None:
    """Count a mean that a step has needed."""
    global _means
    _means += 1


def take_mean_count() -> int:
    """Return the number of means that this rank has started since the last call."""
    global _means
    count = _means
    _means = 0
    return count


def join() -> Callable[[], None]:
    """Let Horovod take part with zeros in the means of ranks that go on; return a function that waits for them."""
    global _join
    if _open_mixers and _join is None:
        _join = threading.Thread(target=_finish_and_join, name="hvd_gossip join", daemon=True)
        _join.start()
    return _wait_for_join


def _finish_and_join() -> None:
    import horovod.torch as horovod

    # A backward pass without a step may have left buckets. Horovod would count this rank twice for them.
    discard_own_transfers()
    horovod.join(_gpu.index if _gpu else -1)


def _wait_for_join() -> None:
    global _join
    if _join is not None:
        _join.join()
    _join = None
