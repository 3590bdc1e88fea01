"""The order of the samples in each epoch, and how far the script has come in it."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sized
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import Sampler

from hvd_gossip.balance.monitor import training
from hvd_gossip.utils.option_checks import check_flag, check_integer

__all__ = ["GlobalSampler", "Pass", "shuffled"]

FORMAT = 1
SEED_LIMIT = 2**63


@dataclass
class Pass:
    """One iteration over a loader.

    Attributes:
        first_step: The number of steps that this process had taken before.
        is_weighted: Whether the script has asked for a weight since.
    """

    epoch: int
    first_step: int
    batches: int = 0
    is_weighted: bool = False
    is_open: bool = True

    @property
    def has_stepped(self) -> bool:
        return training.steps > self.first_step


class GlobalSampler(Sampler[int]):
    """The `sampler` of a `BalancedLoader`. It yields the indices of all ranks in the current epoch.

    Attributes:
        start: The number of samples that the next pass skips, because a state was loaded.
        position: The number of samples up to the end of the last global batch.
        last_pass: The last pass, unless it has run to its end.
        is_epoch_chosen: Whether the script has set the epoch since the last batch.
        is_epoch_loaded: Whether the epoch comes from a state, and the script has neither set nor read it since.
        has_drawn_seed: Whether the seed comes from a generator, which may differ between ranks and between runs.
    """

    def __init__(self, dataset: Sized, shuffle: bool, seed: int, sampler: Any, generator: Any) -> None:
        self._dataset = dataset
        self.shuffle = check_flag("shuffle", shuffle)
        self.seed = check_integer("seed", seed, 0)
        self.source = sampler
        if sampler is not None:
            check_sampler(sampler, self.shuffle)
        if isinstance(getattr(sampler, "generator", None), torch.Generator):
            generator = sampler.generator
        if not isinstance(generator, torch.Generator | None):
            raise ValueError(f"generator must be a torch.Generator, but got {type(generator).__name__}.")
        self.has_drawn_seed = generator is not None and self.seed == 0
        if generator is not None and self.has_drawn_seed:
            self.seed = generator.initial_seed() % SEED_LIMIT
        self.epoch = 0
        self.start = 0
        self.position = 0
        self.last_pass: Pass | None = None
        self.is_epoch_chosen = False
        self.is_epoch_loaded = False

    def __len__(self) -> int:
        return len(self._dataset if self.source is None else self.source)

    def __iter__(self) -> Iterator[int]:
        return iter(self.indices().tolist())

    def indices(self) -> np.ndarray:
        """Return the order of the current epoch."""
        if self.source is not None:
            return draw(self.source, self.seed, self.epoch)
        return shuffled(len(self), self.seed + self.epoch) if self.shuffle else np.arange(len(self))

    def settings(self) -> dict[str, Any]:
        """Return what the order depends on, besides the epoch."""
        return {"len(dataset)": len(self), "shuffle": self.shuffle, "seed": self.seed}

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch of the next pass."""
        if check_integer("epoch", epoch, 0) != self.epoch or self._was_used():
            self.start = 0
        self.position = self.start
        self.epoch = int(epoch)
        self.is_epoch_chosen = True
        self.is_epoch_loaded = False

    def _was_used(self) -> bool:
        """Return whether the script has done more than look at the unfinished pass."""
        last = self.last_pass
        if last is None:
            return False
        if self.start and training.is_timed:
            return last.has_stepped
        return last.has_stepped or last.is_weighted or last.batches > 1

    def plans(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return where the next pass should begin, and where it would if the script had only looked at the last one."""
        unchanged = {"the epoch": self.epoch, "the loaded position": self.start, **self.settings()}
        if self.last_pass is None or not self._was_used():
            return unchanged, unchanged
        would_repeat = self.last_pass.epoch == self.epoch and not self.is_epoch_chosen
        return unchanged | {"the epoch": self.epoch + would_repeat, "the loaded position": 0}, unchanged

    def begin_pass(self, plan: Mapping[str, Any]) -> Pass:
        """Begin a pass by one of the `plans`."""
        self.epoch = plan["the epoch"]
        self.start = plan["the loaded position"]
        self.position = self.start
        self.last_pass = Pass(self.epoch, training.steps)
        return self.last_pass

    def count_batch(self, current: Pass, end: int) -> None:
        """Count a global batch that ends at this position."""
        current.batches += 1
        self.position = end
        self.is_epoch_chosen = False

    def end_pass(self, current: Pass) -> None:
        """Go to the next epoch, unless the script has already set another one."""
        if self.epoch == current.epoch:
            self.epoch += 1
        self.start = 0
        self.position = 0
        self.last_pass = None

    def state_dict(self) -> dict[str, Any]:
        has_only_looked = self.last_pass and not self.last_pass.is_open and not self._was_used()
        samples = self.start if has_only_looked else self.position
        return {"format": FORMAT, "epoch": self.epoch, "samples": samples, "order": self.settings()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        has_keys = isinstance(state, Mapping) and state.keys() == self.state_dict().keys()
        if not has_keys or state["format"] != FORMAT or not isinstance(state["order"], Mapping):
            raise ValueError(f"Expected the result of BalancedLoader.state_dict() in format {FORMAT}.")
        settings = self.settings()
        if self.has_drawn_seed:
            settings["seed"] = check_integer("seed", state["order"].get("seed"), 0)
        if check_integer("samples", state["samples"], 0) and state["order"] != settings:
            raise ValueError(f"The state was saved with {state['order']}, but the loader has {settings}.")
        self.epoch = check_integer("epoch", state["epoch"], 0)
        self.seed = settings["seed"]
        self.start = state["samples"]
        self.position = self.start
        self.last_pass = None
        self.is_epoch_chosen = True
        self.is_epoch_loaded = True


def shuffled(samples: int, seed: int) -> np.ndarray:
    """Return the order that torch's DistributedSampler draws."""
    return torch.randperm(samples, generator=torch.Generator().manual_seed(seed), device="cpu").numpy()


def check_sampler(sampler: Any, shuffle: bool) -> None:
    if getattr(sampler, "num_replicas", 1) > 1:
        raise ValueError("it divides the samples among the ranks itself. Remove the sampler, and use `shuffle`.")
    if shuffle:
        raise ValueError("`sampler` cannot be combined with shuffle=True. Remove one of them.")
    if not isinstance(sampler, Sized) or not len(sampler):
        raise ValueError(f"expected a sampler with a length of at least 1, but got {type(sampler).__name__}.")


def draw(sampler: Any, seed: int, epoch: int) -> np.ndarray:
    """Return a sampler's indices. It is seeded for the epoch, because the ranks' random numbers drift apart."""
    if hasattr(sampler, "set_epoch"):
        sampler.set_epoch(epoch)
    if isinstance(getattr(sampler, "generator", False), torch.Generator | None):
        seeded = copy.copy(sampler)
        seeded.generator = torch.Generator().manual_seed(seed + epoch)
        indices = np.array(list(seeded))
    else:
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(seed + epoch)
            indices = np.array(list(sampler))
    if indices.dtype.kind not in "iu" or indices.shape != (len(sampler),):
        raise ValueError(f"expected {len(sampler)} integers from the sampler, but got {indices.dtype} {indices.shape}.")
    return indices
