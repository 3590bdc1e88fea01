"""What the ranks do after each possible vote."""

from itertools import product

import pytest

from hvd_gossip.mean_gradients.agreement import Action, Flags, Intent, Tally, decide, may_leave

TALLIES = [Tally(Flags(*bits[2:]), *bits[:2]) for bits in product([False, True], repeat=2 + len(Flags._fields))]


@pytest.mark.parametrize(
    ("tally", "action"),
    [
        (Tally(), Action.KEEP),
        (Tally(Flags(holds_mean=True)), Action.KEEP),
        (Tally(Flags(holds_mean=True), means_differ=True), Action.AVERAGE_EDITS),
        (Tally(Flags(has_own=True, holds_mean=True), means_differ=True), Action.AVERAGE),
        (Tally(Flags(holds_mean=True, asks_to_compare=True)), Action.COMPARE),
        (Tally(Flags(has_own=True, holds_mean=True, asks_to_compare=True)), Action.AVERAGE),
        (Tally(Flags(has_own=True, has_discarded=True)), Action.AVERAGE),
        (Tally(Flags(has_own=True), scales_differ=True), Action.UNSCALE),
        (Tally(Flags(has_own=True, has_discarded=True, holds_mean=True), scales_differ=True), Action.DROP),
    ],
)
def test_a_tally_decides_the_action(tally, action):
    assert decide(tally) is action


def test_ranks_step_only_together_and_with_the_same_gradient():
    final = [tally for tally in TALLIES if may_leave(tally, Intent.STEP)]
    assert Tally() in final
    for tally in final:
        assert not (tally.anyone.is_before_step or tally.scales_differ)
        assert (decide(tally) is Action.KEEP) != (tally.anyone.has_own or tally.means_differ)


def test_only_a_rank_that_reads_leaves_with_a_tentative_mean():
    tentative = [t for t in TALLIES if t.anyone.reads and t.anyone.is_before_step and decide(t) is Action.AVERAGE]
    assert {intent for tally in tentative for intent in Intent if may_leave(tally, intent)} == {Intent.READ}
