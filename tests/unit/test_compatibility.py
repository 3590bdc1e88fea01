"""The table of what combines with what, and those who read it."""

import pytest
import torch

from hvd_gossip.algorithms import algorithm
from hvd_gossip.algorithms.compatibility import (
    RULES,
    Options,
    check_options,
    option_warnings,
    runs_in_background,
    why_mpi_only,
)
from hvd_gossip.sim import Simulator
from hvd_gossip.train import TrainConfig
from hvd_gossip.train.setup import build_method

LATE = ["dasgd", "diloco:delay=1", "noloco:delay=1", "push_sum:stale=true"]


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


def test_only_mpi_carries_what_needs_a_thread_or_survives_a_rank():
    assert why_mpi_only(algorithm("dpsgd"), Options(overlap=True)) is None
    assert "second thread" in why_mpi_only(algorithm("adpsgd"), Options())
    assert "second thread" in why_mpi_only(check_options(algorithm("dpsgd"), Options(fit_to_link=True)), Options())
    assert "failed ranks" in why_mpi_only(algorithm("dpsgd"), Options(on_failure=True))


@pytest.mark.parametrize("spec", ["allreduce", "adaptive_groups", "choco", "push_sum:stale=true"])
def test_the_trainer_and_the_simulator_refuse_with_the_same_words(spec):
    def simulate():
        Simulator(torch.nn.Linear(2, 2), 4, lambda p: torch.optim.SGD(p, lr=0.1), algorithm=spec, group_size=2)

    messages = set()
    for call in (simulate, lambda: build_method(TrainConfig(algorithm=spec, group_size="2"), 4)):
        with pytest.raises(ValueError, match="`group_size` cannot be combined with algorithm") as error:
            call()
        messages.add(str(error.value))
    assert len(messages) == 1
