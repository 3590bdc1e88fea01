"""The method of a distributed optimizer, which a loaded state, `set_graph` or its first step can still change."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from hvd_gossip.algorithms.compatibility import is_named
from hvd_gossip.algorithms.method_choice import (
    PRECEDENCE,
    UNCORRECTED,
    Method,
    Request,
    choose_method,
    method_to_continue,
    stored_name,
)
from hvd_gossip.algorithms.registry import GOSSIP, GOSSIP_ON_GRAPH
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World

__all__ = ["Choice"]


class Choice(NamedTuple):
    """The arguments of `choose_method`, apart from the optimizer."""

    request: Request
    continued: str | None = None

    def method(self, optimizer: torch.optim.Optimizer) -> Method:
        """Return the method of the next step."""
        return choose_method(self.request, optimizer, self.continued)

    def with_state(self, state: Mapping[str, Any]) -> Choice:
        """Return the choice after a state has been loaded."""
        return self._replace(continued=method_to_continue(self.request, state)) if state else self

    def with_graph(self, graph: object) -> Choice:
        """Return the choice after `set_graph`. A script that calls it never returns to the mean."""
        request = self.request._replace(is_script=False)
        if is_named(graph) or request.has_graph:
            return Choice(request, UNCORRECTED if self.continued == UNCORRECTED else GOSSIP_ON_GRAPH)
        return Choice(request)

    def agreed(self, ranks: World, optimizer: torch.optim.Optimizer) -> Choice:
        """Return the choice of all ranks. If only some have loaded a state that gossips, all of them continue it.

        Raises:
            ValueError: on every rank, if no state decides and only some ranks would gossip.
        """
        own = self.continued or stored_name(self.method(optimizer).algorithm)
        methods, continued = zip(*ranks.allgather((own, self.continued)), strict=True)
        gossips = [method == GOSSIP for method in methods]
        if not any(continued) and len(set(gossips)) > 1:
            raise collective_error(
                f"The default algorithm would gossip on rank {gossips.index(True)}, but average gradients on rank "
                f"{gossips.index(False)}. Use the same optimizer and the same normalizes_gradients on all ranks."
            )
        return self._replace(continued=min(methods, key=PRECEDENCE.index))
