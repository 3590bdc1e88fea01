"""An old spelling means what the new one does, and warns once."""

import warnings

import pytest

from hvd_gossip.algorithms import algorithm
from hvd_gossip.cli.main import parse
from hvd_gossip.compat.spellings import VARIABLES, current_arguments, current_spec, read_variable
from hvd_gossip.compat.warning import warn_renamed
from hvd_gossip.graphs import schedule
from hvd_gossip.graphs.analysis.machine import parse_links


@pytest.fixture(autouse=True)
def told():
    warn_renamed.cache_clear()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.simplefilter("always", FutureWarning)
        yield caught


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("plan -n 8", "recommend -n 8"),
        ("train --wire bf16", "train --compression bf16"),
        ("train --allreduce=mpi", "train --allreduce_backend mpi"),
        ("simulate --rate.base 0.1 --rate.milestones+ 0.9", "simulate --lr.base 0.1 --lr.milestones [0.5,0.75,0.9]"),
        ('train --config {"rate":{"base":0.1}}', "train --lr.base 0.1"),
        ("graph ring --wire-bytes 2", "graph ring --bytes_per_parameter 2"),
        ("recommend --ranks-per-node=6", "recommend --ranks_per_node 6"),
        ("dbench a.yaml --dry-run", "dbench a.yaml --dry_run"),
        ("bench --batch 8", "bench --batch_size 8"),
        ("bench --step cnn", "bench --model cnn"),
        ('bench --config {"wires":["bf16"]}', "bench --compressions [bf16]"),
    ],
)
def test_commands_and_options(told, old, new):
    assert parse(old.split()) == parse(new.split())
    assert len(told) == 1


def test_values_and_other_programs_keep_their_words():
    for words in (
        ["train", "--run=--wire", "--task", "rate"],
        ["launch", "own", "--wire"],
        ["dbench", "--", "--rates"],
    ):
        assert current_arguments(words) == words
    assert current_spec("graph", "file:every,h=4") == "file:every,h=4"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("every:h=4, of=(choco:gamma=0.3)", "periodic_gossip:period=4, base=(choco:gamma=0.3)"),
        ("global_average_every:h=3,of=partial_mixing", "periodic_global_average:period=3,base=dsgd_ac"),
        ("average_state:of=local_sgd:h=2", "average_state:base=local_sgd:period=2"),
        ("gossip_pga:h=2", "gossip_pga:period=2"),
        ("dasgd:tau=5,d=2", "dasgd:period=5,delay=2"),
        ("push_sum:overlap=true", "push_sum:stale=true"),
    ],
)
def test_algorithms(told, old, new):
    assert current_spec("algorithm", old) == new
    assert type(algorithm(old)) is type(algorithm(new))
    assert len(told) == 1


def test_graphs_and_links(told):
    assert schedule("periodic:every=3,graph=ring", 8).name == "periodic:period=3,base=ring"
    assert schedule("ada_feedback:target=1,of=consensus_distance", 8).measure == "consensus_distance"
    assert parse_links(["between:latency=1"])["inter_node"].latency == 1
    assert len(told) == 3


def test_both_spellings_of_an_option_are_that_option_twice():
    with pytest.raises(ValueError, match="'period' twice"):
        algorithm("local_sgd:h=2,period=3")


@pytest.mark.parametrize(("old", "new"), VARIABLES.items())
def test_environment_variables(told, monkeypatch, old, new):
    monkeypatch.delenv(new, raising=False)
    monkeypatch.setenv(old, "5")
    assert read_variable(new, "60") == "5"
    monkeypatch.setenv(new, "7")
    assert read_variable(new, "60") == "7"
    assert len(told) == 1
