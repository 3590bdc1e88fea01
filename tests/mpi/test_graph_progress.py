"""Ada's graphs in a plain loop: they follow the epoch, or the first step says what they lack."""

from __future__ import annotations

import warnings
from contextlib import contextmanager

import pytest
import torch

from hvd_gossip import graphs, torch as hvd
from hvd_gossip.graphs import FunctionSchedule

pytestmark = [pytest.mark.usefixtures("initialized"), pytest.mark.some_on_four_ranks]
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


def check_warning(messages, expected):
    """Check that rank 0 has warned once, or not at all for None. With 2 or 3 ranks no lattice can change."""
    if hvd.size() < 4:
        expected = "Ada needs at least 4 replicas" if hvd.size() > 1 else None
    is_due = expected is not None and hvd.rank() == 0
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
    return f"ada:k0=dense,over=2{options}"


def test_a_graph_that_gets_its_epochs_changes_without_a_warning():
    heard, messages = train(dense())
    assert heard == dense_then_ring(2, 2)
    check_warning(messages, None)


def test_rounds_need_no_epoch():
    heard, messages = train(dense(",by=round"), no_epoch)
    assert heard == dense_then_ring(1, 3)
    check_warning(messages, None)


@pytest.mark.parametrize(
    ("weights", "algorithm"), [("", "auto"), (",weights=lazy", "auto"), ("", "push_sum"), ("", "adpsgd")]
)
def test_a_missing_epoch_stops_the_first_step(weights, algorithm):
    model = Listener()
    optimizer = distributed(model, dense(weights), algorithm=algorithm)
    model()["loss"].backward()
    with pytest.raises(ValueError, match=r"has not been given one. Call optimizer.set_epoch\(epoch\) on all ranks"):
        optimizer.step()
    assert not model.weight.any()
    optimizer.set_epoch(0)
    with graph_warnings():
        optimizer.step()
    assert optimizer.gossip.step_count == 1


def test_all_ranks_stop_if_one_sets_no_epoch():
    def on_others(optimizer, epoch):
        if hvd.rank():
            optimizer.set_epoch(epoch)

    with pytest.raises(ValueError, match="has not been given one" + r".*\(on rank 0\)" * (hvd.size() > 1)):
        train(dense(), on_others)


def test_a_custom_schedule_can_demand_the_epoch():
    ring = graphs.ring(hvd.size())
    with pytest.raises(ValueError, match="graph 'own' changes with the epoch"):
        train(FunctionSchedule("own", hvd.size(), lambda round, epoch: ring, by="epoch"), no_epoch)


def test_a_graph_that_is_set_later_is_checked():
    def switch(optimizer, epoch):
        if epoch == 1:
            optimizer.set_graph(graphs.schedule(dense(), hvd.size()))

    with pytest.raises(ValueError, match="has not been given one"):
        train("ring", switch)


@pytest.mark.parametrize("graph", ["ada", "ada:weights=lazy", "ada:by=round", graphs.ada])
@pytest.mark.parametrize("is_set_later", [False, True])
def test_ada_without_a_length_is_refused(graph, is_set_later):
    graph = graph(hvd.size()) if callable(graph) else graph

    def switch(optimizer, epoch):
        optimizer.set_epoch(epoch)
        if epoch and is_set_later:
            optimizer.set_graph(graph)

    with pytest.raises(ValueError, match='needs the length of the run. Use graph="ada:k0=dense,over=EPOCHS"'):
        train("ring" if is_set_later else graph, switch)


@pytest.mark.parametrize("graph", ["ada", "periodic:base=ada", "hierarchical:outer=ada"])
def test_ada_is_no_static_graph(graph):
    with pytest.raises(ValueError, match="ada:k0=dense,over=EPOCHS"):
        hvd.set_topology(graph)


def test_a_graph_that_cannot_change_gets_a_warning():
    heard, messages = train("ada:k0=2")
    assert heard == dense_then_ring(0, 4)
    check_warning(messages, 'keeps 2 neighbors. Use graph="ada:k0=dense,over=EPOCHS"')


@pytest.mark.parametrize(("is_named", "last_epoch"), [(True, 0), (False, 1)])
def test_feedback_without_measurements_is_refused(is_named, last_epoch):
    epochs = []

    def note(optimizer, epoch):
        optimizer.set_epoch(epoch)
        epochs.append(epoch)

    with pytest.raises(ValueError, match=r"needs measurements.*call schedule.decide\(epoch, measured\)"):
        train("ada_feedback:target=1" if is_named else graphs.ada_feedback(hvd.size(), 1.0), note)
    assert epochs[-1] == last_epoch


@ON_FOUR_RANKS
def test_ranks_that_decide_differently_are_refused():
    schedule = graphs.ada_feedback(hvd.size(), target=1.0)

    def decide(optimizer, epoch):
        optimizer.set_epoch(epoch)
        if epoch:
            schedule.decide(epoch, 9.0 * hvd.rank())

    with pytest.raises(ValueError, match="differs between ranks in epoch 1"):
        train(schedule, decide)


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
