"""The directive `compatibility`: a matrix of algorithms and options, made from the table that the package enforces."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from hvd_gossip.algorithms import ALGORITHMS, algorithm
from hvd_gossip.algorithms.compatibility import Effect, Options, matching_rules

COLUMNS = {
    "overlap": Options(overlap=True),
    "parts": Options(overlap=True, parts=True),
    "16 bits": Options(compression=torch.float16),
    "groups": Options(group_size=True),
    "fit to link": Options(fit_to_link=True),
    "fault tolerance": Options(on_failure=True),
    "FSDP": Options(is_sharded=True),
    "NCCL, Gloo": Options(transport="nccl", allreduce_backend="nccl"),
}
REQUIRED = {"periodic_gossip": ":period=2", "periodic_global_average": ":period=2"}
"""Options that have no default."""
VARIANTS = {
    "diloco": "delay=1",
    "dpsgd": "order=awc",
    "gradient_tracking": "order=atc",
    "noloco": "delay=1",
    "push_sum": "stale=true",
}
"""Options that change the row of an algorithm."""


def cell(spec: str, options: Options) -> str:
    """Return what the matrix says about one combination."""
    method = algorithm(spec)
    if matching_rules(method, options, Effect.ERROR):
        return "--"
    if options.transport != "auto" and matching_rules(method, options, Effect.MPI_ONLY):
        return "--"
    return "blocks" if matching_rules(method, options, Effect.BLOCKING) else "yes"


def matrix() -> Iterator[list[str]]:
    """Yield the header, and then a row for each algorithm."""
    yield ["algorithm", *COLUMNS]
    for name in sorted(ALGORITHMS):
        specs = {name: name + REQUIRED.get(name, "")}
        if name in VARIANTS:
            variant = f"{name}:{VARIANTS[name]}"
            specs[variant] = variant
        for title, spec in specs.items():
            yield [f"``{title}``", *(cell(spec, options) for options in COLUMNS.values())]


class Compatibility(SphinxDirective):
    """Show the matrix."""

    def run(self) -> list[nodes.Node]:
        """Return the table."""
        rows = ["    " + ",".join(f'"{text}"' for text in row) for row in matrix()]
        return self.parse_text_to_nodes("\n".join([".. csv-table::", "    :header-rows: 1", "", *rows]))


def setup(app: Sphinx) -> dict[str, bool]:
    """Add the directive."""
    app.add_directive("compatibility", Compatibility)
    return {"parallel_read_safe": True}
