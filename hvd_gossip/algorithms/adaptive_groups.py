"""Adaptive groups, the default: D-PSGD whose mean model follows the model that allreduce would train.

`x <- W (x + gain u(x, g))`, where W averages within groups, and then `m <- m + share (x_before - x) / lr`

This is Ada in closed loop. The groups grow while the excess loss of the replicas is above a tolerance, and shrink while
it is below half of it. The gain makes the steps of optimizers such as Adam as long as they are with allreduce, and a
share of each average is fed back into the momentum m. `hvd_gossip.algorithms.feedback` implements all three.

Keeps one copy of the model between steps. Sends, for each step and rank, `2 (g - 1)/g` of the model in a group of g.
Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213, for a graph
that thins out during training; the feedback is our own.
"""

from __future__ import annotations

from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.graphs.registry import AUTO, is_auto
from hvd_gossip.utils.option_checks import check_integer, check_number

__all__ = ["AdaptiveGroups", "check_no_graph", "choose_algorithm"]


class AdaptiveGroups(DPSGD):
    """D-PSGD in groups whose size follows the excess loss.

    Args:
        tolerance: by how much the mean loss of the replicas may exceed the loss of their mean, in units of the loss.
            A larger tolerance sends less.
        max_period: the most steps from one average to the next. Above 1, replicas skip averages while even pairs keep
            the excess loss well below the tolerance.

    Raises:
        ValueError: an option is out of range.
    """

    name = "adaptive_groups"
    uses_gain = True

    def __init__(self, tolerance: float = 0.015, max_period: int = 1) -> None:
        super().__init__()
        self.tolerance = check_number("tolerance", tolerance, lambda t: t > 0, "a number above 0", algorithm=self.name)
        self.max_period = check_integer("max_period", max_period, algorithm=self.name)
        self.capabilities = Capabilities(overlaps_forward=True, supports_groups=False)

    def prepare(self, schedule: Schedule) -> Schedule:
        check_no_graph(self, schedule, None)
        return schedule


def check_no_graph(algorithm: object, graph: object, group_size: object) -> None:
    """Check that `AdaptiveGroups` is given neither a graph nor a group size.

    Raises:
        ValueError: it is given one of them.
    """
    if not isinstance(algorithm, AdaptiveGroups):
        return
    has_graph = not (is_auto(graph) or isinstance(graph, GroupCycle))
    if has_graph or group_size is not None:
        option = "a graph" if has_graph else "group_size"
        raise ValueError(
            f"algorithm {algorithm.name!r} chooses its own groups and cannot be combined with {option}: remove one of "
            "them, or use algorithm 'dpsgd:gain=true'"
        )


def choose_algorithm(graph: object = AUTO, group_size: object = None, fit_to_link: bool = False) -> str:
    """Return the algorithm that "auto" stands for: D-PSGD if another option says how to average, else the default.

    Example:
        >>> choose_algorithm(), choose_algorithm(graph="ring")
        ('adaptive_groups', 'dpsgd')
    """
    is_default = is_auto(graph) and group_size is None and not fit_to_link
    return AdaptiveGroups.name if is_default else DPSGD.name
