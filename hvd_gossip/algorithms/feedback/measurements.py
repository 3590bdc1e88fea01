"""Measurements of the replicas: samples of their gradients, parameters and updates, and the sums of these samples.

The samples are summed over all replicas in the background. Every rank uses a sum a fixed number of steps later, so all
ranks take the same decisions without waiting for each other in the current step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback import statistics
from hvd_gossip.algorithms.feedback.trained import Trained
from hvd_gossip.mixing.background_means import BackgroundMeans, PendingMean
from hvd_gossip.mixing.kernels import updates
from hvd_gossip.mixing.kernels.tensor_lists import TensorList
from hvd_gossip.mixing.kernels.updates import Coordinates
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.utils import accelerator

__all__ = ["Measurement", "Measurements", "Momenta", "Take"]

Take = Callable[[TensorList], Tensor]


class Measurement(NamedTuple):
    """What is needed to read a sum of samples. Checkpoints store these fields by name.

    Attributes:
        step: in which it was taken.
        lengths: of the sampled tensors.
        positions: of the same tensors.
        epsilons: what the optimizer adds to the size of each one's gradient; empty if it needs no gain.
        by_update: whether each one's update has a fixed length, so that the gain follows from the updates.
        has_momenta: whether Adam's momenta were sampled too.
    """

    step: int
    lengths: tuple[int, ...]
    positions: list[int]
    epsilons: list[float]
    by_update: list[bool]
    has_momenta: bool = False


class Momenta(NamedTuple):
    """The momentum of each parameter, or None before its first step, and the divisors that remove their bias."""

    tensors: TensorList
    biases: list[float]


class Sampling(NamedTuple):
    """A sample that is completed after the update.

    Attributes:
        measurement: what it belongs to.
        take: returns the sample of one tensor for each parameter, `[replicas, samples]`.
        gradients: the sample of the gradients.
        before: that of the parameters before the update.
        momenta: that of the momenta, if it is needed.
    """

    measurement: Measurement
    take: Take
    gradients: Tensor
    before: Tensor
    momenta: list[Tensor]


class Measurements:
    """Takes the samples of each optimizer, which the simulator calls a block, and owns the sums that are under way.

    Args:
        means: averages the samples across replicas.
        is_asynchronous: whether the replicas step at their own pace. A sum is then used when it arrives.

    Attributes:
        pending: the measurements whose sums have not been used yet.
    """

    def __init__(self, means: BackgroundMeans, is_asynchronous: bool) -> None:
        self.is_asynchronous = is_asynchronous
        self.pending: deque[tuple[Measurement, PendingMean]] = deque()
        self._samples: dict[int, Tensor] = {}
        self._sampling: Sampling | None = None
        self._measurement: Measurement | None = None
        self.restart(means)

    def restart(self, means: BackgroundMeans) -> None:
        """Go on with other replicas, and drop the sums that are under way."""
        self._means = means
        self.pending.clear()
        self._started = 0

    def _choose_sample(self, trained: Trained, lengths: tuple[int, ...], step: int) -> Take:
        # Asynchronous replicas agree on the number of the measurement, but not on that of the step.
        seed = self._started if self.is_asynchronous else step
        coordinates = statistics.sampler(lengths).coordinates(seed)
        parameters = trained.parameters.tensors
        is_double = parameters[0].dtype.to_real() == torch.float64
        like = parameters[0].new_empty(0, dtype=torch.float64 if is_double else torch.float32)
        return self._plan_sample(trained, coordinates, like)

    def _plan_sample(self, trained: Trained, coordinates: Coordinates, like: Tensor) -> Take:
        """Return a function that samples the parameters, or tensors of their shapes, as `updates.sample` does."""
        return partial(updates.sample, coordinates=coordinates, rows=trained.rows, like=like)

    def _complete_samples(self, samples: Tensor) -> Tensor:
        """Return the samples of whole replicas; a rank that holds a shard has taken only a part of them."""
        return samples

    def before_update(
        self, measurement: Measurement, trained: Trained, gradients: TensorList, momenta: Momenta | None = None
    ) -> None:
        """Begin the sample of an optimizer."""
        take = self._choose_sample(trained, measurement.lengths, measurement.step)
        further = []
        if momenta:
            sample = take(momenta.tensors)
            biases = torch.from_numpy(statistics.sampler(measurement.lengths).spread(momenta.biases)).to(sample.dtype)
            further.append(sample / accelerator.to_device(biases, sample.device))
        self._sampling = Sampling(measurement, take, take(gradients), take(trained.parameters), further)

    def after_update(self, block: int, trained: Trained) -> None:
        """Complete the sample of an optimizer, if one has been begun."""
        if not self._sampling:
            return
        self._measurement, take, gradients, before, momenta = self._sampling
        self._sampling = None
        updated = take(trained.parameters)
        self._samples[block] = self._complete_samples(torch.stack([gradients, before, updated, *momenta]))

    def is_complete(self, blocks: int) -> bool:
        """Return whether so many optimizers have given their samples for the current measurement."""
        return self._measurement is not None and len(self._samples) >= blocks

    def start_sum(self, shrinkage: Callable[[], float], size: int, traffic: Traffic) -> None:
        """Start the sum of a complete measurement.

        Args:
            shrinkage: returns the factor by which the gradients were clipped.
            size: the number of replicas.
            traffic: counts what a rank sends.
        """
        assert self._measurement
        stacked = torch.cat([self._samples[block] for block in sorted(self._samples)], dim=1)
        traffic.time_on([stacked])
        samples = accelerator.HostCopy(stacked)
        sampler = statistics.sampler(self._measurement.lengths)
        length = sampler.length + stacked.shape[2] * self._measurement.has_momenta
        sent = 2 * (size - 1) * length * stacked.element_size() // size
        traffic.bytes += sent
        traffic.allreduce_bytes += sent
        traffic.messages += (size - 1).bit_length()

        def contribution() -> np.ndarray:
            g, x, updated, *momenta = samples.values().numpy()
            values = sampler.contribution(g, x, updated, shrinkage())
            sums = [sample.sum(axis=0, dtype=np.float64).astype(x.dtype) for sample in momenta]
            return np.concatenate([values, *sums])

        self.pending.append((self._measurement, self._means.start(contribution, samples.has_arrived)))
        self._samples = {}
        self._measurement = None
        self._started += 1

    def take_due(self, last_step: Callable[[], int], traffic: Traffic) -> Iterator[tuple[Measurement, np.ndarray]]:
        """Yield the measurements up to a step, or those that have arrived, with their means over all replicas."""
        self._means.progress()
        while self.pending:
            measurement, pending = self.pending[0]
            if not (pending.is_done() if self.is_asynchronous else measurement.step <= last_step()):
                return
            self.pending.popleft()
            with traffic.timed():
                mean = pending.wait()
            yield measurement, mean

    def state_dict(self) -> dict[str, Any]:
        """Return the state. Sums that are under way are saved as this process's part, so that nobody has to wait."""
        pending = [
            {**measurement._asdict(), "values": torch.tensor(mean.contribution(), device="cpu")}
            for measurement, mean in ([] if self.is_asynchronous else self.pending)
        ]
        current = self._measurement and self._measurement._asdict()
        return {
            "pending": pending,
            "partial": {"number": self._started, "measurement": current, "samples": dict(self._samples)},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue where `state_dict` was taken, and start its sums again."""
        if begun := state["partial"]:
            self._started = begun["number"]
            self._measurement = begun["measurement"] and Measurement(**begun["measurement"])
            self._samples = dict(begun.get("samples", {}))
        if self.is_asynchronous:
            return
        self.pending.clear()
        for saved in state["pending"]:
            measurement = Measurement(**{name: value for name, value in saved.items() if name != "values"})
            self.pending.append((measurement, self._means.start(saved["values"].cpu().numpy().copy)))
