"""The method of a distributed optimizer and its engine, which a loaded state, `set_graph` or the first step changes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial, reduce
from typing import Any, NamedTuple

import torch

from hvd_gossip.algorithms import Algorithm
from hvd_gossip.algorithms.allreduce import MeanGradients
from hvd_gossip.algorithms.base import uses_graph
from hvd_gossip.algorithms.compatibility import is_named
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.algorithms.method_choice import (
    PRECEDENCE,
    UNCORRECTED,
    Method,
    Request,
    choose_method,
    method_to_continue,
    stored_name,
)
from hvd_gossip.algorithms.notices import describe_method, missing_rule, warn_of_short_steps
from hvd_gossip.algorithms.registry import GOSSIP, GOSSIP_ON_GRAPH
from hvd_gossip.algorithms.solo import Solo
from hvd_gossip.balance.monitor import Obstacle
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.graphs import Schedule, Topology
from hvd_gossip.migrations.states import upgrade_counters
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.torch.engine.base import Engine, Owner
from hvd_gossip.torch.engine.mean.engine import MeanEngine
from hvd_gossip.torch.engine.mean.gossip import GossipEngine
from hvd_gossip.torch.engine.mixing.asynchronous import AsynchronousEngine
from hvd_gossip.torch.engine.mixing.engine import MixingEngine
from hvd_gossip.utils.logs import get_logger

__all__ = ["Methods"]

logger = get_logger(__name__)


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


class Methods:
    """Chooses the method of each step, and lets an engine run it.

    A rank may record another method alone, as when it loads a state. All ranks switch to it in `begin_step`.

    Args:
        runner: A weak proxy of the runner.
        request: What the script has asked for.
        subclasses: Replacements for some classes of engines.

    Attributes:
        chosen: The method of the next step.
        running: The method of `engine`.
        algorithm: The algorithm of the next step. A single replica takes plain steps.
        loaded: The runner's state, if one has been loaded since the last step.
        check_gossip: Raises a ValueError if a method cannot replace the mean gradient with this optimizer.
        prints_name: Whether rank 0 prints the start-up line in the next step.
    """

    engine: Engine
    running: Method

    def __init__(self, runner: Owner, request: Request, subclasses: Mapping[type[Engine], type[Engine]]) -> None:
        self._runner = runner
        self._world = runner.resources.world
        self._mixers = runner.mixers
        self._subclasses = subclasses
        self._choice = Choice(request)
        self._engines: dict[type[Engine], Engine] = {}
        self._is_settled = False
        self._awaits_agreement = request.follows_state
        self.loaded: Mapping[str, Any] | None = None
        self.check_gossip: Callable[[Algorithm], object] = lambda method: None
        self._record(self._choice.method(runner.user_optimizer))

    def open(self) -> None:
        """Start the first engine."""
        self._use(self._open_engine())

    def begin_step(self) -> None:
        """Fix the method and the automatic graph if they may have changed, on all ranks together."""
        if not self._is_settled:
            if self._awaits_agreement:
                self._choice = self._choice.agreed(self._world, self._runner.user_optimizer)
                self._awaits_agreement = False
            self.choose()
            self._check_optimizer(self.chosen)
            self._mixers.settle(self._runner.step_count, self.engine.set_schedule)
            self._is_settled = True
        self._switch()
        self.loaded = None

    def set_graph(self, graph: str | Topology | Schedule) -> None:
        """Average on another graph from the next step on, on all ranks together."""
        self._world.check_in_use()
        choice = self._choice.with_graph(graph)
        method = choice.method(self._runner.user_optimizer)
        self._check_switch(method)
        if self._runner.step_count:
            self._check_optimizer(method)
        self.engine.cancel_pending()
        self._mixers.set_graph(graph, method.algorithm, self.engine.set_schedule)
        self._choice = choice
        self._is_settled = False
        self._awaits_agreement |= choice.request.is_open and not is_named(graph)
        self.choose()
        self._runner.graph_progress.follow(graph)
        self._switch()

    def follow_state(self, state: Mapping[str, Any]) -> None:
        """Record the method that continues a loaded state."""
        self._choice = self._choice.with_state(upgrade_counters(state))
        if self._mixers.automatic:
            self._mixers.automatic.load_state_dict(state)
            self._is_settled = False
        else:
            self._choice = self._choice.with_graph(self._mixers.graph)
        self.choose()

    def choose(self) -> None:
        """Record the method that the graph, a loaded state or the optimizer needs."""
        method = self._choice.method(self._runner.user_optimizer)
        if method != self.chosen:
            self._check_switch(method)
            self._record(method)
            if self._world.rank == 0:
                warn_of_short_steps(method.algorithm, self._runner.parameters.optimizer, self._world.size)

    def _check_switch(self, method: Method) -> None:
        if self.chosen.algorithm.centralized and not method.algorithm.centralized:
            self.check_gossip(method.algorithm)

    def _check_optimizer(self, method: Method) -> None:
        """Check that a method with a graph has a rule for the optimizer. A script may declare one until it steps."""
        needs_rule = self._world.size > 1 and method.algorithm.uses_gain
        if needs_rule and (problem := missing_rule(self._runner.user_optimizer)):
            raise collective_error(problem)

    def _record(self, method: Method) -> None:
        algorithm = method.algorithm
        has_peers = self._world.size > 1
        self.chosen = method
        self.algorithm = algorithm if has_peers else Solo()
        self.prints_name = has_peers
        self._mixers.algorithm = algorithm
        self._runner.parameters.set_averaged(has_peers and not algorithm.centralized)
        self._runner.backward_passes.follow(self.algorithm)
        kind: type[Engine] = AsynchronousEngine if algorithm.asynchronous else MixingEngine
        if isinstance(algorithm, MeanGradients):
            kind = GossipEngine if isinstance(self.algorithm, Gossip) else MeanEngine
        self._engine_class = self._subclasses.get(kind, kind)

    @property
    def awaits_engine(self) -> bool:
        """Whether the next step needs another engine."""
        return type(self.engine) is not self._engine_class

    def _switch(self) -> None:
        if self.running == self.chosen:
            return
        is_new = self.awaits_engine
        self._use(self._world.attempt(partial(self._open_engine, self.engine if is_new else None)))
        if is_new and self.loaded is not None:
            self.engine.load_state_dict(self.loaded)
        elif self.loaded is not None:
            self.engine.load_feedback(self.loaded)

    @torch.no_grad()
    def _open_engine(self, old: Engine | None = None) -> Engine:
        if old:
            old.close()
        # A closed engine is used again, since its communicators last as long as the optimizer.
        engine = self._engines.get(self._engine_class) or self._engine_class(self._runner)
        engine.open(self.chosen)
        return engine

    def _use(self, engine: Engine) -> None:
        self.engine = engine
        self._engines[type(engine)] = engine
        self.running = self.chosen

    def drop_closed_engines(self) -> None:
        """Forget the other engines, whose communicators contain a rank that has died."""
        self._engines = {type(self.engine): self.engine}

    @property
    def traffic(self) -> Traffic:
        """What all engines have sent so far."""
        return reduce(Traffic.plus, [engine.traffic for engine in self._engines.values()], Traffic())

    @property
    def obstacle_to_balancing(self) -> Obstacle | None:
        """What keeps this method from working with balanced batches on these ranks."""
        if self.chosen.algorithm.asynchronous:
            return Obstacle.ASYNCHRONOUS
        if self._world.size < world.current().size:
            return Obstacle.PROCESS_SET
        return Obstacle.FAULT_TOLERANCE if self._world.may_lose_ranks else None

    def state_dict(self, loaded_gains: Any) -> dict[str, Any]:
        """Return the method's name and its engine's state. What was loaded and is not in use yet stays as it is."""
        state = self.engine.state_dict()
        if self.running != self.chosen and self.loaded:
            state = {"algorithm": None, **self.loaded}
        elif loaded_gains and self.algorithm.centralized:
            state["feedback"] = loaded_gains
        # The script may have set `normalizes_gradients` since the method was chosen.
        return state | {"method": stored_name(self._choice.method(self._runner.user_optimizer).algorithm)}

    def describe(self) -> str:
        """Return the start-up line."""
        graph = self.engine.mixer.schedule.name if uses_graph(self.algorithm) else None
        return describe_method(self.chosen, self._runner.user_optimizer, graph, self._world.spans_nodes)

    def print_name(self) -> None:
        """Print the start-up line if it is due."""
        if self.prints_name and self._world.rank == 0:
            logger.info(self.describe())
        self.prints_name = False
