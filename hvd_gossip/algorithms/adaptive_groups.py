"""Adaptive groups, or "gossip": D-PSGD whose mean model follows the model that allreduce would train.

`x <- W (x + gain u(x, g))`, where W averages within groups, and then `m <- m + share (x_before - x) / lr`

This is Ada with feedback control. The groups grow while the excess loss of the replicas is above a tolerance, and
shrink while it is below half of it. Optimizers such as Adam share their second moments between all replicas, and the
gain makes their steps as long as they are with allreduce. A share of each average is fed back into the momentum m.

With a delay, the next gradient is computed while the average is in progress: `x <- W x + gain u(W x, g(x))`. The
replicas are then at least one local step apart, so averages block again while that causes too much excess loss.

With few bits, the group always holds all replicas, and the excess loss chooses the number of bits instead. Gossip
does this between nodes. The averages are then quantized with error feedback; see
`hvd_gossip.algorithms.feedback.anchor`.

Keeps one copy of the model between steps, or two with second moments on a GPU. In a group of g ranks, each rank sends
`2 (g - 1)/g` of the model per step, and 4.5 bits of each second moment as an allreduce would.
Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213, for a graph
that becomes sparser during training; the feedback is our own.
"""

from __future__ import annotations

from typing import Any

from hvd_gossip.algorithms.base import LocalOptimizer, State
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.feedback.controller import Controller, Groups
from hvd_gossip.algorithms.feedback.delays import Delays
from hvd_gossip.algorithms.feedback.ladders import BitLadder, GroupLadder
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.compression.few_bits import MAX_BITS
from hvd_gossip.graphs.registry import AUTO, is_auto
from hvd_gossip.mixing.base import Buffers, Mixer
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.option_checks import check_flag, check_integer, check_number

__all__ = ["FEW_BITS", "AdaptiveGroups", "with_few_bits"]

FEW_BITS = "adaptive_groups:bits=auto"
"""The spec string of what gossip does between nodes."""


def with_few_bits(spec: str) -> str:
    """Return what a spec string of `adaptive_groups` becomes if gossip runs between nodes.

    Example:
        >>> with_few_bits("adaptive_groups:tolerance=0.03"), with_few_bits("adaptive_groups:bits=2")
        ('adaptive_groups:tolerance=0.03,bits=auto', 'adaptive_groups:bits=2')
    """
    _, options = spec_string.parse(spec)
    return spec if "bits" in options else spec_string.with_option(spec, bits=AUTO)


class AdaptiveGroups(DPSGD):
    """D-PSGD in groups whose size follows the excess loss.

    Args:
        tolerance: by how much the mean loss of the replicas may exceed the loss of their mean, in units of the loss.
            A larger tolerance sends less.
        max_period: the most steps from one average to the next. Above 1, replicas skip averages while even pairs keep
            the excess loss well below the tolerance.
        delay: whether an average may arrive one step late, which hides it behind the whole next step. By default it
            may if the ranks are on several nodes, and either use few bits or are given `overlap`.
        bits: "auto" or a number from 1 to 8 for few-bit averages, on any number of nodes.

    Raises:
        ValueError: an option is out of range.
    """

    name = "adaptive_groups"
    chooses_groups = True
    uses_gain = True

    bits: int | str | None = None

    def __init__(
        self, tolerance: float = 0.015, max_period: int = 1, delay: bool | None = None, bits: int | str | None = None
    ) -> None:
        super().__init__()
        self.tolerance = check_number("tolerance", tolerance, lambda t: t > 0, "a number above 0", algorithm=self.name)
        self.max_period = check_integer("max_period", max_period, algorithm=self.name)
        self.delay = None if delay is None else check_flag("delay", delay, algorithm=self.name)
        if not (bits is None or is_auto(bits) or (type(bits) is int and 1 <= bits <= MAX_BITS)):
            raise ValueError(
                f"algorithm {self.name!r}: bits must be auto or an integer from 1 to {MAX_BITS}, but got {bits!r}. "
                "Leave it out for exact averages."
            )
        self.bits = bits
        self.capabilities = Capabilities(overlaps_forward=True, supports_groups=False, averages_every_step=True)

    def build_controller(self, cycle: Any, prefers_delay: bool = False) -> Controller:
        delays = Delays(prefers_delay if self.delay is None else self.delay)
        if not self.bits:
            return Controller(GroupLadder(cycle.sizes, self.max_period, delays), self.tolerance)
        bits = self.bits if isinstance(self.bits, int) else None
        return Controller(BitLadder(cycle.sizes, self.max_period, delays, bits), self.tolerance, cycle.nodes)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        feedback = local.feedback
        if feedback is None or feedback.controller is None:
            # Another algorithm has wrapped this one, and chooses the graph itself.
            return super().step(x, local, mixer, state)
        plan = feedback.controller.plan
        averages = feedback.averages
        averages.begin_step(x)
        if plan.arriving:
            feedback.prepare_delayed_average(local.blocks(), momentum_share(plan.arriving, plan.period, feedback.size))
            averages.finish(x, plan, mixer)
            feedback.controller.end_delay()
            local.when_averaged(feedback.correct_momentum)
        # The update has to keep its result if a correction of the momentum follows.
        changes_x = averages.prepare(plan, mixer)
        feedback.prepare_average(momentum_share(plan.groups, plan.period, feedback.size) if changes_x else 0.0)
        # Around the optimizer's step, the loop shares the second moments, samples and applies the gain.
        local.update()
        if plan.averages:
            averages.start(x, plan, mixer)
        # With overlap, the average arrives only in the next forward pass.
        local.when_averaged(feedback.correct_momentum)
        averages.end_step(x)
        return state


def momentum_share(groups: Groups, period: int, replicas: int) -> float:
    """Return the share of an average that is fed back into the momentum.

    With a share of 1 and a single group, all replicas get the momentum of allreduce. Small groups correct only a part
    of a replica's deviation, and gained nothing from larger shares than these in our simulations.
    """
    if groups.round == 0:
        # The first average removes differences that the momentum has not caused.
        return 0.0
    share = 1.0 if groups.size >= replicas else 0.85 - 1.1 / groups.size
    return share / period
