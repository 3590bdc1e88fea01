"""The norms of every parameter tensor on every replica, before each average, and their dispersion.

Source: Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213.
"""

from __future__ import annotations

import io
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import h5py
import numpy as np
import torch
from torch import Tensor

from hvd_gossip.metrics.dispersion import MEASURES, gini
from hvd_gossip.metrics.layers import layer_tensors
from hvd_gossip.migrations.states import upgrade_norms
from hvd_gossip.train.process_group import ProcessGroup
from hvd_gossip.train.records.wall_time import Seconds
from hvd_gossip.utils.files import write

__all__ = ["NormRecorder", "Norms", "as_dense", "dispersion", "read", "save", "tensor_norms", "total_norm"]

MAX_COMPRESSED_BYTES = 1 << 20
"""All ranks would wait for seconds while rank 0 compresses the norms of every step of a large job."""


class Norms(NamedTuple):
    """Norms recorded at T steps, of n replicas and k tensors.

    Attributes:
        names: of the tensors.
        epochs: the epoch of each record, from 1.
        steps: the optimizer steps taken by then, from 1.
        parameters: L2 norms, float32 of shape [T, n, k].
        gradients: L2 norms, float32 of shape [T, n, k]; NaN where a replica had no gradient.
        averaged: L2 norms of the parameters at the end of each epoch, after the last average, float32 of shape
            [T, n, k]; NaN for records within an epoch.
    """

    names: tuple[str, ...]
    epochs: np.ndarray
    steps: np.ndarray
    parameters: np.ndarray
    gradients: np.ndarray
    averaged: np.ndarray


class NormRecorder:
    """Records norms after the local updates of every `interval`-th step, and of the last step of each epoch.

    Args:
        names: of the tensors.
        measure: return the norms of parameters and gradients of this process's replicas, float32 `[2, replicas, k]`.
        interval: steps from one record to the next; 0 for the ends of epochs alone.

    Attributes:
        seconds: the time that recording and gathering have taken.
    """

    def __init__(self, names: Sequence[str], measure: Callable[[], Tensor], interval: int) -> None:
        self.names = tuple(names)
        self._measure, self._interval = measure, interval
        self._steps: list[int] = []
        self._records: list[Tensor] = []
        self.seconds = Seconds()

    def observe(self, step: int, is_last: bool) -> None:
        """Record the norms after the local update of a step, counted from 1, if it is one of those recorded.

        Args:
            step: the number of the step.
            is_last: whether the epoch ends with it.
        """
        if not is_last and not (self._interval and step % self._interval == 0):
            return
        if self._steps[-1:] == [step]:
            # An asynchronous run that was stopped in its evaluation ends the epoch a second time.
            return
        with self.seconds:
            self._records.append(self._measure())
        self._steps.append(step)

    def keep(self, rows: Sequence[int]) -> None:
        """Forget what was recorded of other replicas of this process."""
        self._records = [record[:, rows] for record in self._records]

    def state_dict(self) -> dict[str, Any]:
        """Return what was recorded since the last `gather`."""
        return {"steps": list(self._steps), "records": list(self._records)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue where `state_dict` was taken."""
        self._steps, self._records = list(state["steps"]), list(state["records"])

    def gather(self, group: ProcessGroup, epoch: int, unscored: Sequence[int] = ()) -> Norms | None:
        """Return what all processes have recorded since the last call, on process 0, and None elsewhere.

        It is called when the last average of an epoch has ended. The `unscored` replicas are left out.
        """
        with self.seconds:
            records = torch.stack(self._records)
            averaged = torch.full_like(records[:, :1], math.nan)
            averaged[-1, 0] = self._measure()[0]
            parts = group.gather(torch.cat([records, averaged], dim=1).numpy())
        steps, self._steps, self._records = np.array(self._steps), [], []
        if parts is None:
            return None
        # Where ranks have died at the end of an epoch, others may have recorded it twice.
        count = min(map(len, parts))
        steps, norms = steps[-count:], np.concatenate([part[-count:] for part in parts], axis=2)
        if unscored:
            norms = np.delete(norms, unscored, axis=2)
        return Norms(self.names, np.full(len(steps), epoch), steps, *(norms[:, kind] for kind in range(3)))


def tensor_norms(tensors: Sequence[Tensor | None]) -> Tensor:
    """Return the L2 norm of each tensor, float32; NaN where there is none.

    Example:
        >>> tensor_norms([torch.tensor([3.0, 4.0]), None]).tolist()
        [5.0, nan]
    """
    norms = torch.full((len(tensors),), math.nan)
    present = [index for index, tensor in enumerate(tensors) if tensor is not None]
    dense = [as_dense(tensor) for tensor in tensors if tensor is not None]
    if present:
        norms[present] = torch.stack([norm.float() for norm in torch._foreach_norm(dense)]).cpu()
    return norms


def total_norm(tensors: Sequence[Tensor]) -> Tensor | None:
    """Return the L2 norm of some tensors on their device, or None without any."""
    if not tensors:
        return None
    norms = torch._foreach_norm([as_dense(tensor) for tensor in tensors])
    return torch.linalg.vector_norm(torch.stack(norms))


def as_dense(tensor: Tensor) -> Tensor:
    """Return a tensor dense and in single precision or better, so that its norm does not overflow."""
    dense = tensor.detach().to_dense() if tensor.is_sparse else tensor.detach()
    return dense.float() if dense.dtype in (torch.float16, torch.bfloat16) else dense


def dispersion(norms: Norms | None) -> dict[str, Any]:
    """Return the dispersion of the parameters' norms at the end of an epoch, as entries of a record.

    By measure it is the mean over all tensors, before and after the last average. By layer, in the order of the model,
    it is the mean Gini coefficient of its tensors before the average. Without norms, as on processes other than 0,
    there is no entry.
    """
    if norms is None:
        return {}
    before, after = norms.parameters[-1], norms.averaged[-1]
    coefficients = gini(before, 0)
    return {
        "dispersion": {name: float(measure(before, 0).mean()) for name, measure in MEASURES.items()},
        "dispersion_after_averaging": {name: float(measure(after, 0).mean()) for name, measure in MEASURES.items()},
        "gini_by_layer": [float(coefficients[tensors].mean()) for tensors in layer_tensors(norms.names).values()],
    }


def save(folder: Path, norms: Norms) -> None:
    """Write the records of one epoch to a file of its own, which is whole or not there."""
    folder.mkdir(exist_ok=True)
    memory = io.BytesIO()
    # In the oldest layout of HDF5, an attribute has room for about 4,000 names.
    with h5py.File(memory, "w", libver=("v108", "v108")) as file:
        file.attrs["names"] = list(norms.names)
        for name in ("epochs", "steps"):
            file[name] = getattr(norms, name)
        for name in ("parameters", "gradients", "averaged"):
            values = getattr(norms, name)
            if values.nbytes <= MAX_COMPRESSED_BYTES:
                file.create_dataset(name, data=values, compression="gzip", shuffle=True)
                continue
            # Steps without values take no space.
            steps = file.create_dataset(name, values.shape, values.dtype, chunks=values[:1].shape, fillvalue=math.nan)
            for step in np.flatnonzero(~np.isnan(values).all(axis=(1, 2))):
                steps[step] = values[step]
    write(folder / f"epoch_{int(norms.epochs[0]):05d}.h5", memory.getvalue())


def read(folder: str | Path) -> Norms:
    """Return all records of a run, in the order of their steps.

    Args:
        folder: `norms` in the run folder.

    Raises:
        ValueError: there are none, a file is damaged, or files are of different models.
    """
    parts = [read_file(path) for path in sorted(Path(folder).glob("epoch_*.h5"))]
    if not parts:
        if not Path(folder).is_dir():
            raise ValueError(f"The folder {folder} does not exist. Expected the 'norms' folder of a run.")
        raise ValueError(f"{folder} contains no norms. Either no epoch has finished, or the run did not record them.")
    if len({(part.names, part.parameters.shape[1:]) for part in parts}) > 1:
        raise ValueError(f"{folder} contains norms of different models or different numbers of replicas.")
    return Norms(parts[0].names, *(np.concatenate(values) for values in list(zip(*parts, strict=True))[1:]))


def read_file(path: Path) -> Norms:
    """Return the records of one epoch."""
    try:
        with h5py.File(path) as file:
            arrays = upgrade_norms({name: file[name][()] for name in Norms._fields[1:] if name in file})
            return Norms(tuple(file.attrs["names"]), *(arrays[name] for name in Norms._fields[1:]))
    except (OSError, KeyError) as error:
        raise ValueError(f"{path} is damaged: {error}") from error
