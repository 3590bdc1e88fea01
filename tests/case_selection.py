"""Which cases of a parametrized test run when there is no time for all of them."""

from collections import defaultdict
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


def by_sample(cases):
    """Return the groups that each get a case in a sample: tests, or files that are marked `sampled_by_file`."""
    groups = defaultdict(list)
    for case in cases:
        end = "::" if case.get_closest_marker("sampled_by_file") else "["
        groups[case.nodeid.partition(end)[0]].append(case)
    return list(groups.values())


def share_of(cases, ranks):
    """Return a sample of one group's cases on four ranks, and all others on two, where they take half as long."""
    possible = [case for case in cases if can_run(case, 4) and not case.get_closest_marker("two_ranks_suffice")]
    on_four = {case for case in possible if not can_run(case, 2) or case.get_closest_marker("prefers_four_ranks")}
    if possible:
        on_four.update(every(SAMPLE_STRIDE, possible, shift=4))
    return [case for case in cases if (case in on_four) == (ranks == 4)]


def can_run(case, ranks):
    mark = case.get_closest_marker("ranks")
    return not case.get_closest_marker("exhaustive") and (mark is None or ranks in mark.args)


def factors(item):
    """Return what identifies the value of each `parametrize` mark and each parametrized fixture of a test."""
    values = dict(item.callspec.params) if hasattr(item, "callspec") else {}
    found = []
    for mark in item.iter_markers("parametrize"):
        names = mark.args[0].replace(",", " ").split() if isinstance(mark.args[0], str) else mark.args[0]
        # The rows of one mark were chosen by hand, so they count as the values of a single factor.
        found.append(tuple(id(values.pop(name)) for name in names))
    return (*found, *map(id, values.values()))
