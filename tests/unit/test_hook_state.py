"""The state of the hooks in a single process."""

import copy

import pytest
import torch
import torch.distributed as dist

from hvd_gossip.ddp import Int4State, int4_hook


def test_unknown_arguments_are_refused():
    with pytest.raises(ValueError, match='compression must be "auto" or "int4", but got \'fp16\''):
        Int4State(compression="fp16")
    with pytest.raises(TypeError, match="but got str. Did you mean `compression=`"):
        Int4State("int4")
    with pytest.raises(TypeError, match=r"Expected the result of Int4State.state_dict\(\), but got str"):
        Int4State().load_state_dict("hook.pt")


@pytest.mark.parametrize(
    "state", [{"state": {}, "param_groups": []}, {"format": 2, "rank": 0, "share": 0, "buckets": 0}]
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
