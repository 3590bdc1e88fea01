"""Static graphs in which every rank has the same neighborhood: rings, lattices, exponential graphs, hypercubes, tori.

They are Cayley graphs in which all shifts have the same weight, and W is doubly stochastic.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import product

from hvd_gossip.graphs.registry import register
from hvd_gossip.graphs.topologies.base import Topology, check_replicas
from hvd_gossip.graphs.topologies.cayley import Cayley, Circulant
from hvd_gossip.utils.option_checks import check_flag, check_integer
from hvd_gossip.utils.spec_string import label

__all__ = ["complete", "exponential", "hypercube", "ring", "ring_lattice", "symmetric_exponential", "torus"]


@register
def ring(n: int, directed: bool = False) -> Topology:
    r"""Return the ring, in which each replica receives from its two neighbors, or only from its predecessor.

    `W[i, i-1] = W[i, i] = W[i, i+1] = 1/3`, with spectral gap `(2/3)(1 - cos(2 pi / n))` for n >= 3. The directed ring
    has `W[i, i-1] = W[i, i] = 1/2` and the gap `1 - cos(pi / n)`.

    Args:
        n: the number of replicas, at least 1.
        directed: whether each replica receives only from its predecessor.

    Raises:
        ValueError: n is not an integer of at least 1.

    Example:
        >>> ring(4).matrix().toarray()[0].round(3).tolist()
        [0.333, 0.333, 0.0, 0.333]

    Source: Lian et al., Can Decentralized Algorithms Outperform Centralized Algorithms? A Case Study for Decentralized
    Parallel Stochastic Gradient Descent (2017), arXiv:1705.09056.
    """
    is_directed = check_flag("directed", directed, graph="ring")
    return Circulant(label("ring", directed=is_directed or None), n, (-1,) if is_directed else (-1, 1))


@register
def ring_lattice(n: int, k: int) -> Topology:
    r"""Return the ring lattice: each replica is connected to its k nearest neighbors on a ring, k/2 on each side.

    `W[i, i + s] = 1/(k + 1)` for `|s| <= k/2`. The eigenvalues are `(1 + 2 sum_{s=1}^{k/2} cos(2 pi s f / n))/(k + 1)`
    for the frequencies f = 0 … n - 1.

    Args:
        n: the number of replicas, at least 3.
        k: the number of neighbors, counting both sides as in networkx. Must be even and between 2 and n - 1.

    Raises:
        ValueError: k is odd, below 2, or not less than n.

    Example:
        >>> ring_lattice(8, k=4).row(0).sources.tolist()
        [1, 2, 6, 7]

    Source: networkx `watts_strogatz_graph(n, k, 0)`.
    """
    name = label("ring_lattice", k=k)
    n, k = check_replicas(name, n), check_integer("k", k, 2, graph=name)
    if k % 2:
        raise ValueError(
            f"graph {name!r}: k counts the neighbors on both sides and must be even, but got {k}. Use {k - 1} or "
            f"{k + 1}."
        )
    if k >= n:
        raise ValueError(
            f"graph {name!r}: k must be less than n, but got k = {k} for {n} replicas. Use 'complete' instead."
        )
    return Circulant(name, n, (shift for s in range(1, k // 2 + 1) for shift in (-s, s)))


@register
def exponential(n: int, base: int = 2) -> Topology:
    r"""Return the static exponential graph: replica i receives from i - 1, i - b, i - b^2, … (mod n).

    `W[i, i - b^t mod n] = 1/(ceil(log_b n) + 1)` for `0 <= t < ceil(log_b n)`. The graph is directed.

    Args:
        n: the number of replicas, at least 1.
        base: the base b, at least 2.

    Raises:
        ValueError: n is not an integer of at least 1, or base is not an integer of at least 2.

    Example:
        >>> exponential(6).row(0).sources.tolist()
        [2, 4, 5]

    Source: Ying et al., Exponential Graph is Provably Efficient for Decentralized Deep Training (2021),
    arXiv:2110.13363.
    """
    name = label("exponential", base=None if base == 2 else base)
    return Circulant(name, n, [-power for power in _powers(name, n, base)])


@register
def symmetric_exponential(n: int, base: int = 2) -> Topology:
    r"""Return the undirected exponential graph: replica i is connected to i ± 1, i ± b, i ± b^2, … (mod n).

    `W[i, i ± b^t mod n] = 1/(degree + 1)` for `b^t <= n/2`.

    Args:
        n: the number of replicas, at least 1.
        base: the base b, at least 2.

    Raises:
        ValueError: n is not an integer of at least 1, or base is not an integer of at least 2.

    Example:
        >>> symmetric_exponential(8).row(0).sources.tolist()
        [1, 2, 4, 6, 7]

    Source: Ying et al., Exponential Graph is Provably Efficient for Decentralized Deep Training (2021),
    arXiv:2110.13363 (the directed graph).
    """
    name = label("symmetric_exponential", base=None if base == 2 else base)
    distances = [power for power in _powers(name, n, base) if 2 * power <= n]
    return Circulant(name, n, [sign * distance for distance in distances for sign in (-1, 1)])


def _powers(name: str, n: int, base: int) -> list[int]:
    """Return 1, b, b^2, … below n; integer arithmetic, since a logarithm of floats would round."""
    n, base = check_replicas(name, n), check_integer("base", base, 2, graph=name)
    powers = [1]
    while powers[-1] * base < n:
        powers.append(powers[-1] * base)
    return powers if n > 1 else []


@register
def complete(n: int) -> Topology:
    r"""Return the complete graph, in which all replicas are connected and one round gives the exact average.

    `W = 11^T/n`.

    Args:
        n: the number of replicas, at least 1.

    Raises:
        ValueError: n is not an integer of at least 1.

    Example:
        >>> complete(4).row(2).sources.tolist()
        [0, 1, 3]
    """
    return Circulant("complete", n, range(1, check_replicas("complete", n)))


@register
def hypercube(n: int) -> Topology:
    r"""Return the hypercube, in which two replicas are connected if their ranks differ in exactly one bit.

    `W[i, i xor 2^t] = 1/(log2 n + 1)`, with spectral gap `2/(log2 n + 1)` for n >= 4.

    Args:
        n: the number of replicas, a power of two.

    Raises:
        ValueError: n is not a power of two.

    Example:
        >>> hypercube(8).row(5).sources.tolist()
        [1, 4, 7]

    Source: Vogels, Hendrikx and Jaggi, Beyond Spectral Gap: The Role of the Topology in Decentralized Learning (2022),
    arXiv:2206.03093.
    """
    n = check_replicas("hypercube", n)
    dimension = n.bit_length() - 1
    if n != 1 << dimension:
        raise ValueError(
            f"graph 'hypercube': n must be a power of two, such as {1 << dimension} or {2 << dimension}, but got {n}. "
            "hyper_hypercube and base_k support any n."
        )
    units = [tuple(int(axis == other) for other in range(dimension)) for axis in range(dimension)]
    return Cayley("hypercube", (2,) * dimension or (1,), dict.fromkeys(units, 1 / (dimension + 1)))


@register
def torus(n: int, shape: str | int | tuple[int, ...] | None = None, dimensions: int | None = None) -> Topology:
    r"""Return the torus, in which each replica is connected to its two neighbors along every dimension.

    `W[i, i ± e_a] = 1/(2 D + 1)` for the D dimensions longer than 1. Along a dimension of length 2 both neighbors are
    the same replica, whose weight is doubled.

    Args:
        n: the number of replicas.
        shape: the lengths of the dimensions, such as (4, 6) or "4x6" (default: as equal as possible).
        dimensions: the number of dimensions if no shape is given (default: 2).

    Raises:
        ValueError: both `shape` and `dimensions` are given, the product of the lengths is not n, or n has too few
            factors for the number of dimensions.

    Example:
        >>> torus(12).row(0).sources.tolist()
        [1, 3, 4, 8]

    Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213 (D_torus).
    """
    shape_text = "x".join(map(str, shape)) if isinstance(shape, tuple | list) else shape
    name = label("torus", shape=shape_text, dimensions=dimensions)
    n = check_replicas(name, n)
    if shape is not None and dimensions is not None:
        raise ValueError(f"graph {name!r}: `shape` cannot be combined with `dimensions`. Remove one of them.")
    dimensions = 2 if dimensions is None else dimensions
    lengths = _balanced_shape(name, n, dimensions) if shape is None else _parse_shape(name, shape, n)
    wide = [axis for axis, length in enumerate(lengths) if length > 1]
    shifts = [
        tuple(step if axis == other else 0 for other in range(len(lengths))) for axis, step in product(wide, (-1, 1))
    ]
    return Cayley(name, lengths, dict.fromkeys(shifts, 1 / (2 * len(wide) + 1)))


def _parse_shape(name: str, shape: str | int | tuple[int, ...], n: int) -> tuple[int, ...]:
    """Return the lengths that (4, 6), "4x6" or 24 mean, after checking that their product is n."""
    is_integer = isinstance(shape, int) and not isinstance(shape, bool)
    parts = shape.lower().split("x") if isinstance(shape, str) else [shape] if is_integer else shape
    try:
        lengths = tuple(
            check_integer("length", int(part) if isinstance(part, str) else part, graph=name)
            for part in parts  # type: ignore[union-attr]
        )
    except TypeError, ValueError:
        lengths = ()
    if not lengths:
        raise ValueError(f"graph {name!r}: got shape = {shape!r}, expected lengths of at least 1, for example 4x6")
    if math.prod(lengths) != n:
        raise ValueError(f"graph {name!r}: shape {shape} has {math.prod(lengths)} replicas, but there are {n}.")
    return lengths


def _balanced_shape(name: str, n: int, dimensions: int) -> tuple[int, ...]:
    """Return the shape with this number of dimensions whose lengths have the smallest sum, in ascending order.

    Raises:
        ValueError: a dimension would have length 1.
    """
    dimensions = check_integer("dimensions", dimensions, graph=name)
    if n == 1:
        return (1,) * dimensions
    shape = min(_shapes(n, dimensions, 2), key=sum, default=None)
    if shape is None:
        sizes = " or ".join(map(str, _nearest_sizes(n, dimensions)))
        advice = f"Use {sizes} replicas" if sizes else "Use fewer dimensions"
        raise ValueError(
            f"graph {name!r}: {n} replicas cannot form a torus with {dimensions} dimensions longer than 1. {advice}, "
            f"set shape=1x{n} (a ring), or choose a graph that supports any size (exponential, ring_lattice, base_k)."
        )
    return shape


def _shapes(n: int, dimensions: int, min_length: int) -> Iterator[tuple[int, ...]]:
    """Yield all ways to write n as a product of ascending lengths of at least `min_length`."""
    if dimensions == 1:
        if n >= min_length:
            yield (n,)
        return
    length = min_length
    while length**dimensions <= n:
        if n % length == 0:
            yield from ((length, *others) for others in _shapes(n // length, dimensions - 1, length))
        length += 1


def _nearest_sizes(n: int, dimensions: int) -> list[int]:
    """Return the next smaller and the next larger number of replicas, up to 100 away, that make such a torus."""
    sizes = [m for m in range(max(2, n - 100), n + 100) if any(True for _ in _shapes(m, dimensions, 2))]
    smaller, larger = [m for m in sizes if m < n], [m for m in sizes if m > n]
    return smaller[-1:] + larger[:1]
