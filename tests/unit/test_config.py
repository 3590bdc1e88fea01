"""The configuration: what is refused, what the recipe fills in, and what a resumed run may not change."""

from __future__ import annotations

import dataclasses
import math
import re
from typing import Any

import pytest
import yaml
from hypothesis import given, settings, strategies as st

from hvd_gossip import tasks
from hvd_gossip.algorithms import ALGORITHMS
from hvd_gossip.tasks import Recipe
from hvd_gossip.train.config import RESUMABLE_OPTIONS, default_run, differences, flat, nested, resolve
from hvd_gossip.train.options import ClockConfig, DataConfig, LRScheduleConfig, OptimizerConfig, TrainConfig
from hvd_gossip.train.setup import check

TASK = tasks.load("digits")
RECIPE = Recipe(epochs=7, batch_size=11, lr=0.3, weight_decay=0.25, warmup_epochs=2.5)
# Dotted name, what a user might tell, what the recipe says.
FILLED = (
    ("data.accumulation", 2, 1),
    ("steps_per_epoch", 9, 0),
    ("lr.decay", "step", "cosine"),
    ("model", "resnet20", "cnn"),
    ("epochs", 3, 7),
    ("run", "somewhere", "runs/digits-ring-gossip-n4-s1"),
    ("data.batch_size", 1, 11),
    ("optimizer.weight_decay", 0.0, 0.25),
    ("optimizer.name", "adam", "sgd"),
    ("lr.base", 0.5, 0.3),
    ("lr.warmup_epochs", 0.0, 2.5),
    ("fit_recipe", False, True),
    ("lr.scaling", "sqrt", "effective"),
    ("lr.warmup_from", "zero", "base"),
    ("recipe_version", 1, 3),
    ("precision", "bf16", "fp32"),
    ("channels_last", True, False),
    ("compile", True, False),
    ("evaluate", "sample", "all"),
    ("checkpoint_gap", 5.0, 0.0),
    ("optimizer.clip_norm", 1.0, 0.0),
)


def told(name: str, value: Any) -> TrainConfig:
    """The default configuration on a ring, with one value told by the user."""
    config = TrainConfig(graph="ring")
    group, _, field = name.rpartition(".")
    if not group:
        return dataclasses.replace(config, **{field: value})
    return dataclasses.replace(config, **{group: dataclasses.replace(getattr(config, group), **{field: value})})


@pytest.mark.parametrize("n", [1, 2, 4, 12])
@pytest.mark.parametrize("graph", ["ring", "exponential", "complete"])
@pytest.mark.parametrize("algorithm", ["dpsgd", "dpsgd:order=awc", "allreduce"])
def test_what_can_be_trained_passes(graph: str, algorithm: str, n: int) -> None:
    check(TrainConfig(graph=graph, algorithm=algorithm), n)
    check(TrainConfig(optimizer=OptimizerConfig(nesterov=True), model="resnet20", allreduce_backend="mpi"), n)


@pytest.mark.parametrize(
    ("config", "text"),
    [
        (
            TrainConfig(task="digit"),
            "unknown task 'digit': expected one of acoustic, characters, cifar10, digits, fashion_mnist, imagenet, "
            "python_topics, "
            "wikitext2; did you mean",
        ),
        (
            TrainConfig(model="cn"),
            "unknown model 'cn': expected one of blstm, blstm_small, cnn, densenet100, gpt, lstm, lstm_small, mlp, "
            "resnet20, resnet50, tdnn; did you mean 'cnn'?",
        ),
        (
            TrainConfig(group_size="3"),
            r"group_size must be 'node' or a divisor of the 4 ranks, but got '3'",
        ),
        (
            TrainConfig(graph="rign"),
            "did you mean 'ring'?",
        ),
        (TrainConfig(graph="ring:k=2"), "unknown option 'k' of graph 'ring'"),
        (TrainConfig(graph=""), "expected NAME"),
        (
            TrainConfig(algorithm="dpsdg"),
            f"unknown algorithm 'dpsdg': expected one of {', '.join(sorted([*ALGORITHMS, 'gossip', 'mean']))}; "
            "did you mean 'dpsgd'?",
        ),
        (
            TrainConfig(algorithm="dpsgd:order=awx"),
            "unknown order 'awx': expected one of atc, awc; did you mean 'awc'?",
        ),
        (
            TrainConfig(allreduce_backend="mpj"),
            "unknown allreduce_backend 'mpj': expected one of gloo, horovod, mpi, nccl; did you mean 'mpi'?",
        ),
        (TrainConfig(optimizer=OptimizerConfig(nesterov=True, momentum=0.0)), "optimizer.nesterov requires"),
        (
            TrainConfig(optimizer=OptimizerConfig(name="adam", momentum=0.5)),
            "optimizer.momentum 0.5 only applies to sgd",
        ),
        (
            TrainConfig(optimizer=OptimizerConfig(nesterov=True, name="adam")),
            "optimizer.name sgd and a positive --optimizer.momentum",
        ),
        (
            TrainConfig(lr=LRScheduleConfig(milestones=[0.5, 1.0])),
            "lr.milestones must be fractions of the run below 1, but got [0.5, 1.0]",
        ),
    ],
)
def test_what_cannot_be_trained_is_refused(config: TrainConfig, text: str) -> None:
    with pytest.raises(ValueError, match=re.escape(text)):
        check(config, 4)


@pytest.mark.parametrize(
    ("config", "text"),
    [
        (
            TrainConfig(graph="ring", algorithm="quasi_global"),
            "'quasi_global', which has a momentum of its own. Set the optimizer's momentum to 0 and use ",
        ),
        (
            TrainConfig(graph="ring", algorithm="average_state:base=quasi_global"),
            "algorithm 'average_state', which has a momentum of its own",
        ),
        (
            TrainConfig(graph="ring", algorithm="d2"),
            "'d2' requires the smallest eigenvalue of W to be above -1/3, but it is -0.3333 for",
        ),
        (
            TrainConfig(graph="random_ring", algorithm="d2"),
            "'d2' needs the same graph in every round, but 'random_ring",
        ),
        (TrainConfig(graph="ada:k0=4", algorithm="choco"), "'choco' needs the same graph in every round"),
        (
            TrainConfig(graph="exponential", algorithm="decentlam"),
            "'decentlam' needs a symmetric W, but that of 'exponential",
        ),
        (
            TrainConfig(graph="star:weights=uniform", algorithm="gradient_tracking"),
            "'gradient_tracking' needs a doubly stochastic W, but the columns of 'star",
        ),
        (
            TrainConfig(graph="exponential", algorithm="periodic_gossip:period=2,base=choco"),
            "needs a symmetric W, but that of 'exponential",
        ),
        (
            TrainConfig(compression="bf16", algorithm="push_sum"),
            "`compression` cannot be combined with algorithm 'push_sum', which cannot round what it sends",
        ),
        (
            TrainConfig(compression="bf16", algorithm="allreduce"),
            "'allreduce', which sums gradients in float32 or float16",
        ),
        (
            TrainConfig(group_size="2", algorithm="allreduce"),
            "`group_size` cannot be combined with algorithm 'allreduce', which averages over all ranks",
        ),
        (TrainConfig(group_size="2", algorithm="choco", graph="ring"), "'choco', which works between single ranks"),
        (
            TrainConfig(graph="ring", algorithm="dsgd_ac", overlap=True),
            "cannot overlap its exchange",
        ),
    ],
)
@pytest.mark.filterwarnings("ignore:.*doubly stochastic:UserWarning")
def test_what_an_algorithm_needs_is_looked_at_before_training(config: TrainConfig, text: str) -> None:
    with pytest.raises(ValueError, match=re.escape(text)):
        check(config, 4)


@pytest.mark.parametrize(
    "config",
    [
        TrainConfig(graph="ring:weights=lazy", algorithm="d2"),
        TrainConfig(graph="ring", algorithm="exact_diffusion"),
        TrainConfig(graph="ring", algorithm="quasi_global", optimizer=OptimizerConfig(momentum=0.0)),
        TrainConfig(graph="ring", algorithm="quasi_global", optimizer=OptimizerConfig(name="adam")),
        TrainConfig(graph="ring:directed=true", algorithm="push_diging"),
        TrainConfig(graph="random_ring", algorithm="average_state:base=(dpsgd:order=awc)", overlap=True),
        TrainConfig(graph="ring", algorithm="choco:compressor=(top_k:fraction=0.01)"),
        TrainConfig(graph="ring", compression="bf16", group_size="2"),
        TrainConfig(graph="ring", algorithm="allreduce", compression="fp16"),
    ],
    ids=lambda config: config.algorithm,
)
def test_an_algorithm_that_has_what_it_needs_passes(config: TrainConfig) -> None:
    check(config, 4)
    check(dataclasses.replace(config, group_size=None), 1)


@pytest.mark.parametrize("name", ["data.dirichlet", "optimizer.momentum", "optimizer.weight_decay", "lr.base"])
@pytest.mark.parametrize("value", [math.inf, math.nan])
def test_a_number_that_is_not_finite_is_refused(name: str, value: float) -> None:
    """An infinite concentration would give one replica all the data."""
    with pytest.raises(ValueError, match=re.escape(name)):
        check(told(name, value), 4)


@pytest.mark.parametrize(("name", "value", "recipes"), FILLED)
def test_the_recipe_fills_in_what_the_user_left_out(name: str, value: Any, recipes: Any) -> None:
    config = told(name, value)
    before = nested(config)
    found = flat(nested(resolve(config, dataclasses.replace(TASK, recipe=RECIPE), 4)))
    # A value that is told stays, zero included; all others of the table are the recipe's; nothing else changes.
    expected = {other: value if other == name else filled for other, _, filled in FILLED}
    expected |= {
        "optimizer.name": {"lr.scaling": "none", "lr.warmup_from": "zero"},
        "recipe_version": {"lr.scaling": "linear"},
    }.get(name, {})
    assert found == flat(before) | {"n": 4, "algorithm": found["algorithm"], "compression": "none"} | expected
    assert found["algorithm"] == ("gossip" if config.graph == "auto" else "dpsgd:gain=true,correct_momentum=auto")
    assert nested(config) == before


def test_resolving_again_changes_nothing() -> None:
    once = resolve(TrainConfig(), dataclasses.replace(TASK, recipe=RECIPE), 4)
    assert resolve(once, TASK, 4) == once


@settings(deadline=None)
@given(
    st.text(max_size=20).map(lambda text: f"own{text}"),
    st.sampled_from(["ring", "exponential", "ring:k=2"]),
    st.integers(1, 999),
    st.integers(0, 99),
)
def test_the_default_folder_tells_the_choices_in_a_safe_name(task: str, graph: str, n: int, seed: int) -> None:
    name = default_run(TrainConfig(task=task, graph=graph, algorithm="dpsgd:order=awc", seed=seed), n)
    folder, _, name = name.partition("/")
    assert folder == "runs"
    assert re.fullmatch(
        r"own[\w.-]*-" + graph.replace(":", "_").replace("=", "_") + rf"-dpsgd_order_awc-n{n}-s{seed}", name
    )


def test_the_default_folder_of_a_centralized_run_names_no_graph() -> None:
    assert default_run(TrainConfig(algorithm="allreduce", graph="ring"), 4) == "runs/digits-allreduce-n4-s1"


def test_nested_values_are_plain_and_survive_yaml() -> None:
    config = TrainConfig(epochs=3, data=DataConfig(dirichlet=1e-7), lr=LRScheduleConfig(base=1e-5, milestones=[0.25]))
    values = nested(config)
    assert yaml.safe_load(yaml.safe_dump(values)) == values
    groups: dict[str, Any] = {"data": DataConfig, "optimizer": OptimizerConfig, "lr": LRScheduleConfig}
    groups["clock"] = ClockConfig
    rebuilt: dict[str, Any] = {
        name: groups[name](**value) if name in groups else value for name, value in values.items()
    }
    assert TrainConfig(**rebuilt) == config


def test_flat_names_every_value_by_its_dotted_name() -> None:
    found = flat(nested(TrainConfig(graph="ring", lr=LRScheduleConfig(base=0.5))))
    assert (found["graph"], found["lr.base"], found["data.folder"]) == ("ring", 0.5, None)
    fields = dataclasses.fields(TrainConfig)
    assert len(found) == len(fields) - 4 + sum(
        len(dataclasses.fields(c)) for c in (DataConfig, OptimizerConfig, LRScheduleConfig, ClockConfig)
    )
    assert flat({"a": 1, "b": {"c": [2], "d": None}}) == {"a": 1, "b.c": [2], "b.d": None}


@pytest.mark.parametrize("name", flat(nested(TrainConfig())))
def test_a_difference_is_told_unless_it_may_be(name: str) -> None:
    old = flat(nested(TrainConfig()))
    new = old | {name: "another"}
    assert differences(old, old) == []
    assert differences(old, new) == ([] if name in RESUMABLE_OPTIONS else [f"{name}: {old[name]!r}, now 'another'"])


def test_what_may_change_changes_no_step() -> None:
    assert set(RESUMABLE_OPTIONS) <= set(flat(nested(TrainConfig())))
    assert not {name for name in RESUMABLE_OPTIONS if name.startswith(("lr.", "optimizer."))}


def test_a_value_that_only_one_side_knows_is_a_difference() -> None:
    assert differences({"n": 4}, {}) == ["n: 4, now None"]
    assert differences({}, {"n": 4, "a": 1}) == ["a: None, now 1", "n: None, now 4"]
