"""Compares the steps of all ranks, and tells the user once if they spend much of their time waiting for each other.

The rank that arrives last waits for nobody. So the shortest time for which a step has blocked any rank is its exchange,
and the rest is waiting. No rank ever waits for a comparison, so ranks may take different numbers of steps.
"""

from __future__ import annotations

import math
import socket
from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from torch import Tensor

from hvd_gossip.comm.runtime.stall import SHOWN_RANKS, rank_list
from hvd_gossip.comm.transport.maxima import Maxima, PendingMaxima
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.logs import get_logger
from hvd_gossip.utils.timer import Reading, timer
from hvd_gossip.utils.torch_internals import call_before_clipping
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["OBSTACLES", "REMEDIES", "SLOW_FACTOR", "Obstacle", "Remedy", "StepMonitor", "StepTimes", "training"]

logger = get_logger(__name__)

STEPS = 16
"""The ranks compare so many steps at a time."""
LAG = 2
"""The newest steps belong to the next comparison, since the host is ahead of its GPU."""
MAX_OPEN = 2
SLOW_FACTOR = 1.3
MAX_WAITING_PART = 0.2
MIN_SECONDS = 3.0
"""A shorter time says more about the machine's scheduler than about the ranks."""
BURST = 4
"""Workers that cannot keep up deliver their batches in bursts. Means of this many steps show that."""
UNEQUAL_SHARES = 1.5
"""From this ratio of shares on, clipping to the same norm is reported."""
CLIPPING_EVIDENCE = 4
"""That takes this many comparisons in a row, since prefetched batches may still have equal sizes."""
CLIPPING = (
    "Each rank clips its own gradient, which cancels the weight of its batch. Clip to "
    "max_norm * loader.weight_of(len(labels)) ** 0.5 instead."
)


class Obstacle(Enum):
    """What keeps an optimizer or a hook from working with balanced batches."""

    SHARDS = auto()
    ASYNCHRONOUS = auto()
    PROCESS_SET = auto()
    SUBGROUP = auto()
    FAULT_TOLERANCE = auto()


OBSTACLES = {
    Obstacle.SHARDS: (
        "BalancedLoader cannot be combined with FSDP, whose ranks wait for each other in every layer, unless you pass "
        "fixed `shares`."
    ),
    Obstacle.ASYNCHRONOUS: (
        "BalancedLoader cannot be combined with an asynchronous algorithm, whose ranks do not step together. Use the "
        "default or gossip."
    ),
    Obstacle.PROCESS_SET: "BalancedLoader cannot be combined with an optimizer for a process set. Use a DataLoader.",
    Obstacle.SUBGROUP: "BalancedLoader cannot be combined with a hook for only some ranks. Use a DataLoader.",
    Obstacle.FAULT_TOLERANCE: "BalancedLoader cannot be combined with `on_failure`. Use elastic restarts instead.",
}


class Remedy(Enum):
    """What helps if ranks wait for each other. A loader gives `WAIT` while it adapts, and `NONE` if that worked."""

    BALANCE = auto()
    FIX_SHARES = auto()
    OWN_PACE = auto()
    CHANGE_SHARES = auto()
    RAISE_LIMIT = auto()
    REPLACE_HOSTS = auto()
    GOSSIP = auto()
    WAIT = auto()
    NONE = auto()


REMEDIES = {
    Remedy.BALANCE: "Use hvd.BalancedLoader, which gives slow ranks smaller batches.",
    Remedy.FIX_SHARES: "Give slow replicas smaller batches, with the fixed `shares` of a BalancedLoader.",
    Remedy.OWN_PACE: "Let the ranks train for the same time between collectives, not for the same number of batches.",
    Remedy.CHANGE_SHARES: "Give the slow ranks smaller `shares`, or remove that argument.",
    Remedy.RAISE_LIMIT: "Raise max_batch_size on the fast ranks, if their memory allows it.",
    Remedy.REPLACE_HOSTS: "Smaller batches cannot help here, so replace the slow hosts or leave them out.",
    Remedy.GOSSIP: 'Use algorithm="gossip", which absorbs varying step times.',
}


@dataclass
class Training:
    """What the optimizers, hooks and loaders of this process know of each other.

    Attributes:
        is_timed: Whether there is an optimizer or a hook, which tells the timer when this rank waits.
        obstacle: That of the newest of these, or of one that has stepped since.
        steps: The number of steps that all of them have taken.
        last_step: The time of the last step.
        computing_part: The part of a step that is not its exchange.
        loading: For each `BalancedLoader`, the seconds that this step's batches have cost its workers or thread.
        max_norm: The limit to which this step's gradient was clipped, or 0 if that is not known.
        loader_remedy: The remedy for slow ranks, once a `BalancedLoader` feeds the newest of them. It outlasts a
            pass, because a prefetcher ends that before the script does.
        shares: The shares of that loader.
        last_order: What identifies the order of the last pass, and the number of steps before it.
        is_weighted: Whether the script has asked any loader for a weight, since the newest optimizer or hook began.
    """

    is_timed: bool = False
    obstacle: Obstacle | None = None
    steps: int = 0
    last_step: Reading = field(default_factory=Reading)
    computing_part: float = 1.0
    loading: defaultdict[int, float] = field(default_factory=lambda: defaultdict(float))
    max_norm: float = 0.0
    loader_remedy: Remedy | None = None
    shares: np.ndarray | None = None
    last_order: tuple[object, int] = (None, 0)
    is_weighted: bool = False


training = Training()


def note_max_norm(parameters: object, max_norm: object, norm: object) -> None:
    if isinstance(max_norm, int | float) and math.isfinite(max_norm):
        training.max_norm = max_norm


def typical(seconds: np.ndarray) -> float:
    """Return the time of a step with regular bursts, but without single pauses such as an evaluation on rank 0."""
    return float(max(np.median(seconds), seconds.reshape(-1, BURST).mean(axis=1).min()))


class StepTimes(NamedTuple):
    """The mean seconds of one rank's steps, including all that the script does between them.

    Attributes:
        computation: Everything that needs no other rank, including data loading and the optimizer's update.
        waiting: The time spent waiting for slower ranks.
        exchange: The part of the communication that is not overlapped with computation.
        slow_ranks: The host of each rank that has lately computed or loaded for much longer than the fast ones.
    """

    computation: float
    waiting: float
    exchange: float
    slow_ranks: dict[int, str]


class StepMonitor:
    """Watches the steps of one optimizer or hook.

    Attributes:
        remedies: what the hint advises in each case. Without an entry, there is no hint.
        typical_step: the seconds of the slowest rank's computation and of the exchange, in the last comparison.
    """

    def __init__(self, obstacle: Obstacle | None = None) -> None:
        training.is_timed = True
        training.obstacle = obstacle
        training.last_order = (None, 0)
        training.is_weighted = False
        training.shares = None
        training.loader_remedy = None
        self._obstacle = obstacle
        timer.follow_thread()
        self.remedies: Mapping[Remedy, str] = REMEDIES
        self._equally_clipped = 0
        self._waits_for_all = True
        self._clips_alone = False
        self._open: deque[PendingMaxima] = deque()
        self._readings: list[Reading] = []
        self._loading: deque[float] = deque(maxlen=STEPS)
        self._last_asked = Reading()
        self._steps_since_asked = -1
        self._exchange = 0.0
        self.typical_step: tuple[float, float] | None = None
        self._slow: set[int] = set()

    def connect(self, ranks: Maxima) -> None:
        """Compare the steps of these ranks from now on. All of them call this together."""
        self._ranks = ranks
        self._hosts = ranks.allgather(socket.gethostname())
        self._open.clear()
        self._readings = []
        self._slow = set()
        self._unsent = np.zeros(3)
        self._evidence = np.zeros(4)
        self._cause: Remedy | None = None

    def end_step(
        self, tensor: Tensor | None, has_data: bool = True, waits_for_all: bool = True, shares_clipping: bool = False
    ) -> None:
        """Count a step on the device of a tensor. A comparison is void if a rank has had no data, as after `join`."""
        if timer.events is None and tensor is not None and accelerator.has_streams(tensor):
            timer.events = accelerator.Stopwatch(tensor.device)
        training.obstacle = self._obstacle or training.obstacle
        self._waits_for_all = waits_for_all
        self._clips_alone = not (waits_for_all or shares_clipping)
        if self._clips_alone and training.loader_remedy:
            call_before_clipping(note_max_norm)
        reading = timer.read()
        training.last_step = reading
        training.steps += 1
        self._readings.append(reading if has_data else Reading())
        # Several loaders load at the same time. A thread may add one while this reads them.
        self._loading.append(max(training.loading.copy().values(), default=0.0))
        training.loading.clear()
        self._steps_since_asked += 1
        if self._steps_since_asked == 0:
            # The first step sets up connections.
            self._last_asked = reading
        self._receive()
        if len(self._readings) > STEPS + LAG:
            self._send(np.array([end.since(begin) for begin, end in pairwise(self._readings[: STEPS + 1])]))
            del self._readings[:STEPS]
        training.max_norm = 0.0

    def step_times(self) -> StepTimes | None:
        """Return the times since the last call, or None without a new step or before the first comparison."""
        self._receive()
        if self.typical_step is None or self._steps_since_asked < 1:
            return None
        now = timer.read()
        timer.collect(waits=True)
        computation, blocked = (seconds / self._steps_since_asked for seconds in now.since(self._last_asked))
        self._last_asked = now
        self._steps_since_asked = 0
        exchange = min(blocked, self._exchange)
        slow_ranks = {rank: self._hosts[rank] for rank in sorted(self._slow)}
        return StepTimes(computation, blocked - exchange, exchange, slow_ranks)

    def _send(self, steps: np.ndarray) -> None:
        is_void = bool(np.isnan(steps).any())
        computation, blocked = np.nan_to_num(steps).T
        self._unsent += [computation.sum(), blocked.sum(), STEPS]
        # A rank that is far ahead sends its totals later. In a process group, no collective may be left out.
        if self._ranks.world and len(self._open) >= MAX_OPEN:
            return
        table = np.zeros((self._ranks.size, 4))
        # A rank that seems to wait for the others has no time to spare if its workers are busy meanwhile.
        loading = typical(np.array(self._loading)) * training.computing_part
        table[self._ranks.rank] = [max(typical(computation), loading), *self._unsent]
        self._unsent[:] = 0
        header = [is_void, training.max_norm, -training.max_norm]
        message = np.concatenate([header, computation, -blocked, table.ravel()], dtype=np.float32)
        self._open.append(self._ranks.start(message))

    def _receive(self) -> None:
        while self._open and self._open[0].is_done():
            header, longest, negated, table = np.split(self._open.popleft().wait(), [3, 3 + STEPS, 3 + 2 * STEPS])
            is_void, largest_norm, negated_norm = header
            if not is_void:
                self._check_clipping(largest_norm == -negated_norm > 0)
                # The first means take more bits, which a median ignores.
                self.typical_step = (typical(longest), -float(np.median(negated)))
                self._compare(self.typical_step[0], -float(negated.mean()), table.reshape(-1, 4))

    def _check_clipping(self, has_same_limit: bool) -> None:
        shares = training.shares
        if not self._clips_alone or self._ranks.rank or shares is None or self._equally_clipped == CLIPPING_EVIDENCE:
            return
        cancels_weight = has_same_limit and shares.max() >= UNEQUAL_SHARES * shares.min()
        self._equally_clipped = self._equally_clipped + 1 if cancels_weight else 0
        if self._equally_clipped == CLIPPING_EVIDENCE:
            warn_user(CLIPPING)

    def _compare(self, longest: float, exchange: float, table: np.ndarray) -> None:
        times = table[:, 0]
        fast = np.sort(times)[(len(times) - 1) // 4]
        slow = set(np.flatnonzero(times > SLOW_FACTOR * fast).tolist())
        still_slow = slow & self._slow
        self._slow = slow
        self._exchange = exchange
        training.computing_part = longest / (longest + exchange) if longest else 1.0
        cause = None
        if longest - times.mean() > MAX_WAITING_PART * (longest + exchange):
            cause = Remedy.BALANCE if still_slow else Remedy.GOSSIP
        if cause != self._cause or training.loader_remedy is Remedy.WAIT:
            self._evidence[:] = 0
        self._cause = cause
        computation, blocked, steps = table[:, 1:].mean(axis=0)
        self._evidence += [computation, blocked - steps * exchange, steps * exchange, steps]
        seconds = self._evidence[:3].sum()
        # It takes two comparisons to tell slow ranks from varying steps.
        is_certain = seconds > MIN_SECONDS and (still_slow or self._evidence[3] > steps)
        if cause and is_certain and self._evidence[1] > MAX_WAITING_PART * seconds and self._ranks.rank == 0:
            self._tell(sorted(still_slow), float(times.max() / max(fast, 1e-9)))

    def _tell(self, slow: list[int], factor: float) -> None:
        if not (remedy := self._remedy(bool(slow))):
            return
        self.remedies = {}
        cause = "the ranks' step times vary"
        if slow:
            hosts = ", ".join(dict.fromkeys(self._hosts[rank] for rank in slow[:SHOWN_RANKS]))
            ranks = f"ranks {rank_list(slow)} on {hosts} are up to" if slow[1:] else f"rank {slow[0]} on {hosts} is"
            cause = f"{ranks} {factor:.1f} times slower than the others"
        computation, waiting, exchange = 1000 * self._evidence[:3] / self._evidence[3]
        logger.warning(
            f"{cause}. An average step has {computation:.1f} ms of computation, {waiting:.1f} ms of waiting and "
            f"{exchange:.1f} ms of exchange. {remedy}"
        )

    def _remedy(self, has_slow_ranks: bool) -> str | None:
        if not has_slow_ranks:
            return self.remedies.get(Remedy.GOSSIP) if self._waits_for_all else None
        if self._obstacle is Obstacle.ASYNCHRONOUS:
            return self.remedies.get(Remedy.OWN_PACE)
        if training.loader_remedy is not None:
            return self.remedies.get(training.loader_remedy)
        if self._obstacle is Obstacle.SHARDS:
            return self.remedies.get(Remedy.FIX_SHARES)
        return self.remedies.get(Remedy.REPLACE_HOSTS if self._obstacle else Remedy.BALANCE)
