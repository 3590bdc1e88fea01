"""Communication graphs and their mixing matrices: pure mathematics, without torch or MPI."""

from hvd_gossip.graphs.adaptive import AdaptiveSchedule
from hvd_gossip.graphs.analysis.consensus import consensus_rate, rounds_to_consensus, simulate_consensus
from hvd_gossip.graphs.analysis.cost import gossip_cost
from hvd_gossip.graphs.analysis.machine import Link, Machine
from hvd_gossip.graphs.analysis.placement import place
from hvd_gossip.graphs.analysis.recommend import recommend
from hvd_gossip.graphs.analysis.spectral import contraction, period_factor, second_moment, spectral_gap
from hvd_gossip.graphs.analysis.summary import Description, describe
from hvd_gossip.graphs.edges import from_networkx
from hvd_gossip.graphs.families.ada import AdaFeedback, ada, ada_feedback
from hvd_gossip.graphs.families.base_k import base_k, hyper_hypercube, simple_base
from hvd_gossip.graphs.families.changing_peers import one_peer_exponential, random_matching, random_ring
from hvd_gossip.graphs.families.composed import alternating, hierarchical, periodic
from hvd_gossip.graphs.families.edge_file import file
from hvd_gossip.graphs.families.equitopo import d_equistatic, od_equidyn, ou_equidyn, u_equistatic
from hvd_gossip.graphs.families.irregular import binary_tree, margulis, star
from hvd_gossip.graphs.families.matcha import matcha
from hvd_gossip.graphs.families.node_peers import node_peers
from hvd_gossip.graphs.families.random_graphs import erdos_renyi, random_regular, watts_strogatz
from hvd_gossip.graphs.families.static import (
    complete,
    exponential,
    hypercube,
    ring,
    ring_lattice,
    symmetric_exponential,
    torus,
)
from hvd_gossip.graphs.plots import draw_topology
from hvd_gossip.graphs.registry import GRAPHS, schedule
from hvd_gossip.graphs.schedules import FunctionSchedule, Schedule, StaticSchedule
from hvd_gossip.graphs.stationary import limit_weights
from hvd_gossip.graphs.topologies.base import Row, Topology
from hvd_gossip.graphs.topologies.cayley import Cayley, Circulant
from hvd_gossip.graphs.topologies.derived import Permuted
from hvd_gossip.graphs.topologies.matrix import EdgeList, LocalTopology, MatrixTopology
from hvd_gossip.graphs.weights import RULES, reweight

__all__ = [
    "GRAPHS",
    "RULES",
    "AdaFeedback",
    "AdaptiveSchedule",
    "Cayley",
    "Circulant",
    "Description",
    "EdgeList",
    "FunctionSchedule",
    "Link",
    "LocalTopology",
    "Machine",
    "MatrixTopology",
    "Permuted",
    "Row",
    "Schedule",
    "StaticSchedule",
    "Topology",
    "ada",
    "ada_feedback",
    "alternating",
    "base_k",
    "binary_tree",
    "complete",
    "consensus_rate",
    "contraction",
    "d_equistatic",
    "describe",
    "draw_topology",
    "erdos_renyi",
    "exponential",
    "file",
    "from_networkx",
    "gossip_cost",
    "hierarchical",
    "hyper_hypercube",
    "hypercube",
    "limit_weights",
    "margulis",
    "matcha",
    "node_peers",
    "od_equidyn",
    "one_peer_exponential",
    "ou_equidyn",
    "period_factor",
    "periodic",
    "place",
    "random_matching",
    "random_regular",
    "random_ring",
    "recommend",
    "reweight",
    "ring",
    "ring_lattice",
    "rounds_to_consensus",
    "schedule",
    "second_moment",
    "simple_base",
    "simulate_consensus",
    "spectral_gap",
    "star",
    "symmetric_exponential",
    "torus",
    "u_equistatic",
    "watts_strogatz",
]
