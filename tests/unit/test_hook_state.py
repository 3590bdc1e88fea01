"""The state of the hooks in a single process."""

import copy
import sys
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from hvd_gossip.comm.transport.script_group import close_at_exit
from hvd_gossip.ddp import Int4State, int4_hook
from hvd_gossip.mean_gradients import payoff


def test_unknown_arguments_are_refused():
    with pytest.raises(ValueError, match='compression must be "auto", "int4" or "none", but got \'fp16\''):
        Int4State(compression="fp16")
    with pytest.raises(TypeError, match="but got str. Did you mean `compression=`"):
        Int4State("int4")
    with pytest.raises(TypeError, match=r"Expected the result of Int4State.state_dict\(\), but got str"):
        Int4State().load_state_dict("hook.pt")


@pytest.mark.parametrize(
    "state", [{"state": {}, "param_groups": []}, {"format": 3, "rank": 0, "share": 0, "buckets": 0}]
)
def test_other_states_are_refused(state):
    with pytest.raises(ValueError, match="Expected the result of Int4State.state_dict"):
        Int4State().load_state_dict(state)


def test_a_state_is_copied_before_there_is_a_process_group():
    saved = {"format": 1, "rank": [0, 2], "share": [0, 1], "buckets": []}
    state = Int4State(compression="int4")
    state.load_state_dict(saved)
    other = copy.deepcopy(state)
    assert (other.compression, other.state_dict()) == ("int4", saved)


def test_one_rank_keeps_its_gradient(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(100, 1, bias=False))
        model.register_comm_hook(Int4State(compression="int4"), int4_hook)
        for step in range(3):
            inputs = torch.linspace(-1, step, 100)
            model.zero_grad()
            model(inputs).backward()
            assert torch.equal(model.module.weight.grad[0], inputs)
        # PyTorch can deadlock if a model is the last owner of a Gloo group, with or without a hook.
        del model
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("has_raised", [False, True])
@pytest.mark.parametrize("has_destroyed", [False, True])
def test_only_a_rank_that_ends_in_order_waits_for_the_others_at_exit(monkeypatch, has_raised, has_destroyed):
    monkeypatch.setattr(dist, "is_initialized", lambda: not has_destroyed)
    monkeypatch.setattr(sys, "last_value", OSError(), raising=False)
    if not has_raised:
        monkeypatch.delattr(sys, "last_value")
    subgroups = Mock()
    close_at_exit(subgroups)
    assert subgroups.shutdown.called == (has_destroyed and not has_raised)


@pytest.mark.parametrize(
    ("is_packed", "other", "ending"),
    [
        (True, 0.5, "16 bits would take about 600.0 ms."),
        (True, 0.11, "16 bits would take about 210.0 ms. 4 bits do not pay here, so widen."),
        (False, 0.02, "4 bits would take about 120.0 ms. To use them, narrow."),
        (False, 0.09, "4 bits would take about 190.0 ms."),
    ],
)
def test_the_payoff_advises_a_change_only_if_it_is_due(is_packed, other, ending):
    line = payoff.describe(payoff.Estimate(2e9, is_packed, 0.1, other), 0.8, 0.2, payoff.Advice("widen", "narrow"))
    assert "at 2.0 Gbit/s. Of a step's 1000.0 ms" in line
    assert line.endswith(f"takes 200.0 ms; one in {ending}")


def test_4_bits_are_not_advised_for_a_few_milliseconds():
    estimate = payoff.Estimate(2e7, is_packed=False, own=0.004, other=0.001)
    assert "narrow" not in payoff.describe(estimate, 0.001, 0.004, payoff.Advice("widen", "narrow"))


def test_watching_for_lbfgs_does_not_break_a_compiled_step():
    Int4State()
    weight = torch.nn.Parameter(torch.zeros(1))
    weight.grad = torch.ones(1)
    optimizer = torch.optim.SGD([weight], lr=1)
    assert torch._dynamo.explain(lambda: optimizer.step())().graph_count == 1
    assert weight.item() == -1
