"""Ranks continue from the states that a script saved with earlier releases."""

from pathlib import Path

import pytest
import torch
from released import program_0c97a42 as program
from torch import nn

from hvd_gossip import torch as hvd


@pytest.mark.ranks(2, reason="the states are those of two ranks")
def test_every_algorithm_continues_as_it_did(here):
    stored = program.stored()["ranks"][here.rank]
    found = {case: program.train(case, state)[1] for case, (state, _) in stored.items()}
    torch.testing.assert_close(found, {case: stored[case][1] for case in program.CASES}, rtol=0, atol=1e-12)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("case", ["own", "own, wrapped", "own wrapper"])
def test_own_classes_train_as_in_the_simulator(here, case):
    torch.testing.assert_close(program.train(case)[1], program.simulate(case, n=here.size)[1][here.rank])


@pytest.mark.sampled(3)
@pytest.mark.ranks(4, reason="the states are those of four ranks")
@pytest.mark.usefixtures("initialized")
@pytest.mark.parametrize("commit", ["095e0aa", "9260c89", "675540c", "a1960bc", "5ac94a4"])
@pytest.mark.parametrize("algorithm", ["auto", "gossip", "mean"])
def test_replicas_of_adaptive_groups_are_averaged_with_their_optimizer_states(here, commit, algorithm):
    folder = Path(program.__file__).parent / f"stored_{commit}/few_bits"
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
    optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters()), algorithm=algorithm)
    model.load_state_dict(torch.load(folder / f"model_{here.rank}.pt"))
    optimizer.load_state_dict(torch.load(folder / f"optimizer_{here.rank}.pt"))
    weight = model[0].weight
    state = optimizer.state[weight]
    expected = [hvd.allreduce(tensor.detach()) for tensor in (weight, state["exp_avg"], state["exp_avg_sq"])]
    optimizer.param_groups[0]["lr"] = 0.0
    (0 * model(torch.ones(3))).sum().backward()
    optimizer.step()
    state = optimizer.state[weight]
    torch.testing.assert_close([weight, state["exp_avg"]], [expected[0], 0.9 * expected[1]])
    # The mean gradient has less noise than those of single ranks, whose squares were stored.
    assert (0.2 * expected[2] < state["exp_avg_sq"]).all() and (state["exp_avg_sq"] < 1.05 * expected[2]).all()
    assert (optimizer.gossip.step_count, state["step"]) == (121, 121)
