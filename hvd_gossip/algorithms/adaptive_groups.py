"""Adaptive groups, the default: D-PSGD whose mean model follows the model that allreduce would train.

`x <- W (x + gain u(x, g))`, where W averages within groups, and then `m <- m + share (x_before - x) / lr`

This is Ada with feedback control. The groups grow while the excess loss of the replicas is above a tolerance, and
shrink while it is below half of it. The gain makes the steps of optimizers such as Adam as long as they are with
allreduce, and a share of each average is fed back into the momentum m.

With a delay, the next gradient is computed while the average is in progress: `x <- W x + gain u(W x, g(x))`. The
replicas are then at least one local step apart, so averages block again while that causes too much excess loss.

Keeps one copy of the model between steps. In a group of g ranks, each rank sends `2 (g - 1)/g` of the model per step.
Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213, for a graph
that becomes sparser during training; the feedback is our own.
"""

from __future__ import annotations

from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.graphs.registry import AUTO, is_auto
from hvd_gossip.utils.option_checks import check_flag, check_integer, check_number

__all__ = ["AdaptiveGroups", "choose_algorithm"]


class AdaptiveGroups(DPSGD):
    """D-PSGD in groups whose size follows the excess loss.

    Args:
        tolerance: by how much the mean loss of the replicas may exceed the loss of their mean, in units of the loss.
            A larger tolerance sends less.
        max_period: the most steps from one average to the next. Above 1, replicas skip averages while even pairs keep
            the excess loss well below the tolerance.
        delay: whether an average may arrive one step late, so that `overlap` hides it behind the whole next step. By
            default it may if `overlap` is given and the ranks are on several nodes.

    Raises:
        ValueError: an option is out of range.
    """

    name = "adaptive_groups"
    uses_gain = True

    def __init__(self, tolerance: float = 0.015, max_period: int = 1, delay: bool | None = None) -> None:
        super().__init__()
        self.tolerance = check_number("tolerance", tolerance, lambda t: t > 0, "a number above 0", algorithm=self.name)
        self.max_period = check_integer("max_period", max_period, algorithm=self.name)
        self.delay = None if delay is None else check_flag("delay", delay, algorithm=self.name)
        self.capabilities = Capabilities(overlaps_forward=True, supports_groups=False)


def choose_algorithm(graph: object = AUTO, group_size: object = None, fit_to_link: bool = False) -> str:
    """Return the algorithm that "auto" stands for: D-PSGD if another option says how to average, else the default.

    Example:
        >>> choose_algorithm(), choose_algorithm(graph="ring")
        ('adaptive_groups', 'dpsgd')
    """
    is_default = is_auto(graph) and group_size is None and not fit_to_link
    return AdaptiveGroups.name if is_default else DPSGD.name
