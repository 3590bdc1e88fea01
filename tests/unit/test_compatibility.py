"""The table of what combines with what, and those who read it."""

import importlib.util
import warnings
from functools import partial
from itertools import combinations
from pathlib import Path

import pytest
import torch
from algorithm_entries import ENTRIES
from option_pairs import cases, graph_for, is_from_table

from hvd_gossip.algorithms import ALGORITHMS, Solo, algorithm
from hvd_gossip.algorithms.compatibility import (
    RULES,
    Effect,
    Options,
    allreduce_backend_of,
    check_options,
    option_warnings,
    runs_in_background,
    why_mpi_only,
)
from hvd_gossip.algorithms.method_choice import Request, choose_method
from hvd_gossip.sim import Simulator
from hvd_gossip.sim.compute_times import ComputeTimes
from hvd_gossip.sim.event_simulator import EventSimulator
from hvd_gossip.train import TrainConfig
from hvd_gossip.train.setup import build, build_method

LATE = ["dasgd", "delay_by_one", "diloco:delay=1", "noloco:delay=1", "push_sum:stale=true"]
SIMULATED = [
    {"compression": torch.float16},
    {"group_size": 1},
    {"group_size": 2},
    {"uneven": True},
    {"optimizer": partial(torch.optim.SGD, momentum=0.9)},
    {"optimizer": torch.optim.Adafactor},
    {"optimizer": torch.optim.LBFGS},
]


def test_every_message_can_be_printed():
    for rule in RULES:
        assert "{" not in rule.message.format(name="dpsgd", options=Options())


@pytest.mark.parametrize("spec", LATE)
def test_late_averages_run_in_the_background_or_warn(spec):
    method = algorithm(spec)
    assert runs_in_background(method, Options())
    assert option_warnings(method, Options()) == []
    for overlap in (False, True):
        options = Options(on_failure=True, overlap=overlap)
        assert not runs_in_background(method, options)
        assert ["do not overlap" in message for message in option_warnings(method, options)] == [True]


def trained_on(graph, spec):
    """Return the states of replicas with batch normalization after some steps of Adam with the gain."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2))
    method = algorithm(spec)
    method.uses_gain = True
    sim = Simulator(model, 6, partial(torch.optim.Adam, lr=0.01), graph=graph, algorithm=method)
    for _ in range(7):
        sim.step((torch.randn(6, 8, 3), torch.randint(2, (6, 8))))
    return torch.cat([buffer.flatten() for buffer in sim.buffers])


@pytest.mark.sampled(3)
@pytest.mark.parametrize("spec", ENTRIES)
def test_a_graph_gives_a_warning_exactly_if_it_has_no_effect(spec):
    has_no_effect = torch.equal(trained_on("ring:weights=lazy", spec), trained_on("complete", spec))
    messages = option_warnings(algorithm(spec), Options(graph=True))
    assert ["`graph` has no effect" in message for message in messages] == [True] * has_no_effect


@pytest.mark.parametrize("spec", ["own", "periodic_gossip:period=2,base=own"])
def test_a_subclass_that_adds_an_average_keeps_its_graph(monkeypatch, spec):
    class Mixing(Solo):
        def step(self, x, local, mixer, state):
            mixer.mix(x)
            return super().step(x, local, mixer, state)

    monkeypatch.setitem(ALGORITHMS, "own", Mixing)
    assert option_warnings(algorithm(spec), Options(graph=True)) == []
    assert build(TrainConfig(algorithm=spec, graph="ring"), 4).has_graph


def test_only_mpi_carries_what_needs_a_thread_or_survives_a_rank():
    assert why_mpi_only(algorithm("dpsgd"), Options(overlap=True)) is None
    assert "second thread" in why_mpi_only(algorithm("adpsgd"), Options())
    assert "second thread" in why_mpi_only(choose_method(Request(fit_to_link=True)).algorithm, Options())
    assert "failed ranks" in why_mpi_only(algorithm("dpsgd"), Options(on_failure=True))


@pytest.mark.parametrize("spec", ["allreduce", "gossip:delay=true", "choco", "push_sum:stale=true"])
def test_the_trainer_and_the_simulator_refuse_with_the_same_words(spec):
    def simulate():
        Simulator(torch.nn.Linear(2, 2), 4, lambda p: torch.optim.SGD(p, lr=0.1), algorithm=spec, group_size=2)

    messages = set()
    for call in (simulate, lambda: build_method(TrainConfig(algorithm=spec, group_size="2"), 4)):
        with pytest.raises(ValueError, match="`group_size` cannot be combined with algorithm") as error:
            call()
        messages.add(str(error.value))
    assert len(messages) == 1


def simulate(spec, optimizer=torch.optim.SGD, uneven=False, **options):
    is_asynchronous = algorithm(spec).asynchronous
    options |= {"algorithm": spec, "graph": graph_for(spec), "uneven": uneven or is_asynchronous}
    sim = Simulator(torch.nn.Linear(2, 2), 4, partial(optimizer, lr=0.1), **options)
    batch = torch.ones(1, 2), torch.zeros(1, dtype=torch.int64)
    if is_asynchronous:
        EventSimulator(sim, lambda rank: batch, ComputeTimes(4)).run(8)
        return
    for _ in range(2):
        sim.step([batch] * 4)


def test_only_the_table_refuses_a_combination_in_the_simulator(request):
    missing = []
    for spec, options in cases(SIMULATED, 1 if request.config.option.exhaustive else 11):
        try:
            with warnings.catch_warnings(action="ignore"):
                simulate(spec, **options)
        except ValueError as error:
            if not is_from_table(error):
                missing.append((spec, options, str(error)))
    assert missing == []


def test_the_trainer_refuses_16_bits_with_the_allreduce_of_mpi_before_it_loads_data():
    with pytest.raises(ValueError, match="MPI cannot sum 16-bit floats"):
        build_method(TrainConfig(algorithm="allreduce", allreduce_backend="mpi", compression="fp16"), 4)
    # This can be simulated, or run on a single rank.
    build_method(TrainConfig(algorithm="allreduce", allreduce_backend="horovod", on_failure="continue"), 4)


@pytest.mark.parametrize("option", ["process_set", "is_sharded"])
def test_mpi_replaces_horovod_among_some_of_the_ranks(option):
    method = algorithm("allreduce")
    options = Options(allreduce_backend="horovod", **{option: True})
    assert allreduce_backend_of(method, options) == "mpi"
    with pytest.raises(ValueError, match="where MPI replaces Horovod"):
        check_options(method, options._replace(compression=torch.float16))
    check_options(method, options._replace(compression=torch.float16, allreduce_backend="gloo"))


def test_the_manual_shows_every_refusal():
    pytest.importorskip("sphinx")
    path = Path(__file__).parents[2] / "docs" / "_extensions" / "compatibility.py"
    spec = importlib.util.spec_from_file_location("compatibility_tables", path)
    tables = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(tables)
    features = [Options(), *tables.FEATURES.values(), *tables.COLUMNS.values()]
    shown = [tables.combine(first, second) for first, second in combinations(features, 2)]
    methods = tables.methods().values()
    errors = [rule for rule in RULES if rule.effect is Effect.ERROR]
    unseen = [rule for rule in errors if not any(rule.applies(a, options) for options in shown for a in methods)]
    # One rule rejects a value, which needs no second option, and one concerns only the algorithms of users.
    assert [rule.message[:26] for rule in unseen] == ["`compression` must be none", "An optimizer with momentum"]
    assert ["``on_failure``", "``process_set``", "all"] in tables.conflicts()
