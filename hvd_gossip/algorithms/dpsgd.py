"""D-PSGD: each replica takes a local step and averages with its neighbors.

Adapt then combine (atc): `x <- W (x + u(x, g))`

Adapt with combine (awc): `x <- W x + u(W x, g)`, where g is computed before mixing

For plain SGD, `u = -lr g`, and awc is `X <- W X - lr G(X)`. Assumes that W is doubly stochastic. Otherwise the replicas
converge to a weighted mean, and a warning reports its weights.

With `correct_momentum`, each average is also fed back into the optimizer's momentum m, as in gossip:
`m <- m + share (x_before - x)/lr`. This is our own addition, and sends nothing.

Memory: no extra copies, or one with `correct_momentum`. Communication per rank and step: the model to each
out-neighbor.

Source: Lian et al., Can Decentralized Algorithms Outperform Centralized Algorithms? A Case Study for Decentralized
Parallel Stochastic Gradient Descent (2017), arXiv:1705.09056.
"""

from __future__ import annotations

from typing import NamedTuple

from hvd_gossip.algorithms.base import Algorithm, LocalOptimizer, State
from hvd_gossip.algorithms.drift import tried_rounds
from hvd_gossip.algorithms.momentum_correction import share_on
from hvd_gossip.algorithms.requirements import Capabilities
from hvd_gossip.graphs import Schedule
from hvd_gossip.graphs.registry import is_auto
from hvd_gossip.mixing.base import Buffers, Mixer, mix_last
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.option_checks import check_flag
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["DPSGD"]

ORDERS = ("atc", "awc")


class CorrectionState(NamedTuple):
    """The state of D-PSGD with `correct_momentum`.

    Attributes:
        peak_rates: the highest learning rate of each parameter group so far, or nothing before the first average.
    """

    peak_rates: list[float]


class DPSGD(Algorithm):
    """A local update and a neighborhood average, in either order.

    Args:
        order: "atc" updates and then mixes. "awc" mixes and then updates, with the gradient computed before mixing.
        correct_momentum: whether to feed each average back into the momentum of SGD, RMSprop or a variant of Adam.
            "auto" does so where the optimizer and the graph allow it, and is otherwise silent.

    Raises:
        ValueError: `order` is neither "atc" nor "awc", or "awc" is combined with `correct_momentum`.
    """

    name = "dpsgd"

    correct_momentum: bool | str = False

    def __init__(self, order: str = "atc", correct_momentum: bool | str = False) -> None:
        spec_string.check_choice("order", order, ORDERS)
        self.order = order
        if not is_auto(correct_momentum):
            correct_momentum = check_flag("correct_momentum", correct_momentum, algorithm=self.name)
        self.correct_momentum = correct_momentum
        if self.correct_momentum and order == "awc":
            raise ValueError(
                f"algorithm {self.name!r}: correct_momentum cannot be combined with order=awc, where it would make "
                "training diverge at much lower learning rates. Remove one of them."
            )
        self.capabilities = Capabilities(
            overlaps_backward=order == "awc",
            overlaps_forward=order == "atc",
            allows_local_steps=True,
            mixes_parameters=True,
            averages_every_step=True,
            shares_state=bool(correct_momentum),
        )
        self.corrects_momentum = bool(correct_momentum)

    def prepare(self, schedule: Schedule) -> Schedule:
        """Return the schedule, with a warning if it allows no momentum correction."""
        if self.correct_momentum is True and not share_on(tried_rounds(schedule)):
            warn_user(
                f"correct_momentum has no effect on graph {schedule.name!r}, where it would drive the replicas apart. "
                "Remove it, or use an undirected graph."
            )
        return super().prepare(schedule)

    def init(self, x: Buffers) -> State:
        return CorrectionState([]) if self.correct_momentum else None

    def step(self, x: Buffers, local: LocalOptimizer, mixer: Mixer, state: State) -> State:
        if self.order == "awc":
            mixer.mix(x)
            local.update()
        elif self.correct_momentum:
            return corrected_step(x, local, mixer, state)
        else:
            local.update()
            mix_last(mixer, x)
        return state


def corrected_step(x: Buffers, local: LocalOptimizer, mixer: Mixer, state: CorrectionState) -> CorrectionState:
    """Update, average, and feed the average back into the momentum once it has arrived."""
    correction = local.correction
    if correction is None:
        raise ValueError("An algorithm that wraps dpsgd with correct_momentum must set corrects_momentum to True.")
    # The first average removes differences that the momentum has not caused. Later ones act on a whole period.
    share = correction.share / local.period if state.peak_rates else 0.0
    peak_rates = list(state.peak_rates)
    local.update()
    correction.prepare(local.blocks(), share, peak_rates, local.feedback)
    mix_last(mixer, x)
    local.when_averaged(correction.apply)
    return CorrectionState(peak_rates)
