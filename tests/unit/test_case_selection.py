"""The cases that run by default cover all pairs of values, and samples cover the whole list."""

from itertools import combinations, product

import pytest
from case_selection import every, is_in_part, needed_ranks, pairwise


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
    def __init__(self, number, *marks):
        self.nodeid = f"a.py::test_one[{number}]"
        self.get_closest_marker = {mark.name: mark for mark in marks}.get


@pytest.mark.parametrize(
    ("marks", "ranks"),
    [
        ([], {2}),
        ([pytest.mark.ranks(2, 4)], {2}),
        ([pytest.mark.ranks(4, 7)], {4}),
        ([pytest.mark.ranks(1)], {1}),
        ([pytest.mark.prefers_four_ranks], {4}),
        ([pytest.mark.prefers_four_ranks, pytest.mark.ranks(1, 2)], {2}),
        ([pytest.mark.also_one_rank], {1, 2}),
    ],
    ids=range(7),
)
def test_a_case_runs_on_the_ranks_that_it_needs(marks, ranks):
    assert needed_ranks(Case(0, *marks)) == ranks


def test_a_seventh_of_the_marked_cases_run_on_four_ranks():
    found = [needed_ranks(Case(number, pytest.mark.some_on_four_ranks)) for number in range(700)]
    assert 70 < found.count({4}) < 130
    assert found.count({2}) + found.count({4}) == 700


def test_each_case_has_one_turn_and_the_turns_are_about_even():
    cases = list(map(Case, range(1600)))
    parts = [[case for case in cases if is_in_part(case, part, 16)] for part in range(16)]
    assert sum(map(len, parts)) == len(set().union(*parts)) == len(cases)
    assert all(70 < len(part) < 130 for part in parts)
