"""Runs a kernel on many tensors in one call: in C for main memory, and in Triton for GPUs.

The kernel gets a table with the addresses of the tensors. So a GPU needs one launch for a whole model, and no copy.
"""

from __future__ import annotations

import ctypes
import os
import struct
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property, lru_cache
from importlib import import_module
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from types import ModuleType

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.mixing.kernels.tensor_lists import CACHE_SIZE, Column, Forms, Mask, TensorList, indices_of
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.compiled import load_library
from hvd_gossip.utils.private_files import is_private
from hvd_gossip.utils.user_warning import warn_user

__all__ = [
    "ALL_BLOCKS",
    "BLOCK",
    "PIECE_BLOCKS",
    "TILE_BLOCKS",
    "Kernels",
    "Spans",
    "column_of",
    "count_blocks",
    "fill_table",
    "pieces",
    "spans_of",
    "spans_of_rows",
]

BLOCK = 64
TILE_BLOCKS = 16
"""One program of a GPU handles so many blocks."""
PIECE_BLOCKS = 1 << 15
"""PyTorch's operators handle so many blocks at a time, for which they need about 100 MB."""
ALL_BLOCKS = range(1 << 50)
MAX_TENSORS = 8
ENTRY = struct.Struct(f"qqqd{2 * MAX_TENSORS}q")
"""`Segment` in `blocks.h`."""
GPU_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
CACHE_VARIABLE = "TRITON_CACHE_DIR"

Example = Callable[[torch.device, torch.dtype], Sequence[Tensor]]
_trial_lock = threading.RLock()


class Spans:
    """Consecutive ranges of values, each of which begins a new block. `spans_of` returns a cached instance.

    Attributes:
        lengths: The number of values in each span.
        starts: The index of each span's first value.
        first_blocks: The index of each span's first block.
        blocks: The total number of blocks.
    """

    def __init__(self, lengths: Sequence[int]) -> None:
        self.lengths = np.array(lengths, np.int64)
        self.starts = self.lengths.cumsum() - self.lengths
        counts = -(-self.lengths // BLOCK)
        self.first_blocks = counts.cumsum() - counts
        self.blocks = int(counts.sum())
        self._whole = (np.zeros_like(counts), self.first_blocks, self.lengths)

    def within(self, blocks: range) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the part of each span in a range of blocks: its offset in the span, its first block and its length.

        Example:
            >>> [column.tolist() for column in Spans([100, 200, 5]).within(range(1, 4))]
            [[64, 0, 0], [1, 2, 6], [36, 128, 0]]
        """
        if blocks is ALL_BLOCKS:
            return self._whole
        first_blocks = np.maximum(self.first_blocks, blocks.start)
        offsets = (first_blocks - self.first_blocks) * BLOCK
        lengths = np.minimum(self.lengths - offsets, (blocks.stop - first_blocks) * BLOCK)
        return offsets, first_blocks, np.maximum(lengths, 0)


spans_of = lru_cache(maxsize=CACHE_SIZE)(Spans)


@lru_cache(maxsize=CACHE_SIZE)
def spans_of_rows(forms: Forms, rows: int) -> Spans:
    """Return the spans of one row of each tensor."""
    return Spans((forms.lengths // rows).tolist())


class Kernels:
    """The kernels of one job, each of which has the same name and arguments in C and in Triton.

    Args:
        library: the name of the compiled module. One with the suffix `_avx512` takes its place where it can run.
        module: the name of the module in Triton.
        example: launches every variant that Triton compiles for a dtype. Its results have to equal those of the CPU.
    """

    def __init__(self, library: str, module: str, example: Example) -> None:
        self._library = library
        self._module = module
        self._example = example
        self._on_gpus: dict[tuple[torch.device, torch.dtype], ModuleType | None] = {}
        self._on_trial: set[tuple[torch.device, torch.dtype]] = set()

    @cached_property
    def library(self) -> ctypes.CDLL | None:
        """The functions in C, or None if the package was installed without a compiler."""
        has_avx512 = torch.backends.cpu.get_cpu_capability() == "AVX512"
        wide = load_library(f"{self._library}_avx512") if has_avx512 else None
        return wide or load_library(self._library)

    def triton(self, device: torch.device, dtype: torch.dtype = torch.float32) -> ModuleType | None:
        """Return the kernels in Triton if they work for such values. A first call tries them, and waits for the GPU."""
        key = device, dtype
        if key not in self._on_gpus:
            with _trial_lock:
                # Only the thread that runs a trial gets here during it.
                if key in self._on_trial:
                    return import_module(self._module)
                if key not in self._on_gpus:
                    is_possible = has_triton(device) if dtype == torch.float32 else self.triton(device)
                    self._on_gpus[key] = self._try_out(device, dtype) if is_possible else None
        return self._on_gpus[key]

    def _try_out(self, device: torch.device, dtype: torch.dtype) -> ModuleType | None:
        self._on_trial.add((device, dtype))
        try:
            with local_cache():
                module = import_module(self._module)
                found = [result.cpu() for result in self._example(device, dtype)]
            if not all(map(torch.equal, found, self._example(torch.device("cpu"), dtype))):
                raise RuntimeError("they gave other results than the CPU")
        except Exception as error:
            # Triton needs a C compiler, a writable cache and a recent GPU.
            reason = " ".join(str(error).split())[-200:] or type(error).__name__
            warn_user(
                f"The kernels in Triton do not work on {device} ({reason}), so slower operators are used instead.",
                RuntimeWarning,
            )
            return None
        finally:
            self._on_trial.remove((device, dtype))
        return module

    def supports(self, values: Tensor) -> bool:
        """Return whether there are kernels for the device and the dtype of these values."""
        if values.dtype in GPU_DTYPES and self.triton(values.device, values.dtype):
            return True
        return values.is_cpu and values.dtype == torch.float32 and self.library is not None

    def run(
        self, name: str, tensors: Sequence[Tensor | None], length: int, rows: int, factor: float, *scalars: float
    ) -> None:
        """Run a kernel on one segment of `fill_table`. Tensors are matrices with contiguous rows, or shared vectors."""
        assert tensors[0] is not None
        columns = [Column(0) if tensor is None else column_of(tensor) for tensor in tensors]
        self.run_table(name, tensors[0], fill_table(columns, np.array([length]), rows, factor), *scalars)

    def split(self, values: TensorList, where: Mask, fits: Mask) -> tuple[list[tuple[Tensor, np.ndarray]], list[int]]:
        """Divide the selected tensors between the kernels and PyTorch's operators.

        Args:
            values: The tensors whose dtypes and devices decide.
            where: Which of them are selected.
            fits: Which of them have a layout that the kernel can handle.

        Returns:
            An example and the indices for each dtype and device that has kernels, and all other selected indices.
        """
        groups, others = group_by_kind(values.forms, where.tobytes(), fits.tobytes())
        kinds = []
        for indices in groups:
            like = values.tensors[indices[0]]
            if self.supports(like):
                kinds += [(like, indices)]
            else:
                others = others + indices.tolist()
        return kinds, others

    def run_table(self, name: str, like: Tensor, table: np.ndarray, *scalars: float) -> None:
        """Run a kernel on rows of `fill_table`, whose values have the dtype and the device of `like`."""
        table = table[table[:, 0] > 0]
        if not table.size:
            return
        if module := self.triton(like.device, like.dtype):
            # Each program of a GPU searches the table for its tile.
            counts = -(-table[:, 0] // (TILE_BLOCKS * BLOCK))
            table[:, 2] = counts.cumsum() - counts
            entries = accelerator.to_device(torch.from_numpy(table.ravel()), like.device)
            kernel = getattr(module, f"{name}_kernel")
            module.launch(kernel, int(counts.sum()), entries, len(table), *scalars, kind=GPU_DTYPES.index(like.dtype))
        else:
            arguments = [ctypes.c_float(scalar) if isinstance(scalar, float) else scalar for scalar in scalars]
            getattr(self.library, name)(table.tobytes(), len(table), *arguments)


@lru_cache(maxsize=CACHE_SIZE)
def group_by_kind(forms: Forms, where: bytes, fits: bytes) -> tuple[list[np.ndarray], list[int]]:
    """Return the selected indices that fit, by dtype and device, and those that do not. The masks are bytes."""
    is_selected = np.frombuffer(where, bool)
    does_fit = np.frombuffer(fits, bool)
    groups = [np.flatnonzero(is_selected & does_fit & is_of_kind) for _, is_of_kind in forms.by_kind]
    return [indices for indices in groups if indices.size], indices_of(is_selected & ~does_fit)


@contextmanager
def local_cache() -> Iterator[None]:
    """Let Triton compile into a folder of this node, unless the user has named one. Its default is often on NFS."""
    with ExitStack() as stack:
        if CACHE_VARIABLE not in os.environ:
            folder = Path(tempfile.gettempdir(), f"hvd_gossip-triton-{os.getuid()}-{os.uname().nodename}")
            folder.mkdir(mode=0o700, exist_ok=True)
            if not is_private(folder):
                folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            os.environ[CACHE_VARIABLE] = str(folder)
            stack.callback(os.environ.pop, CACHE_VARIABLE, None)
        yield


def has_triton(device: torch.device) -> bool:
    """Return whether a device is a GPU, and Triton is installed beside a build of PyTorch for GPUs."""
    return device.type == "cuda" and bool(torch.version.cuda or torch.version.hip) and find_spec("triton") is not None


def column_of(tensor: Tensor, indices: np.ndarray | int = 0) -> Column:
    """Return the addresses of some indices in a vector, or in the rows of a matrix."""
    row_bytes = tensor.stride(0) * tensor.itemsize if tensor.ndim > 1 else 0
    return Column(tensor.data_ptr() + indices * tensor.itemsize, row_bytes)


def fill_table(
    columns: Sequence[Column], lengths: np.ndarray, rows: np.ndarray | int, factors: np.ndarray | float = 0.0
) -> np.ndarray:
    """Return a table for `Kernels.run_table`. A *segment* has the tensors that a kernel reads and writes together.

    Each segment has some rows of a length, and a factor whose meaning depends on the kernel.
    """
    table = np.zeros((len(lengths), ENTRY.size // 8), np.int64)
    table[:, 0] = lengths
    table[:, 1] = rows
    table.view(np.float64)[:, 3] = factors
    for index, (addresses, row_bytes) in enumerate(columns):
        table[:, 4 + 2 * index] = addresses
        table[:, 5 + 2 * index] = row_bytes
    return table


def count_blocks(length: int) -> int:
    """Return the number of blocks for so many values. The last one may be incomplete, and is filled with zeros."""
    return -(-length // BLOCK)


def pieces(length: int, block_bytes: int) -> Iterator[tuple[slice, slice]]:
    """Yield the positions of each piece among the values, and among packed blocks of so many bytes."""
    whole = length // BLOCK
    # An incomplete block is a piece of its own, since it has to be copied.
    bounds = sorted({*range(0, whole, PIECE_BLOCKS), whole, count_blocks(length)})
    for begin, end in pairwise(bounds):
        yield slice(begin * BLOCK, end * BLOCK), slice(begin * block_bytes, end * block_bytes)
