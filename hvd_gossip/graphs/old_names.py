"""Old names in `hvd_gossip.graphs` and their replacements, in the format of `hvd_gossip.compat.api`.

The tables are here so that `compat`, which this package imports, never has to import this package.
"""

from hvd_gossip.compat.spellings import LINKS

MODULES = {
    # Pickles of release 502d5da name these modules.
    "graphs.families.ada_feedback": "graphs.families.ada",
    "graphs.topologies.edge_list": "graphs.topologies.matrix",
    "graphs.topologies.local": "graphs.topologies.matrix",
    "graphs.topologies.permuted": "graphs.topologies.derived",
    "graphs.families.base_k_rounds": "graphs.families.base_k",
    "graphs.families.erdos_renyi": "graphs.families.random_graphs",
    "graphs.topologies.column_stochastic": "graphs.weights",
    "graphs.topologies.hierarchical": "graphs.topologies.derived",
    "graphs.analysis.schedule_spectral": "graphs.analysis.spectral",
}

NAMES = {
    "graphs:Relabelled": "graphs:Permuted",
    "graphs:Static": "graphs:StaticSchedule",
    "graphs:Varying": "graphs:FunctionSchedule",
    "graphs:plan": "graphs.analysis.plan:plan",
    "graphs:simulate": "graphs:simulate_consensus",
}

FIELDS = {
    "graphs:Description": {
        "degree_in": "in_degree",
        "degree_out": "out_degree",
        "gap_of": "gap_kind",
        "heaviest": "max_limit_weight",
        "lightest": "min_limit_weight",
    },
    "graphs:Machine": LINKS,
}

KEYWORDS = {
    **FIELDS,
    "graphs:AdaFeedback": {"of": "measure"},
    "graphs:Cayley.with_weights": {"weights": "weight"},
    "graphs:EdgeList": {"one": "heads", "other": "tails"},
    "graphs:LocalTopology": {"neighbours": "neighbors"},
    "graphs:ada_feedback": {"of": "measure"},
    "graphs:describe": {"wire_bytes": "bytes_per_parameter"},
    "graphs:gossip_cost": {"wire_bytes": "bytes_per_parameter"},
    "graphs:periodic": {"every": "period", "graph": "base"},
    "graphs:simulate_consensus": {"cap": "max_rounds"},
}

ATTRIBUTES = {
    **FIELDS,
    "graphs:AdaFeedback": {"of": "measure", "neighbours": "neighbors", "checked": "validated"},
    "graphs:FunctionSchedule": {"checked": "validated"},
    "graphs:StaticSchedule": {"checked": "validated"},
    "graphs:Topology": {
        "edges": "edge_key",
        "entries": "max_nnz",
        "whole": "full_matrix",
        "mixing": "mixing_function",
        "degrees_of": "in_degrees",
    },
}

FUNCTIONS = {
    "graphs:Topology": {"draw": "graphs:draw_topology"},
}

SUCCESSORS = {"graphs.analysis.plan:plan": "graphs:recommend"}
"""What the warning recommends in place of a function that only old programs need."""

FACTORIES = {"graphs": "GRAPHS"}
