"""The cases that run by default cover all pairs of values, and samples cover the whole list."""

from itertools import combinations, product

import pytest
from case_selection import by_sample, every, pairwise, share_of


def pairs_of(cases):
    return {pair for case in cases for pair in combinations(enumerate(case), 2)}


@pytest.mark.parametrize("lengths", [(2, 2, 2), (9, 3, 2), (4, 4, 4, 3), (1, 5, 1)], ids=str)
def test_few_cases_cover_all_pairs(lengths):
    cases = list(product(*map(range, lengths)))
    chosen = pairwise({case: case for case in cases})
    assert pairs_of(chosen) == pairs_of(cases)
    *_, second, largest = sorted(lengths)
    assert len(chosen) <= 1.5 * largest * second


def test_samples_are_spread_and_differ_by_their_shift():
    assert every(4, list(range(12))) == [0, 4, 8]
    assert every(4, list(range(12)), shift=5) == [1, 5, 9]
    assert every(7, [0, 1], shift=3) == [1]


class Case:
    def __init__(self, mark, nodeid=""):
        self.nodeid = nodeid
        self.get_closest_marker = {mark.name: mark}.get


@pytest.mark.parametrize(
    ("mark", "on_four"),
    [
        (pytest.mark.slow, 2),
        (pytest.mark.ranks(2, 4), 2),
        (pytest.mark.ranks(4), 14),
        (pytest.mark.prefers_four_ranks, 14),
        (pytest.mark.ranks(1, 2), 0),
        (pytest.mark.two_ranks_suffice, 0),
    ],
    ids=range(6),
)
def test_a_split_runs_each_case_once_where_it_can_run(mark, on_four):
    cases = [Case(mark) for _ in range(14)]
    assert sorted(share_of(cases, 2) + share_of(cases, 4), key=cases.index) == cases
    assert len(share_of(cases, 4)) == on_four


@pytest.mark.parametrize(("mark", "sizes"), [(pytest.mark.slow, [2, 1, 1]), (pytest.mark.sampled_by_file, [3, 1])])
def test_a_sample_is_drawn_from_each_test_or_from_a_marked_file(mark, sizes):
    names = ["a.py::test_one[::1]", "a.py::test_one[2]", "a.py::test_two", "b.py::test_one"]
    assert list(map(len, by_sample([Case(mark, name) for name in names]))) == sizes
