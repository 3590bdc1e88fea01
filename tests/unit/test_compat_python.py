"""Python programs of release 0c97a42 do what they did, with one warning for each old spelling."""

from __future__ import annotations

import dataclasses
import inspect
import pickle
import subprocess
import sys
import warnings

import numpy as np
import pytest
import torch

from hvd_gossip import compression, graphs, tasks
from hvd_gossip.algorithms import ALGORITHMS, Capabilities, Requirements, Solo, algorithm
from hvd_gossip.compat.warning import warn_renamed
from hvd_gossip.dbench import ranking, statistics
from hvd_gossip.train import TrainConfig

with warnings.catch_warnings():
    warnings.simplefilter("ignore", FutureWarning)
    from released import program_0c97a42 as program

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning")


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


@pytest.mark.parametrize(
    ("use", "new"),
    [
        (lambda: graphs.Static, "StaticSchedule"),
        (lambda: graphs.plan, "recommend"),
        (lambda: graphs.ring(4).edges, "edge_key"),
        (lambda: graphs.periodic(4, every=2), "period"),
        (lambda: graphs.GRAPHS["periodic"](4, graph="ring"), "base"),
        (lambda: tasks.Recipe(rate=0.1).rate, "lr"),
        (lambda: ALGORITHMS.get("every"), "periodic_gossip"),
        (lambda: Solo().skips, "allows_local_steps"),
    ],
)
def test_one_warning_names_the_new_spelling_at_the_users_line(use, new):
    warn_renamed.cache_clear()
    with pytest.warns(FutureWarning, match=new) as caught:
        use(), use()
    assert [warning.filename for warning in caught] == [__file__]


def test_old_modules_are_the_new_ones():
    from hvd_gossip.comm.compress.base import Compressor

    from hvd_gossip.comm import compress

    assert compress is compression
    assert Compressor is compression.Compressor
    assert compression.__spec__.name == "hvd_gossip.compression"


def test_the_package_imports_nothing_heavy_and_finds_its_modules():
    code = "import sys, hvd_gossip as h; assert 'numpy' not in sys.modules; h.graphs.ring, h.dispersion, h.__version__"
    subprocess.run([sys.executable, "-c", code], check=True, capture_output=True)


def test_mistakes_stay_mistakes():
    assert not hasattr(graphs, "Statik")
    assert "every" in ALGORITHMS and "every" not in list(ALGORITHMS) and "evry" not in ALGORITHMS
    with pytest.raises(TypeError, match="both lr and its old name rate"):
        tasks.Recipe(lr=0.1, rate=0.2)
    with pytest.raises(TypeError, match="rat"):
        tasks.Recipe(rat=0.1)
    with pytest.raises(TypeError, match="per_sample"):
        tasks.Metric("error")
    with pytest.raises(dataclasses.FrozenInstanceError):
        tasks.Recipe().rate = 1


def test_fields_are_given_read_written_and_replaced():
    config = TrainConfig(wire="bf16")
    config.allreduce, config.rate.base = "mpi", 0.5
    assert (config.compression, config.allreduce_backend, config.lr.base) == ("bf16", "mpi", 0.5)
    assert dataclasses.replace(config, wire="fp16").compression == "fp16"
    assert tasks.Metric("error", of=torch.sub).per_sample is torch.sub
    assert graphs.describe(graphs.ring(4), parameters=10, wire_bytes=2).bytes_per_step == 40


def test_positions_of_both_releases():
    first = ("digits", None, "ring", "dpsgd", "mpi", "none", False, None)
    assert TrainConfig(*first, 5, 7) == TrainConfig(*first, norms_every=5, probe_every=7)
    assert TrainConfig(*first, "continue").on_failure == "continue"


def test_pickle():
    for thing in (graphs.periodic, graphs.describe, graphs.GRAPHS["periodic"], ALGORITHMS["every"], TrainConfig()):
        assert pickle.loads(pickle.dumps(thing)) == thing
    old = pickle.dumps(tasks.Recipe(lr=0.7), protocol=0).replace(b"Vlr\n", b"Vrate\n")
    assert b"rate" in old and pickle.loads(old).lr == 0.7


def test_flags_of_classes_mixins_properties_and_instances_count():
    class Mixin:
        symmetric = between_ranks = True

    class Own(Mixin, ALGORITHMS["dpsgd"]):
        @property
        def mixes_last(self):
            return not super().mixes_last

    own = Own()
    assert own.requirements == Requirements(symmetric=True)
    assert own.capabilities == Capabilities(
        allows_local_steps=True, mixes_parameters=True, supports_groups=False, averages_every_step=True
    )
    own.symmetric, own.static = False, True
    assert own.requirements == Requirements(static=True)
    assert algorithm("dpsgd").requirements == Requirements()


@pytest.mark.filterwarnings("error::FutureWarning")
def test_newer_subclasses_keep_old_words_as_their_own():
    warn_renamed.cache_clear()

    @dataclasses.dataclass
    class Repeated(Solo):
        rounds: int
        skips: int

        def gradient(self, x):
            return x

    class Declared(Solo):
        requirements = Requirements()
        static = True

    own = Repeated(3, 0)
    assert (own.rounds, own.skips, own.round_of(5), own.capabilities) == (3, 0, 5, Solo.capabilities)
    assert Repeated.transform_gradient is Solo.transform_gradient
    assert not Declared().requirements.static
    inspect.getmembers(graphs.Topology)


def test_an_own_compressor_that_is_no_contraction_is_refused():
    class Own(compression.Sign):
        contraction = False

    with pytest.raises(ValueError):
        compression.ErrorFeedback(Own())


def test_states_of_feedback():
    feedback = compression.ErrorFeedback("top_k:fraction=0.5")
    feedback.load(state={"residual": torch.tensor([0.0, 3.0])})
    feedback.encode(torch.tensor([2.0, 1.0]), 0)
    assert feedback.state()["residual"].tolist() == [2.0, 0.0]
    assert feedback.compressor.count(10) == 5
    graph = graphs.ada_feedback(16, target=0.01, of="consensus_distance")
    graph.load_state_dict([[0, 2, float("nan"), "the start"], [1, 4, 0.05, "above"]])
    assert (graph.of, graph.neighbours(1), graph.decide(2, 0.05).k) == ("consensus_distance", 4, 8)


def test_a_topology_draws_itself(tmp_path):
    assert program.LazyRing(4, 0.5).draw(tmp_path / "ring.png").exists()


def test_plan_ranks_by_the_time_to_consensus():
    choices, left_out = graphs.plan(6, 1e6, 3, links={"between": graphs.Machine().inside})
    assert [choice.seconds for choice in choices] == sorted(choice.rounds * choice.step.seconds for choice in choices)
    assert "hierarchical:groups=2" in [choice.graph for choice in choices]
    assert "hypercube" in left_out


def test_statistics():
    ((one, other, difference, p, significant),) = statistics.differences({"a": [1, 2, 3], "b": [5, 6, 7], "c": [1]})
    assert (one, other, difference.estimate, round(p, 4), significant) == ("a", "b", -4, 0.008, True)
    assert ranking.agreement(np.array([[1.0, 1], [2, 2], [3, 3]])).concordance == pytest.approx(1)
