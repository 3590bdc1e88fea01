"""The simulator and Ada continue from the states that release 0c97a42 saved."""

import pytest
import torch
from released import program_0c97a42 as program

from hvd_gossip import graphs


@pytest.fixture(scope="module")
def stored():
    return program.stored()["simulator"]


@pytest.mark.parametrize("case", program.CASES)
def test_the_simulator_trains_and_continues_as_it_did(stored, case):
    state, expected = stored[case]
    for start in (state, program.simulate(case)[0]):
        torch.testing.assert_close(program.simulate(case, start)[1], expected, rtol=0, atol=1e-12)


def test_the_state_of_another_algorithm_is_still_refused(stored):
    with pytest.raises(ValueError, match="heard"):
        program.simulate("gradient_tracking", stored["choco"][0])


def test_the_decisions_of_ada_feedback_load():
    graph = graphs.ada_feedback(16, target=0.01, measure="consensus_distance")
    graph.load_state_dict([[0, 2, float("nan"), "the start"], [1, 4, 0.05, "above"]])
    assert (graph.neighbors(1), graph.decide(2, 0.05).k) == (4, 8)
