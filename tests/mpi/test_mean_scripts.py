"""Scripts that do unusual things between two steps get the model of one process, and equal replicas."""

import copy
import random
from contextlib import nullcontext

import pytest
import torch
from mean_scripts import Script, assert_equal_on_all_ranks, assert_trained_alike, batch, loss_of, pretend_nodes, sgd
from torch._dynamo.backends.common import aot_autograd
from torch._functorch.aot_autograd import make_boxed_func
from torch.nn.utils import clip_grad_norm_, clip_grad_value_, clip_grads_with_norm_, get_total_norm

from hvd_gossip import torch as hvd
from hvd_gossip.mean_gradients import buckets

pytestmark = pytest.mark.usefixtures("initialized")
several_ranks = pytest.mark.ranks(2, 4, reason="the ranks have to differ")
STEPS = range(6)


@pytest.fixture(autouse=True)
def _small_buckets(monkeypatch):
    monkeypatch.setattr(buckets, "MIN_BUCKET_LENGTH", 64)


@pytest.fixture(params=["none", "int4"])
def compression(request, monkeypatch):
    if request.param == "none":
        # The exact mean overlaps only between nodes or GPUs.
        pretend_nodes(monkeypatch, range(hvd.size()))
    return request.param


@pytest.fixture
def script(compression):
    return Script(compression=compression)


@pytest.fixture
def alone():
    return Script(is_alone=True)


def is_last():
    return hvd.rank() == hvd.size() - 1


def train_without_last_rank(alone, bad_step):
    for step in STEPS:
        alone.optimizer.zero_grad()
        alone.loss(step, lambda rank, step=step: step != bad_step or rank < hvd.size() - 1).backward()
        alone.optimizer.step()


@pytest.mark.sampled(4)
@pytest.mark.parametrize("reset", ["optimizer", "model", "in place"])
def test_a_local_pass_on_one_rank_changes_no_bit(script, compression, reset):
    for step in STEPS:
        if is_last() and step >= 2:
            with script.optimizer.no_sync():
                script.loss(99).backward()
            (script.optimizer if reset == "optimizer" else script.model).zero_grad(set_to_none=reset != "in place")
        hvd.barrier()
        script.train([step])
    assert torch.equal(script.values(), Script(compression=compression).train(STEPS))


@pytest.mark.sampled(5)
@pytest.mark.parametrize("ranks", ["one", "all"])
@pytest.mark.parametrize("then", ["shutdown", "freezing", "new optimizer", "set_graph", "averaged"])
def test_a_backward_pass_needs_no_step(ranks, then, monkeypatch):
    pretend_nodes(monkeypatch, range(hvd.size()))
    script = Script()
    script.train(range(3))
    if ranks == "all" or is_last():
        with nullcontext() if ranks == "all" else script.optimizer.no_sync():
            script.loss(99).backward()
    script.optimizer.zero_grad()
    if then == "shutdown":
        hvd.shutdown()
        hvd.init()
        script.optimizer = hvd.DistributedOptimizer(script.optimizer)
    elif then == "freezing":
        script.model[0].requires_grad_(False)
    elif then == "new optimizer":
        script.optimizer = hvd.DistributedOptimizer(sgd(script.model.parameters()))
    elif then == "set_graph":
        script.optimizer.set_graph("complete")
    else:
        with hvd.averaged(script.model):
            pass
    before = script.values()
    after = script.train(range(3, 5))
    assert not torch.equal(after, before)
    torch.testing.assert_close(after, hvd.broadcast(after, 0))


def test_gradients_accumulate_over_any_number_of_passes(script, alone, compression):
    def passes(step, rank):
        return random.Random(10 * step + rank).randint(1, 3)

    for step in STEPS:
        script.optimizer.zero_grad()
        with script.optimizer.no_sync():
            for _ in range(passes(step, hvd.rank()) - 1):
                script.loss(step).backward()
        script.loss(step).backward()
        script.optimizer.step()
        alone.optimizer.zero_grad()
        alone.loss(step, lambda rank, step=step: passes(step, rank)).backward()
        alone.optimizer.step()
    assert_trained_alike(script, alone, compression)


@several_ranks
def test_an_edited_mean_is_sent_only_once():
    def before_step(script, step):
        for parameter in script.model.parameters():
            parameter.grad = parameter.grad / 2

    plain, script = Script(compression="int4"), Script(compression="int4")
    plain.train(range(30))
    script.train(range(30), before_step)
    assert script.optimizer.gossip.traffic.bytes < 1.12 * plain.optimizer.gossip.traffic.bytes


EDITS = {
    "in place": lambda parameter: parameter.grad.zero_(),
    "data": lambda parameter: parameter.grad.data.zero_(),
    "numpy": lambda parameter: parameter.grad.numpy().fill(0),
    "replaced": lambda parameter: setattr(parameter, "grad", torch.zeros_like(parameter)),
    "expanded": lambda parameter: setattr(parameter, "grad", torch.zeros(()).expand_as(parameter)),
    "removed": lambda parameter: setattr(parameter, "grad", None),
}


@pytest.mark.sampled(3)
@several_ranks
@pytest.mark.parametrize("name", EDITS)
def test_a_rank_may_discard_its_batch_by_resetting_its_local_gradients(script, alone, compression, name):
    def edit(script, step):
        for parameter in script.model.parameters() if step == 3 and is_last() else ():
            EDITS[name](parameter)

    with script.optimizer.no_sync():
        script.train(STEPS, edit)
    train_without_last_rank(alone, 3)
    assert_trained_alike(script, alone, compression)


def clip_by_total_norm(parameters):
    parameters = list(parameters)
    clip_grads_with_norm_(parameters, 0.5, get_total_norm([p.grad for p in parameters if p.grad is not None]))


CLIPS = {
    "norm": lambda parameters: clip_grad_norm_(parameters, 0.5),
    "value": lambda parameters: clip_grad_value_(parameters, 0.05),
    "total norm": clip_by_total_norm,
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", CLIPS)
def test_clipping_acts_on_the_mean(script, alone, name, compression, recwarn):
    def clip(script, step):
        CLIPS[name](script.model.parameters())

    script.train(STEPS, clip)
    alone.train(STEPS, clip)
    assert not recwarn
    if (name, compression) == ("value", "int4"):
        # Error feedback does not reach through so tight a limit.
        assert_equal_on_all_ranks(script.values())
        torch.testing.assert_close(script.values(), alone.values(), rtol=0, atol=0.004)
    else:
        assert_trained_alike(script, alone, compression)


@several_ranks
@pytest.mark.parametrize("name", CLIPS)
def test_clipping_includes_gradients_that_only_other_ranks_have(name):
    parameters = [torch.nn.Parameter(torch.zeros(1)) for _ in range(hvd.size())]
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(parameters, lr=1))
    (100 * parameters[hvd.rank()]).backward()
    CLIPS[name](parameters)
    optimizer.step()
    expected = 0.05 if name == "value" else 0.5 / hvd.size() ** 0.5
    assert [parameter.item() for parameter in parameters] == pytest.approx([-expected] * hvd.size())


def test_one_rank_may_measure_the_gradient_after_the_step(script, alone, compression):
    for step in STEPS:
        script.train([step])
        if is_last():
            clip_grad_norm_(script.model.parameters(), torch.inf)
        hvd.barrier()
    alone.train(STEPS)
    assert_trained_alike(script, alone, compression)


@several_ranks
@pytest.mark.filterwarnings("ignore:rank .* not finite")
@pytest.mark.parametrize("who", ["one", "all"])
def test_a_discarded_batch_reaches_no_replica(script, alone, compression, who):
    for step in STEPS:
        is_bad = step == 3 and is_last()
        script.optimizer.zero_grad()
        with script.optimizer.no_sync() if who == "one" else nullcontext():
            (script.loss(step) * (torch.nan if is_bad else 1)).backward()
        if not script.model[0].weight.grad.isfinite().all():
            script.optimizer.zero_grad()
        script.optimizer.step()
    if who == "one":
        train_without_last_rank(alone, 3)
    else:
        alone.train(step for step in STEPS if step != 3)
    assert_trained_alike(script, alone, compression)


def test_all_ranks_may_skip_a_step_with_a_bad_norm(script, alone, compression):
    for step in STEPS:
        script.optimizer.zero_grad()
        (script.loss(step) * (torch.nan if step == 3 and is_last() else 1)).backward()
        if clip_grad_norm_(script.model.parameters(), 1e9).isfinite():
            script.optimizer.step()
    alone.train(step for step in STEPS if step != 3)
    assert_trained_alike(script, alone, compression)


@pytest.mark.sampled(2)
@several_ranks
@pytest.mark.filterwarnings("ignore:rank .* has skipped")
@pytest.mark.parametrize("meeting", ["join", "averaged"])
@pytest.mark.parametrize("reset", ["optimizer", "model"])
def test_a_rank_that_skips_a_step_catches_up(script, alone, compression, meeting, reset):
    for step in STEPS:
        getattr(script, reset).zero_grad()
        if is_last() and step == 3:
            with script.optimizer.no_sync():
                (script.loss(99) * torch.nan).backward()
            getattr(script, reset).zero_grad()
        if not is_last() or step != STEPS[-1]:
            script.loss(step).backward()
            script.optimizer.step()
    if meeting == "join":
        hvd.join()
    else:
        with hvd.averaged(script.model):
            pass
    train_without_last_rank(alone, STEPS[-1])
    assert_trained_alike(script, alone, compression)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("way", ["plain", "clipping", "scaler", "scaler and clipping"])
def test_a_rank_that_has_joined_follows_the_others(script, alone, compression, way):
    def has_data(step, rank):
        return step < len(STEPS) - rank

    for each in (script, alone):
        scaler = torch.amp.GradScaler("cpu", enabled="scaler" in way and each is script)
        for step in filter(lambda step, each=each: has_data(step, each.ranks[0]), STEPS):
            each.optimizer.zero_grad()
            scaler.scale(each.loss(step, lambda rank, step=step: has_data(step, rank))).backward()
            if "clipping" in way:
                scaler.unscale_(each.optimizer)
                clip_grad_norm_(each.model.parameters(), 0.5)
            scaler.step(each.optimizer)
            scaler.update()
        if each is script:
            hvd.join()
    assert_trained_alike(script, alone, compression)


@several_ranks
def test_the_scheduler_of_a_rank_that_has_joined_does_not_count(script, alone, compression, recwarn):
    def has_data(step, rank):
        return rank > 0 or step not in (2, 3)

    for each in (script, alone):
        scheduler = torch.optim.lr_scheduler.LambdaLR(each.optimizer, lambda step: 1 / (1 + step))
        for step in STEPS:
            if each is alone or has_data(step, hvd.rank()):
                each.optimizer.zero_grad()
                each.loss(step, lambda rank, step=step: has_data(step, rank)).backward()
                each.optimizer.step()
                scheduler.step()
            if each is script and step == 3:
                hvd.join()
    assert_trained_alike(script, alone, compression)
    assert not recwarn


@several_ranks
def test_learning_rates_that_differ_give_way_to_that_of_rank_0(script, alone, compression, recwarn):
    script.optimizer.param_groups[0]["lr"] *= 1 + hvd.rank()
    script.train(range(1))
    script.optimizer.param_groups[0]["lr"] *= 1 + hvd.rank()
    script.train(STEPS[1:])
    alone.train(STEPS)
    assert_trained_alike(script, alone, compression)
    assert sum("different learning rates" in str(warning.message) for warning in recwarn) == (hvd.rank() == 0)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("clips", [False, True])
@pytest.mark.parametrize("bad_step", [0, 3])
def test_all_ranks_skip_an_overflow_and_keep_one_scale(script, alone, compression, clips, bad_step, recwarn):
    for each in (script, alone):
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**20, growth_interval=2)
        for step in STEPS:
            each.optimizer.zero_grad()
            loss = each.loss(step, lambda rank, step=step: torch.inf if (step, rank) == (bad_step, 0) else 1)
            scaler.scale(loss).backward()
            if clips:
                scaler.unscale_(each.optimizer)
                clip_grad_norm_(each.model.parameters(), 0.5)
            scaler.step(each.optimizer)
            scaler.update()
        assert scaler.get_scale() == 2.0**21
    assert_trained_alike(script, alone, compression)
    assert not recwarn
    if bad_step:
        plain = Script(compression=compression)
        plain.train(STEPS)
        assert script.optimizer.gossip.traffic.bytes <= 1.1 * plain.optimizer.gossip.traffic.bytes


@pytest.mark.sampled(2)
@several_ranks
@pytest.mark.parametrize("writer", [0, -1])
@pytest.mark.parametrize("way", ["counted", "data"])
@pytest.mark.prefers_four_ranks
@pytest.mark.prefers_four_ranks
def test_a_write_on_one_rank_reaches_all_replicas_in_the_next_step(script, writer, way, recwarn):
    if (way, writer, hvd.size()) == ("data", -1, 2):
        pytest.skip("two ranks cannot tell which of them has written through .data")
    script.train(range(4))
    weight = script.model[2].weight
    if hvd.rank() == writer % hvd.size():
        (weight.data if way == "data" else weight.detach())[5, 7] = 3.0
    assert_equal_on_all_ranks(script.train([4]))
    assert weight[5, 7].item() == pytest.approx(3.0, abs=0.1)
    assert sum("drifted apart" in str(warning.message) for warning in recwarn) == (hvd.rank() == 0)


def test_a_nan_batch_is_undone_by_loading_only_the_model(compression):
    script = Script(kind=lambda parameters: torch.optim.SGD(parameters, lr=0.01), compression=compression)
    alone = Script(is_alone=True, kind=lambda parameters: torch.optim.SGD(parameters, lr=0.01))
    script.train(range(3))
    saved = copy.deepcopy(script.model.state_dict())
    script.optimizer.gossip.warns_of_nan = False
    script.optimizer.zero_grad()
    (script.loss(99) * (torch.nan if is_last() else 1)).backward()
    script.optimizer.step()
    assert script.values().isnan().all()
    script.model.load_state_dict(saved)
    script.train(range(3, 6))
    alone.train(STEPS)
    assert_trained_alike(script, alone, compression)


def test_a_sum_of_gradients(compression, alone):
    script = Script(compression=compression, op=hvd.Sum)
    script.optimizer.param_groups[0]["lr"] /= hvd.size()
    script.train(STEPS, lambda script, step: script.optimizer.synchronize())
    alone.train(STEPS)
    assert_trained_alike(script, alone, compression)


def test_a_compiled_training_step(alone):
    script = Script(compression="int4")

    def clip(script, step):
        clip_grad_norm_(script.model.parameters(), 0.5)

    @torch.compile(backend="eager")
    def take_step(inputs):
        loss_of(script.model, inputs).backward()
        clip(script, 0)
        script.optimizer.step()
        script.optimizer.zero_grad()

    for step in STEPS:
        take_step(batch(step, hvd.rank()))
    alone.train(STEPS, clip)
    assert_trained_alike(script, alone, "int4")


class Chain(torch.nn.Sequential):
    """`compile` skips the forward methods of PyTorch's own modules."""

    def forward(self, inputs):
        for layer in self:
            inputs = layer(inputs).tanh()
        return inputs


@pytest.mark.sampled(2)
@pytest.mark.ranks(2, reason="compiling takes long")
@pytest.mark.filterwarnings("ignore:The .grad attribute")
@pytest.mark.parametrize("compiles_blocks", [True, False])
def test_compiled_blocks_overlap_and_a_compiled_model_does_not(compiles_blocks):
    blocks = [Chain(torch.nn.Linear(128, 128)) for _ in range(4)]
    model = Chain(*blocks)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), compression="int4")
    rounds = optimizer.gossip.engine.agreement.reducer.rounds
    has_begun = []

    def compile_backward(graph, _):
        return make_boxed_func(lambda *inputs: has_begun.append(rounds.has_begun) or graph(*inputs))

    backend = aot_autograd(fw_compiler=lambda graph, _: make_boxed_func(graph), bw_compiler=compile_backward)
    for module in blocks if compiles_blocks else [model]:
        module.compile(backend=backend)
    for _ in range(2):
        has_begun.clear()
        optimizer.zero_grad()
        model(torch.ones(2, 128)).sum().backward()
        optimizer.step()
    assert has_begun == ([False, True, True, True] if compiles_blocks else [False])
