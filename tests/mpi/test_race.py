"""Races: who trains beside whom, and when a method stops."""

import pytest

from hvd_gossip.bench import methods, race
from hvd_gossip.bench.options import BenchConfig


@pytest.fixture
def events(monkeypatch):
    found = []
    monkeypatch.setattr(race.horovod, "stop", lambda: found.append("Horovod stops"))
    return found


def race_of(here, **options):
    return race.Race(here, BenchConfig(task="digits", model="mlp", batch_size=4, target=1.0, **options))


def test_a_method_that_polls_exists_only_while_no_other_one_trains(here, events):
    def recorded(name):
        def method(model, local):
            events.append(f"{name} begins")
            return methods.alone(model, local)._replace(free=lambda: events.append(f"{name} ends"))

        return method

    race_of(here, seconds=0.01).run({name: recorded(name) for name in ("Horovod", "a", "gossip AD-PSGD", "b")}, 1)
    assert events[:3] == ["Horovod stops", "a begins", "b begins"] and set(events[3:5]) == {"a ends", "b ends"}
    assert events[5:] == ["Horovod begins", "Horovod ends", "gossip AD-PSGD begins", "gossip AD-PSGD ends"]


def test_a_method_that_has_diverged_gets_no_more_turns(here, events):
    (diverging := race_of(here, seconds=60, lr=1e30)).run({"alone": methods.alone}, 1)
    [curve] = diverging.curves["alone"]
    assert curve.seconds_to_target is None and len(curve.steps) <= 2


def test_rank_0_announces_each_schedule(here, events, caplog):
    race_of(here, steps=[2, 3]).run({"alone": methods.alone}, seed=1)
    expected = [f"training alone with a schedule of {steps} steps" for steps in (2, 3)]
    assert caplog.messages == (expected if here.rank == 0 else [])
