"""The table in docs/algorithms.rst, measured: what an algorithm keeps, and what it sends."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from torch import Tensor

from hvd_gossip.algorithms import ALGORITHMS, LocalOptimizer, Solo, algorithm
from hvd_gossip.algorithms.optimizer_state import state_tensors
from hvd_gossip.comm.mixers.allreduce import AllreduceMixer
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.graphs import schedule

PAGE = Path(__file__).parents[2] / "docs" / "algorithms.rst"
LENGTH, STEPS = 1200, 24
OPTIONS = {
    "periodic_gossip": "periodic_gossip:period=3",
    "periodic_global_average": "periodic_global_average:period=3",
    "gossip_pga": "gossip_pga:period=3",
    "local_sgd": "local_sgd:period=3",
    "adaptive_period": "adaptive_period:period=6",
    "dasgd": "dasgd:period=3",
    "diloco": "diloco:period=3",
    "noloco": "noloco:period=3",
    "choco": "choco:compressor=(top_k:fraction=0.25)",
}
"""Spec strings whose periods divide the number of steps."""
SYNCHRONOUS = [name for name, build in ALGORITHMS.items() if not getattr(build, "asynchronous", False)]
"""The algorithms of the table; others have a page of their own."""
KEPT_BY_BASE = 0
"""What the default base, dpsgd, keeps from one step to the next."""


def table_rows() -> dict[str, list[str]]:
    """Return the columns of the table of requirements and costs by algorithm."""
    text = PAGE.read_text()
    _, _, body, *_ = re.split(r"(?m)^=[= ]+$", text[text.index("Requirements and costs\n") :])
    cells = [re.split(r"\s{2,}", line) for line in body.strip().splitlines()]
    return {row[0].strip("`"): row[1:] for row in cells}


def count_numbers(state: object) -> int:
    """Return how many numbers the tensors of a state hold."""
    if isinstance(state, Tensor):
        return state.numel()
    return sum(count_numbers(part) for part in state) if isinstance(state, list | tuple) else 0


def measure(here, name: str) -> tuple[float, float]:
    """Return the largest state between steps, and the bytes of a step, both in copies of a float64 model."""
    method = algorithm(OPTIONS.get(name, name))
    method = method if here.size > 1 else Solo()
    graph = method.prepare(schedule("ring:weights=lazy", here.size))
    mixer = AllreduceMixer(here, "mpi") if method.centralized else NeighborMixer(here, graph)
    x = torch.nn.Parameter(torch.ones(LENGTH, dtype=torch.float64))
    optimizer = torch.optim.SGD([x], lr=0.01, momentum=0.0 if method.capabilities.has_own_momentum else 0.5)
    buffers, kept = [x.data], 0
    state = method.init(buffers)
    for step in range(STEPS):
        local = LocalOptimizer(optimizer.step, step, lambda: [0.01], lambda: state_tensors(optimizer, [x]))
        mixer.set_round(method.round_of(step), 0)
        x.grad = x.detach() - here.rank
        state = method.transform_gradient(buffers, [x.grad], local, mixer, state)
        state = method.step(buffers, local, mixer, state)
        kept = max(kept, count_numbers(state))
    sent = mixer.traffic.bytes / STEPS / x.nbytes
    return kept / LENGTH, sent


def test_the_page_has_every_algorithm():
    assert set(table_rows()) == set(SYNCHRONOUS)


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_the_table_tells_what_is_kept_and_sent(here, name):
    if here.size == 1:
        pytest.skip("one rank sends nothing")
    _, promised_kept, promised_sent = table_rows()[name]
    kept, sent = measure(here, name)
    assert kept == pytest.approx(KEPT_BY_BASE if promised_kept == "as base" else float(promised_kept), abs=2 / LENGTH)
    degree = len(schedule("ring", here.size)(0).row(here.rank).destinations)
    payload = algorithm(OPTIONS["choco"]).compressor.nbytes(LENGTH, torch.float64) / 8 / LENGTH
    quantities = {"mean": 2 * (here.size - 1) / here.size / degree, "h": 3, "p": 6, "C": payload, "state": 1}
    assert sent == pytest.approx(degree * eval(promised_sent, {}, quantities), rel=1e-3)
