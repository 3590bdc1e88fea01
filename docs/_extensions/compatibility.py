"""The directives `compatibility` and `conflicts`, which show the table of options that the package enforces."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import combinations
from typing import ClassVar

import torch
from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from hvd_gossip.algorithms import ALGORITHMS, Algorithm, algorithm
from hvd_gossip.algorithms.compatibility import Effect, Options, matching_rules
from hvd_gossip.mixing.dtypes import INT4

COLUMNS = {
    "overlap": Options(overlap=True),
    "parts": Options(overlap=True, parts=True),
    "16 bits": Options(compression=torch.float16),
    "groups": Options(group_size=2),
    "fit to link": Options(fit_to_link=True),
    "fault tolerance": Options(on_failure=True),
    "FSDP": Options(is_sharded=True),
    "NCCL, Gloo": Options(transport="nccl", allreduce_backend="nccl"),
}
FEATURES = {
    "simulation": Options(is_simulated=True),
    "``overlap``": COLUMNS["overlap"],
    "``parts`` without ``overlap``": Options(parts=True),
    "``compression=fp16``": COLUMNS["16 bits"],
    "``compression=bf16``": Options(compression=torch.bfloat16),
    "``compression=int4``": Options(compression=INT4),
    "``fit_to_link``": COLUMNS["fit to link"],
    "``group_size``": COLUMNS["groups"],
    "``group_size=node``": Options(group_size="node"),
    "``on_failure``": COLUMNS["fault tolerance"],
    "FSDP": Options(is_sharded=True, allreduce_backend="horovod"),
    "``process_set``": Options(process_set=True, allreduce_backend="horovod"),
    "``graph``": Options(graph=True),
    "``transport``": Options(transport="gloo"),
    "``allreduce_backend=mpi``": Options(allreduce_backend="mpi"),
    "another ``allreduce_backend`` than ``mpi``": Options(allreduce_backend="horovod"),
    "``op=Sum``": Options(sums=True),
    "``gradient_predivide_factor``": Options(predivides=True),
    "an optimizer with momentum": Options(momentum=0.9),
    "an optimizer without momentum": Options(lacks_momentum=True),
    "an optimizer from outside ``torch.optim``": Options(is_custom_optimizer=True),
    "``LBFGS``": Options(needs_closure=True),
    "``ZeroRedundancyOptimizer``": Options(is_zero_redundancy=True),
    "simulated uneven shards or per-tensor norms": Options(has_separate_optimizers=True),
    "``norms_every``": Options(norms_every=True),
    "``probe_every``": Options(probe_every=True),
    "``data.sharding=dynamic``": Options(dynamic_sharding=True),
    "``data.sharding=balanced``": Options(balanced_sharding=True),
    "``data.dirichlet``": Options(dirichlet=True),
    "``lr.progress=global``": Options(global_progress=True),
    "``failures``": Options(failures=True),
    "``clock``": Options(clock=True),
}
"""What the list of conflicts tries, alone and in pairs."""
IN_MATRIX = ("``overlap``", "``compression=fp16``", "``fit_to_link``", "``group_size``", "``on_failure``", "FSDP")
"""Features that the matrix already shows alone."""
REQUIRED = {"periodic_gossip": ":period=2", "periodic_global_average": ":period=2"}
"""Options that have no default."""
VARIANTS = {
    "diloco": ["delay=1"],
    "dpsgd": ["order=awc", "correct_momentum=true"],
    "gradient_tracking": ["order=atc"],
    "noloco": ["delay=1"],
    "push_sum": ["stale=true"],
}
"""Options that change the row of an algorithm."""


def methods() -> dict[str, Algorithm]:
    """Return the algorithms and their variants by title."""
    found = {}
    for name in sorted([*ALGORITHMS, "gossip"]):
        found[name] = algorithm(name + REQUIRED.get(name, ""))
        for option in VARIANTS.get(name, ()):
            variant = f"{name}:{option}"
            found[variant] = algorithm(variant)
    return found


def cell(method: Algorithm, options: Options) -> str:
    """Return what the matrix says about one combination."""
    if matching_rules(method, options, Effect.ERROR):
        return "--"
    if options.transport != "auto" and matching_rules(method, options, Effect.MPI_ONLY):
        return "--"
    return "blocks" if matching_rules(method, options, Effect.BLOCKING) else "yes"


def matrix() -> Iterator[list[str]]:
    """Yield the header, and then a row for each algorithm."""
    yield ["algorithm", *COLUMNS]
    for title, method in methods().items():
        yield [f"``{title}``", *(cell(method, options) for options in COLUMNS.values())]


def combine(first: Options, second: Options) -> Options:
    """Return the options that use both features."""
    defaults = Options._field_defaults
    used = {name: value for name, value in second._asdict().items() if value != defaults[name]}
    return first._replace(**used)


def describe(refusing: set[str], candidates: set[str]) -> str:
    """Return the algorithms that refuse a combination, in the shortest way."""
    accepting = candidates - refusing
    if not accepting:
        return "all"
    is_exception = len(accepting) < len(refusing)
    names = ", ".join(f"``{title}``" for title in sorted(accepting if is_exception else refusing))
    return f"all except {names}" if is_exception else names


def conflicts() -> Iterator[list[str]]:
    """Yield the header, and then a row for each refusal that the matrix does not show."""
    algorithms = methods()

    def refusing(options: Options) -> set[str]:
        return {title for title, method in algorithms.items() if matching_rules(method, options, Effect.ERROR)}

    yield ["option", "together with", "refused by"]
    alone = {title: refusing(options) for title, options in FEATURES.items()}
    for title, refused in alone.items():
        if refused and title not in IN_MATRIX:
            yield [title, "", describe(refused, set(algorithms))]
    for first, second in combinations(FEATURES, 2):
        candidates = set(algorithms) - alone[first] - alone[second]
        refused = refusing(combine(FEATURES[first], FEATURES[second])) & candidates
        if refused:
            yield [first, second, describe(refused, candidates)]


class Table(SphinxDirective):
    """Show the rows that a function yields."""

    TABLES: ClassVar[dict[str, Callable[[], Iterator[list[str]]]]] = {"compatibility": matrix, "conflicts": conflicts}

    def run(self) -> list[nodes.Node]:
        """Return the table."""
        rows = ["    " + ",".join(f'"{text}"' for text in row) for row in self.TABLES[self.name]()]
        return self.parse_text_to_nodes("\n".join([".. csv-table::", "    :header-rows: 1", "", *rows]))


def setup(app: Sphinx) -> dict[str, bool]:
    """Add the directives."""
    for name in Table.TABLES:
        app.add_directive(name, Table)
    return {"parallel_read_safe": True}
