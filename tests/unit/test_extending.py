"""Methods of one's own: the manual's page, the examples, and the checks that refuse wrong ones."""

from __future__ import annotations

import random
import re
import textwrap

import pytest
import torch
from extending import FILES, METHODS, manual_code, registered
from mistaken_methods import MISTAKES, Caching, FirstHalf, HidingItsGraph, Noisy, UsingCopies

from hvd_gossip import compression, graphs
from hvd_gossip.algorithms import Algorithm, Capabilities, algorithm
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.periodic import PeriodicGossip
from hvd_gossip.algorithms.quantities import quantity_entries
from hvd_gossip.algorithms.trial import check_algorithm
from hvd_gossip.cli.main import main
from hvd_gossip.dbench import experiment_file
from hvd_gossip.graphs.resized import resized
from hvd_gossip.sim import Simulator
from hvd_gossip.train import setup
from hvd_gossip.train.neighbors import count_neighbors
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records import log


@pytest.fixture(autouse=True)
def names():
    with registered():
        yield


def simulator(method, graph="ring", n=4, lr=0.1, momentum=0.0, width=3):
    def sgd(parameters):
        return torch.optim.SGD(parameters, lr=lr, momentum=momentum)

    def loss(model, inputs):
        return model(inputs).sum()

    return Simulator(torch.nn.Linear(width, 1, bias=False), n, sgd, loss, graph=graph, algorithm=method)


def test_the_examples_are_short():
    assert all(len((METHODS / name).read_text().splitlines()) < 60 for name in FILES)


def test_the_experiments_of_the_page_and_of_the_examples_are_valid(tmp_path, monkeypatch):
    page = (METHODS.parents[2] / "docs" / "extending.rst").read_text()
    (tmp_path / "mine.yaml").write_text(textwrap.dedent(re.search(r"code-block:: yaml\n\n((?: {4}.*\n)+)", page)[1]))
    (tmp_path / "my_gossip.py").write_text(manual_code())
    (tmp_path / "mpi_scripts").symlink_to(METHODS.parents[1])
    monkeypatch.chdir(tmp_path)
    assert len(experiment_file.read(tmp_path / "mine.yaml").settings("squeezed")) == 3
    assert len(experiment_file.read(METHODS / "compare.yaml").implementations) == 12


def test_the_compressor_is_a_contraction():
    int8 = compression.compressor("int8")
    for dtype in (torch.float32, torch.bfloat16, torch.float64):
        x = torch.randn(999, generator=torch.Generator().manual_seed(1)).to(dtype)
        decoded = int8.decode(int8.encode(x, 0), torch.empty_like(x), 0)
        assert (x - decoded).norm() < 0.02 * x.norm()
    assert not int8.decode(int8.encode(torch.zeros(3), 0), torch.empty(3), 0).any()


def test_signs_are_billed_as_signs():
    sim = simulator("deep_squeeze", width=8000)
    sim.step((torch.ones(4, 1, 8000),))
    assert sim.traffic.bytes == 2 * compression.compressor("sign").nbytes(8000, torch.float32) < 2100


def test_relay_sgd_follows_its_paper():
    """A model that is h hops away arrives h - 1 steps late, and counts as much as any other."""
    sim = simulator("relay_sgd", "binary_tree", n=7, lr=1.0, width=1)
    hops = torch.ones(7, 7).long() * 9
    adjacency = torch.tensor(graphs.binary_tree(7).matrix().toarray() > 0).float()
    for power in reversed(range(5)):
        hops[adjacency.matrix_power(power) > 0] = power
    updated = []
    for step, gradients in enumerate(torch.randn(6, 7, generator=torch.Generator().manual_seed(0))):
        updated.append(sim.buffers[0][:, 0] - gradients)
        sim.step((gradients.view(7, 1, 1),))
        for rank, ages in enumerate((hops - 1).clamp(min=0).tolist()):
            arrived = [updated[step - age][other] for other, age in enumerate(ages) if age <= step]
            torch.testing.assert_close(sim.buffers[0][rank, 0], sum(arrived) / len(arrived))
    with pytest.raises(ValueError, match="needs a tree"):
        simulator("relay_sgd", "ring")


def test_clipped_gossip_limits_the_pull_of_an_attacker_and_is_dpsgd_without_a_limit():
    def after_a_step(method):
        torch.manual_seed(0)
        sim = simulator(method)
        sim.step((torch.arange(12.0).view(4, 1, 3) / 100,))
        return sim

    expected = after_a_step("dpsgd").buffers[0]
    torch.testing.assert_close(after_a_step("clipped_gossip:tau=inf").buffers[0], expected)
    attacked = after_a_step("clipped_gossip:tau=0.3,attackers=1,sigma=1000")
    distances = (attacked.buffers[0] - expected).norm(dim=1)
    assert distances[2] < 1e-6 < distances[1] < 0.11
    assert quantity_entries(attacked.quantities.state_dict(), [0]) == {"method/clipped fraction": pytest.approx(1 / 3)}


class Custom(Algorithm):
    def __init__(self, change):
        self.change = change

    def step(self, x, local, mixer, state):
        local.update()
        before = x[0].clone()
        mixer.mix(x)
        x[0].copy_(self.change(x[0], before, local, mixer))


def global_mean(x, mixer):
    mean = x.clone()
    mixer.allreduce_mean([mean])
    return mean


@pytest.mark.parametrize(
    "change",
    [
        lambda x, old, *_: old + (x - old) * (0.05 / (x - old).norm()).clamp(max=1),
        lambda x, old, *_: old + (x - old) * (500 / (x - old).norm()).clamp(max=1),
        lambda x, *_: x - x.mean(),
        lambda x, *_: x / x.abs().max(),
        lambda x, *_: x + 1e-2 * float(x.flatten()[0]),
        lambda x, _, local, mixer: x / x.norm() if local.step_index == 99 else x,
        lambda x, _, local, mixer: global_mean(x / x.norm(), mixer),
        lambda x, old, _, mixer: global_mean(x, mixer) if (x - old).norm() > 30 else x,
    ],
)
def test_an_algorithm_that_combines_rows_is_refused(change):
    with pytest.raises(ValueError, match=r"cannot be simulated.*local\.norm"):
        simulator(Custom(change))


@pytest.mark.parametrize(
    "change",
    [
        lambda x, old, local, _: old + (x - old) * (0.05 / local.norm([x - old])).clamp(max=1),
        lambda x, *_: x - x.mean(dim=-1, keepdim=True),
        lambda x, *_: x + 1e-3 * torch.randn_like(x),
        lambda x, _, local, mixer: x - global_mean(x, mixer).mean(),
    ],
)
def test_the_check_accepts_separate_rows_and_draws_no_random_numbers(change):
    torch.manual_seed(0)
    simulator("dpsgd")
    expected = torch.rand(1)
    torch.manual_seed(0)
    simulator(Custom(change))
    assert torch.rand(1) == expected


def test_a_wrapper_passes_on_the_gradient_of_its_base():
    class Doubling(DPSGD):
        def transform_gradient(self, x, g, local, mixer, state):
            g[0].mul_(2)
            return state

    sim = simulator(PeriodicGossip(2, Doubling()), lr=1.0)
    before = sim.buffers[0].clone()
    sim.step((torch.ones(4, 1, 3),))
    torch.testing.assert_close(sim.buffers[0][:, :3], before[:, :3] - 2)


def test_reading_the_gradient_without_declaring_it_is_refused():
    sim = simulator(Custom(lambda x, _, local, mixer: x - local.gradients()[0]))
    with pytest.raises(ValueError, match="uses_gradient=True"):
        sim.step((torch.ones(4, 1, 3),))


def test_the_advice_on_momentum_names_only_an_option_that_exists():
    method = Custom(lambda x, *_: x)
    method.capabilities = Capabilities(has_own_momentum=True)
    with pytest.raises(ValueError, match=r"momentum to 0\.$"):
        simulator(method, momentum=0.9)
    with pytest.raises(ValueError, match=r"quasi_global:momentum=0\.9"):
        simulator(algorithm("quasi_global"), momentum=0.9)


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_typical_mistake_is_named(mistake):
    build, message = MISTAKES[mistake]
    with pytest.raises(ValueError, match=message):
        simulator(build()).step((torch.ones(4, 1, 3),))


def test_the_trial_accepts_noise_and_caches_and_leaves_no_trace():
    before = random.getstate()
    simulator(Noisy())
    assert random.getstate() == before
    method = Caching()
    simulator(method)
    assert (method.steps, method.scratch) == (0, {})


@pytest.mark.parametrize(
    "use", ["weight 0", "after a warmup", "if near", "if far", "recorded", "on self", "in the state"]
)
def test_the_trial_accepts_any_use_of_averaged_copies(use):
    check_algorithm(UsingCopies(use))
    with pytest.raises(ValueError, match="averages copies"):
        check_algorithm(UsingCopies("none"))


def test_an_algorithm_without_a_graph_may_not_exchange_with_neighbors():
    with pytest.raises(ValueError, match="declares uses_graph=False, but exchanges with neighbors"):
        simulator(HidingItsGraph(), "auto")


def test_a_compressor_of_ones_own_may_pass_on_nan():
    half = FirstHalf()
    x = torch.tensor([torch.nan, torch.inf, 1.0, 1.0])
    decoded = half.decode(half.encode(x, 0), torch.empty(4), 0)
    torch.testing.assert_close(decoded, torch.tensor([torch.nan, torch.inf, 0.0, 0.0]), equal_nan=True)


# Adaptive graphs

WRONG_SCHEDULES = {
    "period must be None": {"period": 1},
    "measure must be among": {"measure": "accuracy"},
    "chooses other graphs after load_state_dict": {"load_state_dict": lambda self, state: None},
    "only plain numbers": {"state_dict": lambda self: {self.level}},
    "division by zero": {"decide": lambda self, epoch, measured: 1 / 0},
    "must return a Topology of 8": {"__call__": lambda self, round, epoch=0: graphs.ring(5 if epoch else 8)},
    r"schedule\(round, epoch=0\)": {"__call__": lambda self, round, epoch: graphs.ring(8)},
}


@pytest.mark.parametrize("message", WRONG_SCHEDULES)
def test_a_wrong_schedule_is_refused_before_training(message):
    graphs.GRAPHS["wrong"] = type("Wrong", (graphs.GRAPHS["consensus_control"],), WRONG_SCHEDULES[message])
    with pytest.raises(ValueError, match=message):
        setup.check(TrainConfig(graph="wrong"), 8)


def test_a_later_graph_that_the_algorithm_cannot_use_is_refused_before_training():
    with pytest.raises(ValueError, match="needs a symmetric W"):
        setup.check(TrainConfig(graph="consensus_control", algorithm="deep_squeeze"), 8)


def test_a_script_cannot_name_a_schedule_that_would_get_no_measurements():
    with pytest.raises(ValueError, match="needs measurements"):
        simulator("dpsgd", "shortcuts").step((torch.ones(4, 1, 3),))


def test_the_learning_rate_follows_the_graph_that_a_schedule_has_just_chosen():
    schedule = graphs.schedule("shortcuts", 16)
    count = count_neighbors(algorithm("dpsgd"), schedule, 16)
    on_ring = count(10, 1)
    schedule.decide(1, 1.0)
    assert on_ring < count(10, 1) == count_neighbors(algorithm("dpsgd"), schedule.choices[1], 16)(0, 0)


def test_survivors_follow_the_decisions_of_the_whole_schedule():
    whole = graphs.schedule("shortcuts", 9)
    smaller = resized(whole, range(8))
    assert smaller(0, 0).degree == 2
    whole.decide(1, 1.0)
    assert (smaller(5, 1).n, smaller(5, 1).degree) == (8, 4)


@pytest.mark.slow
def test_a_schedule_gets_several_measurements_and_its_decisions_are_recorded(tmp_path):
    class Several(graphs.GRAPHS["shortcuts"]):
        measure = ("train_loss", "gini")

        def decide(self, epoch, measured):
            self.is_far = epoch % 2 == 1

    graphs.GRAPHS["several"] = Several
    options = ["--epochs=3", "--steps_per_epoch=2", "--algorithm=squeezed", "--graph=several", "--progress=none"]
    main(["simulate", "-n=8", *options, "--run", str(tmp_path)])
    records = log.read(tmp_path / "metrics.jsonl")
    assert [record["neighbors_per_step"] for record in records] == [2, 4, 2]
    assert [record["next_neighbors"] for record in records] == [4, 2, 4]
    assert records[0]["measured"] == {"train_loss": records[0]["train_loss"], "gini": records[0]["dispersion"]["gini"]}
