"""The orders in which scripts add up, synchronize, unscale and clip gradients, and step or do not."""

from __future__ import annotations

import math
import warnings
from contextlib import nullcontext

import pytest
import torch
from algorithm_entries import ENTRIES
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import algorithm
from hvd_gossip.comm.transport import horovod as transport

# "finish" is a step inside skip_synchronize.
ORDERS = [
    "backward backward step",
    "backward backward synchronize norm finish",
    "backward synchronize value finish",
    "backward synchronize synchronize finish",
    "backward synchronize backward synchronize norm finish",
    "backward synchronize backward step",
    "backward synchronize zero backward synchronize norm finish",
    "backward synchronize zero backward step",
    "backward synchronize model_zero backward synchronize finish",
    "backward synchronize model_zero backward_on_first synchronize finish",
    "backward synchronize zero backward_on_first step",
    "backward synchronize zero finish",
    "closure",
]
# With Horovod the scaler must not read gradients before synchronize: the value is the order that it needs.
SCALED_ORDERS = {
    "backward synchronize finish": None,
    "backward synchronize unscale norm finish": None,
    "backward backward synchronize unscale value finish": None,
    "backward step": "backward synchronize finish",
    "backward unscale step": "backward synchronize finish",
    "backward unscale synchronize value finish": "backward synchronize unscale value finish",
}


class Script:
    """Does what the words of an order say, four times; the last rank overflows in the rounds `overflows`."""

    def __init__(self, package, scaled=False, overflows=(), **options):
        torch.manual_seed(0)
        self.model, self.overflows = nn.Linear(3, 2), overflows
        plain = torch.optim.SGD(self.model.parameters(), lr=0.125)
        self.optimizer = package.DistributedOptimizer(
            plain, self.model.named_parameters(), backward_passes_per_step=2, **options
        )
        self.scaler = torch.amp.GradScaler("cpu", init_scale=64.0, growth_interval=2, enabled=scaled)
        self.draw, self.factor = torch.Generator().manual_seed(hvd.rank()), 1.0

    def run(self, order):
        """Return the parameters, and the scale after each round."""
        words = {
            "backward": self.backward,
            "backward_on_first": lambda: hvd.rank() == 0 and self.backward(),
            "synchronize": self.optimizer.synchronize,
            "zero": self.optimizer.zero_grad,
            "model_zero": self.model.zero_grad,
            "unscale": lambda: self.scaler.unscale_(self.optimizer),
            "norm": lambda: nn.utils.clip_grad_norm_(self.model.parameters(), 0.5),
            "value": lambda: nn.utils.clip_grad_value_(self.model.parameters(), 0.25),
            "step": lambda: self.scaler.step(self.optimizer),
            "finish": lambda: self.scaler.step(self.optimizer),
            "closure": lambda: self.optimizer.step(lambda: do("zero backward synchronize norm")),
        }

        def do(order):
            for word in order.split():
                with self.optimizer.skip_synchronize() if word == "finish" else nullcontext():
                    words[word]()

        scales = []
        for index in range(4):
            self.factor = math.inf if index in self.overflows and hvd.rank() == hvd.size() - 1 else 1.0
            do(f"zero {order}")
            self.scaler.update()
            scales.append(self.scaler.get_scale())
        return nn.utils.parameters_to_vector(self.model.parameters()).detach(), scales

    def backward(self):
        # One sample, so that an overflow gives infinities, which clipping by value hides, and no NaN.
        loss = self.model(torch.randn(3, generator=self.draw)).square().mean()
        self.scaler.scale(loss * self.factor).backward()


on_few_ranks = pytest.mark.ranks(1, 2, reason="two ranks show it, and Horovod is slow where ranks share cores")


@pytest.fixture
def horovod(here):
    pytest.importorskip("horovod.torch", reason="Horovod is not installed")
    return transport.start(here)


def allreduce_script(**options):
    return Script(hvd, algorithm="allreduce", allreduce_backend="mpi", **options)


@pytest.mark.sampled(5, shift=1)
@on_few_ranks
@pytest.mark.parametrize("op", ["Average", "Sum"])
@pytest.mark.parametrize("order", ORDERS)
def test_an_order_gives_the_parameters_of_horovod(here, horovod, order, op):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "optimizer.step")
        theirs = Script(horovod, op=getattr(horovod, op)).run(order)
        ours = allreduce_script(op=getattr(hvd, op)).run(order)
    torch.testing.assert_close(ours, theirs)


@on_few_ranks
@pytest.mark.parametrize(("order", "for_horovod"), SCALED_ORDERS.items())
def test_an_overflow_on_one_rank_gives_the_parameters_and_scales_of_horovod(horovod, order, for_horovod):
    theirs = Script(horovod, scaled=True, overflows=(0, 3)).run(for_horovod or order)
    ours = allreduce_script(scaled=True, overflows=(0, 3)).run(order)
    torch.testing.assert_close(ours, theirs)
    assert ours[1] == [32, 32, 64, 32]


@pytest.mark.sampled(7)
@pytest.mark.parametrize("order", ORDERS)
def test_the_default_gives_the_parameters_of_allreduce(here, order):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "optimizer.step")
        expected = allreduce_script().run(order)
    torch.testing.assert_close(Script(hvd).run(order), expected)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("order", SCALED_ORDERS)
def test_the_default_gives_the_parameters_and_scales_of_allreduce_after_an_overflow(here, order):
    options = {"scaled": True, "overflows": (0, 3)}
    torch.testing.assert_close(Script(hvd, **options).run(order), allreduce_script(**options).run(order))


@pytest.mark.parametrize("clip", ["norm", "value"])
def test_clipping_before_the_average_is_told_and_hides_no_overflow(here, clip):
    script = allreduce_script(scaled=True, overflows=(0, 3))
    with pytest.warns(UserWarning, match="changed before they were averaged") if here.size > 1 else nullcontext():
        _, scales = script.run(f"backward unscale {clip} step")
    assert scales == [32, 32, 64, 32]
    assert hvd.consensus_distance(script.model) < 1e-6


@pytest.mark.ranks(4, reason="needs two groups of two ranks")
def test_groups_that_share_gradients_share_their_scale(here):
    for order in SCALED_ORDERS:
        script = Script(hvd, scaled=True, overflows=(0, 3), algorithm="adpsgd", graph="ring", group_size=2)
        parameters, scales = script.run(order)
        hvd.merge(script.model)
        assert scales == ([32, 32, 64, 32] if here.rank >= 2 else [64, 128, 128, 256])
        assert parameters.isfinite().all()


@pytest.mark.parametrize("entry", ["dpsgd", *(e for e in ENTRIES if algorithm(e).capabilities.uses_gradient)])
def test_neither_the_scale_nor_a_discarded_gradient_enters_an_algorithm(here, entry):
    options = {"algorithm": entry, "graph": "ring:weights=lazy", "allreduce_backend": "mpi"}
    ours, _ = Script(hvd, scaled=True, **options).run(
        "backward synchronize zero backward synchronize unscale norm finish"
    )
    plain, _ = Script(hvd, **options).run("backward model_zero backward synchronize norm finish")
    assert torch.equal(ours, plain)


def test_skip_synchronize_may_stand_around_the_whole_training(here):
    script = allreduce_script()
    with script.optimizer.skip_synchronize():
        outside = script.run("backward synchronize finish zero backward synchronize step")
        with pytest.raises(ValueError, match=r"Call optimizer\.synchronize\(\) first"):
            script.run("backward step")
    torch.testing.assert_close(outside, allreduce_script().run("backward step zero backward step"))


@pytest.mark.parametrize("backend", ["mpi", "horovod"])
def test_lbfgs_under_allreduce_is_lbfgs_on_all_data(here, backend, request):
    if backend == "horovod":
        request.getfixturevalue("horovod")
    data = torch.randn(here.size, 8, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)

    def fit(inputs, wrap):
        weight = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        optimizer = wrap(torch.optim.LBFGS([weight], max_iter=3, line_search_fn="strong_wolfe"))

        def closure():
            optimizer.zero_grad()
            loss = (inputs @ weight - 1).pow(4).mean()
            loss.backward()
            return loss

        return [optimizer.step(closure) for _ in range(2)], weight

    ours = fit(
        data[here.rank], lambda plain: hvd.DistributedOptimizer(plain, algorithm="allreduce", allreduce_backend=backend)
    )
    torch.testing.assert_close(ours, fit(data, lambda plain: plain))


@pytest.mark.parametrize("method", ["auto", "gossip"])
def test_a_parameter_that_is_added_later_is_unscaled(here, method):
    first, later = nn.Parameter(torch.zeros(1)), nn.Parameter(torch.zeros(1))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([first], lr=1.0), algorithm=method)
    scaler = torch.amp.GradScaler("cpu")
    optimizer.add_param_group({"params": [later]})
    scaler.scale(first + later).backward()
    scaler.step(optimizer)
    assert [first.item(), later.item()] == pytest.approx([-1, -1])
