"""Which cases of a parametrized test run when there is no time for all of them."""

from itertools import combinations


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


def factors(item):
    """Return what identifies the value of each `parametrize` mark and each parametrized fixture of a test."""
    values = dict(item.callspec.params) if hasattr(item, "callspec") else {}
    found = []
    for mark in item.iter_markers("parametrize"):
        names = mark.args[0].replace(",", " ").split() if isinstance(mark.args[0], str) else mark.args[0]
        # The rows of one mark were chosen by hand, so they count as the values of a single factor.
        found.append(tuple(id(values.pop(name)) for name in names))
    return (*found, *map(id, values.values()))
