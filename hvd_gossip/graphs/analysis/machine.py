"""The machine that communication costs are computed for: ranks on nodes, and their links."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from hvd_gossip.utils import spec_string
from hvd_gossip.utils.option_checks import check_integer, check_number

__all__ = [
    "INTER_NODE",
    "INTRA_NODE",
    "NVLINK",
    "Link",
    "Machine",
    "describe_links",
    "format_bandwidth",
    "parse_link",
    "parse_links",
]

BIT_RATE = re.compile(r"(\d+\.?\d*) ?([kmgtKMGT])(?:bit|bit/s|bps|b/s)")
"""A bandwidth as networks are sold, such as 1Gbit or 100Mbps."""


@dataclass(frozen=True)
class Link:
    """A link between ranks or nodes.

    Attributes:
        latency: the time that a message takes on the link, in seconds.
        bandwidth: in bytes per second, for each direction.
        overhead: the time for which a message occupies its sender and its receiver, in seconds.

    Raises:
        ValueError: a value is negative or not finite, or the bandwidth is 0.
    """

    latency: float
    bandwidth: float
    overhead: float = 0.0

    def __post_init__(self) -> None:
        seconds, rate = "a finite number of seconds, at least 0", "a finite number of bytes per second, above 0"
        try:
            check_number("latency", self.latency, lambda x: 0 <= x < math.inf, seconds)
            check_number("bandwidth", self.bandwidth, lambda x: 0 < x < math.inf, rate)
            check_number("overhead", self.overhead, lambda x: 0 <= x < math.inf, seconds)
        except ValueError as error:
            raise ValueError(f"link: {error}") from None


INTRA_NODE = Link(latency=0.5e-6, bandwidth=20e9, overhead=0.5e-6)
INTER_NODE = Link(latency=2e-6, bandwidth=12.5e9, overhead=0.5e-6)
NVLINK = Link(latency=0.5e-6, bandwidth=300e9, overhead=0.5e-6)
"""The link between the A100s of a node, which `recommend` assumes.

The simulator's clock assumes shared memory instead, because its stored runs record only the links that were given.
"""


@dataclass(frozen=True)
class Machine:
    """Nodes with consecutive ranks, and their links.

    Attributes:
        ranks_per_node: the number of ranks on each node.
        intra_node: the link between ranks of the same node; each rank has the whole bandwidth.
        inter_node: the link of a node to the network; all ranks of the node share its bandwidth.

    The default links are assumptions, not measurements: shared memory of 20 GB/s, and a network of 100 Gb/s.

    Raises:
        ValueError: ranks_per_node is no integer of at least 1, or a link is no `Link`.
    """

    ranks_per_node: int = 1
    intra_node: Link = INTRA_NODE
    inter_node: Link = INTER_NODE

    def __post_init__(self) -> None:
        check_integer("ranks_per_node", self.ranks_per_node)
        for name in ("intra_node", "inter_node"):
            if not isinstance(getattr(self, name), Link):
                raise ValueError(f"Machine.{name} must be a Link, but got {getattr(self, name)!r}.")


def parse_link(text: str) -> tuple[str, dict[str, Any]]:
    """Return the name and the options of one link. A bandwidth alone stands for the link between nodes.

    Example:
        >>> parse_link("1Gbit")
        ('inter_node', {'bandwidth': 125000000.0})
    """
    is_bare = isinstance(text, str) and BIT_RATE.fullmatch(text)
    name, options = spec_string.parse(f"inter_node:bandwidth={text}" if is_bare else text)
    if rate := BIT_RATE.fullmatch(str(options.get("bandwidth"))):
        options["bandwidth"] = float(rate[1]) * 1000 ** "_kmgt".index(rate[2].lower()) / 8
    return name, options


def parse_links(texts: Iterable[str], intra_node: Link = INTRA_NODE) -> dict[str, Link]:
    """Return the links that spec strings describe, with the default values where a string gives none.

    Args:
        texts: `intra_node:latency=…,bandwidth=…,overhead=…` or the same for `inter_node`; see `Link` for the units.
        intra_node: the default link inside a node.

    Returns:
        The links "intra_node" and "inter_node".

    Raises:
        ValueError: a link or value is unknown, given twice or out of range, or a link has no values.

    Example:
        >>> parse_links(["inter_node:bandwidth=25e9"])["inter_node"].bandwidth
        25000000000.0
    """
    links, given = {"intra_node": intra_node, "inter_node": INTER_NODE}, set[str]()
    for text in texts:
        name, options = parse_link(text)
        if name[0].isdigit():
            raise ValueError(f"Link {text!r} is no bandwidth in bits per second. Write it as in 1Gbit or 100Mbit.")
        spec_string.check_choice("link", name, links)
        if not options:
            raise ValueError(f"Link {text!r} has no values. Set any of {name}:latency=…,bandwidth=…,overhead=…")
        if name in given:
            raise ValueError(f"Link {name!r} is given twice. Put all of its values in one spec string.")
        given.add(name)
        for option in options:
            spec_string.check_choice("option", option, vars(INTRA_NODE), owner=f"link {name!r}")
        links[name] = Link(**{**vars(links[name]), **options})
    return links


def format_bandwidth(link: Link) -> str:
    """Return the bandwidth of a link in Gbit/s, to three digits.

    Example:
        >>> format_bandwidth(NVLINK)
        '2,400 Gbit/s'
    """
    rounded = float(f"{link.bandwidth * 8e-9:.3g}")
    return f"{rounded:,g} Gbit/s"


def describe_links(ranks_per_node: int, texts: Sequence[str], intra_node: Link = INTRA_NODE) -> str:
    """Return in words the nodes and the links that spec strings describe, and which are assumptions.

    Example:
        >>> describe_links(1, ["inter_node:bandwidth=125e6"])
        '1 rank on each node, 1 Gbit/s and 2 µs between nodes'
    """
    links, given = parse_links(texts, intra_node), {parse_link(text)[0] for text in texts}
    places = {"inter_node": "between nodes"} | ({"intra_node": "inside a node"} if ranks_per_node > 1 else {})
    parts = [
        f"{format_bandwidth(links[name])} and {1e6 * links[name].latency:,g} µs {place}"
        + " (assumed)" * (name not in given)
        for name, place in places.items()
    ]
    return ", ".join([f"{ranks_per_node} rank{'s' * (ranks_per_node > 1)} on each node", *parts])
