"""Which cases of a parametrized test run when there is no time for all of them."""

import zlib
from itertools import combinations

SAMPLE_STRIDE = 7
"""A prime, so that a sample does not keep meeting the same value of a short factor."""


def every(stride, cases, shift=0):
    """Return one of every `stride` cases, and at least one. Different shifts give different ones."""
    return cases[shift % min(stride, len(cases)) :: stride]


def pairwise(cases):
    """Return few cases in which any two values of two factors that occur together still do so.

    Args:
        cases: maps each case to its values, one for each factor.
    """
    missing = {case: set(combinations(enumerate(values), 2)) for case, values in cases.items()}
    chosen = set()
    while any(missing.values()):
        best = max(missing, key=lambda case: len(missing[case]))
        chosen.add(best)
        covered = missing.pop(best)
        for pairs in missing.values():
            pairs -= covered
    return [case for case in cases if case in chosen]


def is_in_part(case, part, parts):
    """Return whether a case is in one of some parts. That depends on its name alone, and not on the other cases."""
    return zlib.crc32(case.nodeid.encode()) % parts == part


def needed_ranks(case):
    """Return the numbers of ranks on which a case runs with `--split`."""
    mark = case.get_closest_marker("ranks")
    possible = mark.args if mark else (1, 2, 4)
    is_drawn = case.get_closest_marker("some_on_four_ranks") and is_in_part(case, 0, SAMPLE_STRIDE)
    wants_four = is_drawn or case.get_closest_marker("prefers_four_ranks")
    needed = [ranks for ranks in ((4, 2, 1) if wants_four else (2, 4, 1)) if ranks in possible][:1]
    return {*needed, 1} if case.get_closest_marker("also_one_rank") else set(needed)


def factors(item):
    """Return what identifies the value of each `parametrize` mark and each parametrized fixture of a test."""
    values = dict(item.callspec.params) if hasattr(item, "callspec") else {}
    found = []
    for mark in item.iter_markers("parametrize"):
        names = mark.args[0].replace(",", " ").split() if isinstance(mark.args[0], str) else mark.args[0]
        # The rows of one mark were chosen by hand, so they count as the values of a single factor.
        found.append(tuple(id(values.pop(name)) for name in names))
    return (*found, *map(id, values.values()))
