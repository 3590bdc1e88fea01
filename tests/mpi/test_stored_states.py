"""Ranks continue from the states that a script saved with release 0c97a42."""

import pytest
import torch
from released import program_0c97a42 as program


@pytest.mark.ranks(2, reason="the states are those of two ranks")
def test_every_algorithm_continues_as_it_did(here):
    stored = program.stored()["ranks"][here.rank]
    found = {case: program.train(case, state)[1] for case, (state, _) in stored.items()}
    torch.testing.assert_close(found, {case: stored[case][1] for case in program.CASES}, rtol=0, atol=1e-12)


@pytest.mark.parametrize("case", ["own", "own, wrapped", "own wrapper"])
def test_own_classes_train_as_in_the_simulator(here, case):
    torch.testing.assert_close(program.train(case)[1], program.simulate(case, n=here.size)[1][here.rank])
