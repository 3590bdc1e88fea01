"""Adaptive groups, or "gossip": D-PSGD whose mean model follows the model that allreduce would train.

`x <- W (x + gain u(x, g))`, where W averages within groups, and then `m <- m + share (x_before - x) / lr`

This is Ada with feedback control. The groups grow while the excess loss of the replicas is above a tolerance, and
shrink while it is below half of it. Optimizers such as Adam share their second moments between all replicas, and the
gain makes their steps as long as they are with allreduce. A share of each average is fed back into the momentum m.

With a delay, the next gradient is computed while the average is in progress: `x <- W x + gain u(W x, g(x))`. The
replicas are then at least one local step apart, so averages block again while that causes too much excess loss.

With few bits, the group always holds all replicas, and the excess loss chooses the number of bits instead. Gossip
does this between nodes; see `hvd_gossip.algorithms.feedback.anchor`.

Keeps one copy of the model between steps, or two with second moments on a GPU. In a group of g ranks, each rank sends
`2 (g - 1)/g` of the model per step, and 2.25 bits of each second moment as an allreduce would.
Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213, for a graph
that becomes sparser during training; the feedback is our own.
"""

from __future__ import annotations

from typing import Any

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.feedback.anchor import AnchoredMixer
from hvd_gossip.algorithms.feedback.bit_controller import BitController
from hvd_gossip.algorithms.feedback.controller import Controller, Groups
from hvd_gossip.algorithms.overridden_step import embed_step
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.graphs.registry import is_auto
from hvd_gossip.mixing.base import Average, Buffers, Mixer, mix_early, mix_last, set_partition
from hvd_gossip.mixing.kernels.packed_differences import MAX_BITS
from hvd_gossip.utils.option_checks import check_flag, check_integer, check_number

__all__ = ["FEW_BITS", "AdaptiveGroups", "build_controllers"]

FEW_BITS = "adaptive_groups:bits=auto"
"""The spec string of what gossip does between nodes."""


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

    def build_controller(self, mixer: Any, prefers_delay: bool = False) -> Controller:
        may_delay = prefers_delay if self.delay is None else self.delay
        return Controller(mixer.schedule.sizes, self.tolerance, self.max_period, may_delay)

    def build_bit_controller(self, mixer: Any, prefers_delay: bool = False) -> Controller:
        """Return the controller of few-bit averages.

        :meta private:
        """
        may_delay = prefers_delay if self.delay is None else self.delay
        bits = self.bits if isinstance(self.bits, int) else None
        cycle = mixer.schedule
        return BitController(cycle.sizes, self.tolerance, self.max_period, may_delay, bits, cycle.nodes)

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        feedback = local.feedback
        if feedback is None or feedback.controller is None:
            # Another algorithm has wrapped this one, and chooses the graph itself.
            return super().step(x, local, mixer, state)
        controller = feedback.controller
        anchored = None
        if controller.bits:
            feedback.anchor.begin_step(x)
            mixer = anchored = AnchoredMixer(mixer, feedback.anchor, controller.bits, controller.nodes)

        # 1. Take the averages of squares and parameters that the last step has delayed, and correct the momentum.
        if feedback.has_delayed_squares:
            feedback.take_delayed_squares(local.blocks())
        if delayed := controller.delayed_groups:
            feedback.prepare_delayed_average(local.blocks(), momentum_share(controller, delayed, feedback.size))
            if anchored:
                anchored.finish_delayed(x)
            else:
                set_partition(mixer, *delayed)
                mixer.mix(x)
            controller.end_delay()
            local.when_averaged(feedback.correct_momentum)

        # 2. Choose the groups. This comes before the update, which has to keep its result if a correction follows.
        groups = controller.groups
        if controller.averages:
            set_partition(mixer, *groups)
        averages_now = controller.averages_now
        changes_x = averages_now or bool(controller.delays and anchored and anchored.has_exact_part)
        feedback.prepare_average(momentum_share(controller, groups, feedback.size) if changes_x else 0.0)

        # 3. Update. Around the optimizer's step, the loop shares the second moments, samples and applies the gain.
        local.update()

        # 4. Average now or later. With a period above 1, some steps do neither. Delayed squares come last, so that
        #    they do not hold up a blocking average.
        if averages_now:
            mix_last(mixer, x)
        elif controller.delays:
            # At the end of the step, `Controller.count_step` records these groups as `delayed_groups`.
            mix_early(mixer, Average(x))
        feedback.start_delayed_squares()

        # 5. Correct the momentum. With overlap, the average arrives only in the next forward pass.
        if changes_x:
            local.when_averaged(feedback.correct_momentum)
        if anchored:
            feedback.anchor.end_step(x)
        return state

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if cls.step is not AdaptiveGroups.step:
            cls.step = embed_step(AdaptiveGroups.step, cls.step)  # type: ignore[method-assign]


def momentum_share(controller: Controller, groups: Groups, replicas: int) -> float:
    """Return the share of an average that is fed back into the momentum.

    With a share of 1 and a single group, all replicas get the momentum of allreduce. Small groups correct only a part
    of a replica's deviation, and gained nothing from larger shares than these in our simulations.
    """
    if groups.round == 0:
        # The first average removes differences that the momentum has not caused.
        return 0.0
    size = controller.size_of(groups.level)
    share = 1.0 if size >= replicas else 0.85 - 1.1 / size
    return share / controller.period


def build_controllers(
    algorithm: Algorithm, mixer: Mixer, *, spans_nodes: bool, overlap: bool, is_automatic: bool
) -> tuple[Controller | None, Controller | None]:
    """Return the controller of an algorithm, and the one that continues a loaded state of the other kind, if any.

    Args:
        algorithm: what is run.
        mixer: has the groups.
        spans_nodes: whether the replicas are on several nodes. On one node an average takes about as long as a copy,
            which is not worth a different result.
        overlap: whether averages of whole models can run in the background.
        is_automatic: whether the user has chosen neither an algorithm nor a compression.
    """
    exact = algorithm.build_controller(mixer, overlap and spans_nodes)
    if not isinstance(algorithm, AdaptiveGroups) or not (algorithm.bits or is_automatic):
        return exact, None
    rounding = algorithm.build_bit_controller(mixer, spans_nodes)
    if algorithm.bits:
        return rounding, None
    return (rounding, exact) if spans_nodes else (exact, rounding)
