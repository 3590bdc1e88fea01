"""The cases that run by default cover all pairs of values, and samples cover the whole list."""

from itertools import combinations, product

import pytest
from case_selection import every, pairwise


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
