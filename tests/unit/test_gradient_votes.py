"""The mistakes that a vote reveals, and the stamps from which a rank votes."""

import pytest
import torch

from hvd_gossip.mean_gradients.stamps import ASSIGNED, REMOVED, Changes, Stamps
from hvd_gossip.mean_gradients.votes import Flags, Mistake, find_mistake


@pytest.mark.parametrize(
    ("flags", "mistake"),
    [
        ("", None),
        ("holds_mean has_touched", None),
        ("has_own ends_pass adds_to_mean", None),
        ("has_own ends_pass has_touched has_discarded", None),
        ("has_own holds_mean adds_to_mean", None),
        ("has_own holds_mean ends_pass", Mistake.UNEVEN_PASSES),
        ("has_own holds_mean has_touched", Mistake.UNEVEN_PASSES),
        ("holds_mean has_touched has_discarded", Mistake.UNEVEN_DISCARD),
        ("has_own ends_pass adds_to_mean has_touched has_discarded", Mistake.UNEVEN_DISCARD),
    ],
)
def test_the_flags_of_all_ranks_show_a_mistake(flags, mistake):
    assert find_mistake(Flags(**dict.fromkeys(flags.split(), True))) is mistake


def test_stamps_tell_writes_from_removed_and_assigned_gradients():
    parameters = [torch.nn.Parameter(torch.ones(2)) for _ in range(5)]
    sum(parameters[:4]).sum().backward()
    stamps = Stamps(parameters)
    assert stamps.compare() == Changes((0,) * 5)
    parameters[0].grad.mul_(2).add_(1)
    parameters[1].grad = None
    parameters[2].grad = torch.ones(2)
    assert stamps.compare() == Changes((2, REMOVED, ASSIGNED, 0, 0))
    assert [stamps.cover([parameter]) for parameter in parameters] == [True, False, False, True, False]
    parameters[0].grad = parameters[3].grad = None
    assert stamps.compare().are_gone
