"""Ada's graphs in a plain loop: they follow the epoch, or a warning says why they do not."""

from __future__ import annotations

import warnings
from contextlib import contextmanager

import pytest
import torch

from hvd_gossip import graphs, torch as hvd
from hvd_gossip.algorithms.graph_progress import GraphProgress
from hvd_gossip.graphs import FunctionSchedule

pytestmark = pytest.mark.usefixtures("initialized")
ON_FOUR_RANKS = pytest.mark.ranks(4, reason="fewer ranks have a single lattice, and the imports take long")


class Listener(torch.nn.Module):
    """Each rank steps from zero to its own unit vector, so that the average shows its number of neighbors."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(hvd.size()))
        self.heard = []

    def forward(self, input_ids=None):
        return {"loss": -self.weight[hvd.rank()]}

    def clear(self):
        self.weight.data.zero_()

    def listen(self):
        self.heard.append(int((self.weight > 0).sum()) - 1)


@contextmanager
def graph_warnings():
    """Yield a list that afterwards holds the warnings about graphs."""
    messages = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", "graph '")
        yield messages
    messages += [text for warning in caught if (text := str(warning.message)).startswith("graph '")]


def check_warning(messages, expected, is_everywhere=False):
    """Check that rank 0 has warned once, or not at all for None. With 2 or 3 ranks no lattice can change."""
    if hvd.size() < 4:
        expected = "Ada needs at least 4 replicas" if hvd.size() > 1 else None
        is_everywhere = False
    is_due = expected is not None and (is_everywhere or hvd.rank() == 0)
    assert [expected in message for message in messages] == [True] * is_due, messages


def dense_then_ring(dense, ring):
    """Return the neighbors in this many steps on the complete graph, and then on the ring."""
    return [hvd.size() - 1] * dense + [min(2, hvd.size() - 1)] * ring


def distributed(model, graph, **options):
    return hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0), graph=graph, **options)


def train(graph, before_epoch=lambda optimizer, epoch: optimizer.set_epoch(epoch), **options):
    """Return the neighbors in two epochs of two steps, and the warnings."""
    model = Listener()
    optimizer = distributed(model, graph, **options)
    with graph_warnings() as messages:
        for epoch in range(2):
            before_epoch(optimizer, epoch)
            for _ in range(2):
                model.clear()
                optimizer.zero_grad()
                model()["loss"].backward()
                optimizer.step()
                model.listen()
    return model.heard, messages


def no_epoch(optimizer, epoch):
    pass


def dense(options=""):
    return f"ada:k0={max(2, hvd.size() - 1)},over=2{options}"


def test_a_graph_that_gets_its_epochs_changes_without_a_warning():
    heard, messages = train(dense())
    assert heard == dense_then_ring(2, 2)
    check_warning(messages, None)


def test_rounds_need_no_epoch():
    heard, messages = train(dense(",by=round"), no_epoch)
    assert heard == dense_then_ring(1, 3)
    check_warning(messages, None)


@pytest.mark.parametrize(("weights", "algorithm"), [("", "auto"), (",weights=lazy", "auto"), ("", "push_sum")])
def test_each_rank_warns_of_a_missing_epoch(weights, algorithm):
    heard, messages = train(dense(weights), no_epoch, algorithm=algorithm)
    assert heard == dense_then_ring(4, 0)
    check_warning(messages, "Call optimizer.set_epoch(epoch) on all ranks", is_everywhere=True)


def test_a_graph_that_is_set_later_is_watched():
    def switch(optimizer, epoch):
        if epoch == 1:
            optimizer.set_graph(graphs.schedule(dense(), hvd.size()))

    heard, messages = train("ring", switch)
    assert heard == dense_then_ring(2, 2)[::-1]
    check_warning(messages, "Call optimizer.set_epoch(epoch) on all ranks", is_everywhere=True)


def test_ada_without_options_stays_a_ring_and_names_the_spec_to_write():
    heard, messages = train("ada")
    assert heard == dense_then_ring(0, 4)
    check_warning(messages, f'keeps 2 neighbors. Use graph="ada:k0={hvd.size() - 1},over=E"')


def test_many_ranks_are_told_of_both_the_epoch_and_the_spec():
    with pytest.warns(UserWarning, match='set_epoch.* takes 100 epochs, so use graph="ada:k0=95,over=E"'):
        GraphProgress("ada", is_first=True).check_step(graphs.ada(96), epoch=0)


def test_feedback_warns_without_decisions():
    heard, messages = train("ada_feedback:target=1")
    assert heard == dense_then_ring(0, 4)
    check_warning(messages, "call schedule.decide(epoch, measured)")


@pytest.mark.parametrize("algorithm", ["auto", "push_sum"])
def test_feedback_follows_the_script(algorithm):
    schedule = graphs.ada_feedback(hvd.size(), target=1.0)

    def decide(optimizer, epoch):
        optimizer.set_epoch(epoch)
        if epoch:
            schedule.decide(epoch, 9.0)

    heard, messages = train(schedule, decide, algorithm=algorithm)
    assert heard[2:] == [min(4, hvd.size() - 1)] * 2
    check_warning(messages, None)


def test_a_custom_schedule_is_asked_only_for_the_epochs_that_it_is_given():
    epochs = set()

    def ring(round, epoch):
        epochs.add(epoch)
        return graphs.ring(hvd.size())

    _, messages = train(FunctionSchedule("ada", hvd.size(), ring), no_epoch)
    assert (epochs, messages) == ({0}, [])
