"""Which calls of PyTorch's clipping get the common factor on a graph, with samples, several optimizers and join."""

from contextlib import nullcontext

import pytest
import torch
from small_regression import OPTIMIZERS, batch, build_model, flat, loss
from torch.nn.utils import clip_grad_norm_, clip_grad_value_, get_total_norm

from hvd_gossip import graphs, torch as hvd
from hvd_gossip.algorithms.feedback import clipping

pytestmark = [pytest.mark.usefixtures("initialized"), pytest.mark.some_on_four_ranks]
LIMIT = 0.05


def wrap(module, name="sgd", **options):
    return hvd.DistributedOptimizer(OPTIMIZERS[name](module.parameters()), **{"graph": "complete", **options})


def backward(model, step, ranks=None):
    """Run this rank's backward pass, or that of one process with the batches of some ranks."""
    inputs, targets = batch(step, hvd.size())
    if ranks is None:
        loss(model, inputs[hvd.rank()], targets[hvd.rank()]).backward()
    else:
        (sum(loss(model, inputs[rank], targets[rank]) for rank in ranks) / hvd.size()).backward()


def by_norm(model):
    clip_grad_norm_(model.parameters(), LIMIT)


def by_value(model):
    clip_grad_value_(model.parameters(), LIMIT)


def by_tensor(model):
    for parameter in model.parameters():
        clip_grad_norm_(parameter, LIMIT)


def train(model, optimizers, clip=by_norm, passes=1, ranks=None):
    """Take a step with each optimizer of a list."""
    for step, optimizer in enumerate(optimizers):
        model.zero_grad()
        for number in range(passes):
            backward(model, 10 * step + number, ranks)
        clip(model)
        optimizer.step()
    return flat(model)


@pytest.mark.ranks(2, 4, reason="an outlier needs other ranks")
def test_an_outlier_is_clipped_further_and_not_taken_for_clipping_by_hand(monkeypatch):
    # The real bound takes effect only with more than four ranks.
    monkeypatch.setattr(clipping, "MAX_OWN_NORM", 1.5)
    model = build_model()
    optimizer = wrap(model)
    for step in range(3):
        optimizer.zero_grad()
        inputs, targets = (part[hvd.rank()] for part in batch(step, hvd.size()))
        (loss(model, inputs, targets) * (1e5 if hvd.rank() == 1 else 1)).backward()
        by_norm(model)
        norms = hvd.allgather_object(get_total_norm([parameter.grad for parameter in model.parameters()]).item())
        assert norms[1] == pytest.approx(1.5 * LIMIT, rel=1e-3)
        optimizer.step()


def test_a_call_for_each_tensor_clips_as_plain_pytorch_does():
    model = build_model()
    plain = build_model()
    expected = train(plain, [OPTIMIZERS["sgd"](plain.parameters())] * 4, by_tensor, ranks=range(hvd.size()))
    torch.testing.assert_close(train(model, [wrap(model)] * 4, by_tensor), expected)


@pytest.mark.ranks(2, 4, reason="a single rank clips as plain PyTorch does")
@pytest.mark.parametrize("clip", [by_value, lambda model: clip_grad_norm_(model.parameters(), 50.0, 1)], ids=range(2))
def test_other_functions_are_refused_at_the_call_in_any_step(clip):
    model = build_model()
    train(model, [wrap(model)] * 5, lambda model: clip_grad_value_(model.parameters(), torch.inf))
    optimizer = wrap(model)
    train(model, [optimizer] * 5)
    backward(model, 5)
    with pytest.raises(ValueError, match="by value or by another norm"):
        clip(model)
    with optimizer.no_sync():
        clip(model)
    optimizer.step()


@pytest.mark.parametrize("way", ["declared", "no_sync", "after full groups"])
@pytest.mark.parametrize(("clip", "norm_type"), [(by_norm, 2), (by_value, "inf")])
def test_each_sample_is_clipped_to_the_limit(way, clip, norm_type):
    model = build_model()
    optimizer = wrap(model, backward_passes_per_step=1 if way == "no_sync" else 3)
    if way == "after full groups":
        train(model, [optimizer] * 2, passes=3)
    norms = []
    for number in range(9):
        is_last = number % 3 == 2
        model.zero_grad()
        with optimizer.no_sync() if way == "no_sync" and not is_last else nullcontext():
            backward(model, number)
            # The first early call after full groups counts as a short group.
            (by_norm if way == "after full groups" and number == 0 else clip)(model)
        norms.append(get_total_norm([parameter.grad for parameter in model.parameters()], norm_type).item())
        if is_last:
            optimizer.step()
    assert norms[1:] == pytest.approx([LIMIT] * 8, rel=1e-4)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("passes", [1, 2])
@pytest.mark.parametrize("unused", ["sgd", "adamw"])
def test_an_unused_newer_optimizer_changes_nothing(unused, passes):
    results = []
    for names in (["sgd"], ["sgd", unused]):
        model = build_model()
        optimizers = [wrap(model, name, backward_passes_per_step=passes) for name in names]
        results.append(train(model, optimizers[:1] * 6, passes=passes))
    torch.testing.assert_close(*results)


def test_an_unused_sgd_does_not_refuse_what_adam_allows():
    results = []
    for names in (["adamw"], ["adamw", "sgd"]):
        model = build_model()
        optimizers = [wrap(model, name) for name in names]
        results.append(train(model, optimizers[:1] * 6, by_value))
    torch.testing.assert_close(*results)


def test_optimizers_that_take_turns_apply_the_common_factor_once():
    model = build_model()
    plain = build_model()
    pair = [OPTIMIZERS["sgd"](plain.parameters()) for _ in range(2)]
    expected = train(plain, pair * 3, ranks=range(hvd.size()))
    torch.testing.assert_close(train(model, [wrap(model), wrap(model)] * 3), expected)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("own_steps", [0, 2])
@pytest.mark.parametrize("way", ["by layer", "reversed", "together", "by tensor"])
def test_a_rank_may_join_while_others_clip_for_two_optimizers(way, own_steps):
    def ranks_with_data(step):
        return range(hvd.size() if step < own_steps else max(1, hvd.size() - 1))

    def take_step(model, optimizers, step, ranks=None):
        model.zero_grad()
        backward(model, step, ranks)
        for part in [model] if way == "together" else model[::2]:
            (by_tensor if way == "by tensor" else by_norm)(part)
        for optimizer in reversed(optimizers) if way == "reversed" else optimizers:
            optimizer.step()

    model = build_model()
    optimizers = [wrap(layer) for layer in model[::2]]
    plain = build_model()
    plain_optimizers = [OPTIMIZERS["sgd"](layer.parameters()) for layer in plain[::2]]
    for step in range(5):
        take_step(plain, plain_optimizers, step, ranks_with_data(step))
        if hvd.rank() in ranks_with_data(step):
            take_step(model, optimizers, step)
    hvd.join()
    assert [optimizer.gossip.step_count for optimizer in optimizers] == [5, 5]
    assert hvd.consensus_distance(model) == pytest.approx(0, abs=1e-9)
    if way != "together":
        # For one call, each optimizer estimates the mean's norm from its own part.
        torch.testing.assert_close(flat(model), flat(plain))


def wrap_awc(module, name="sgd", has_overlap=True):
    """Return an optimizer whose graph follows the epoch, so that its forward pass has to wait for all ranks."""
    by_epoch = [graphs.schedule(spec, hvd.size()) for spec in ("complete", "ring:weights=lazy")]
    graph = graphs.FunctionSchedule("own", hvd.size(), lambda round, epoch: by_epoch[epoch](round))
    overlap = module if has_overlap else None
    return wrap(module, name, graph=graph, algorithm="dpsgd:order=awc,gain=true", overlap=overlap)


@pytest.mark.parametrize(("name", "is_reversed"), [("sgd", False), ("sgd", True), ("adamw", True)])
def test_a_rank_may_join_while_two_clipped_optimizers_average_in_the_forward_pass(name, is_reversed):
    def train_with(has_overlap):
        model = build_model()
        layers = model[::2]
        optimizers = [wrap_awc(layer, name, has_overlap) for layer in layers]
        for epoch in range(2):
            for optimizer in optimizers:
                optimizer.set_epoch(epoch)
            for step in range(2 if hvd.rank() else 4):
                model.zero_grad()
                backward(model, step)
                for layer in layers:
                    by_norm(layer)
                for optimizer in reversed(optimizers) if is_reversed else optimizers:
                    optimizer.step()
            hvd.join()
        assert [optimizer.gossip.step_count for optimizer in optimizers] == [8, 8]
        return flat(model)

    torch.testing.assert_close(train_with(True), train_with(False))


def test_join_discards_a_step_that_a_forward_pass_has_only_started():
    model = build_model()
    optimizer = wrap_awc(model)
    for epoch in range(2):
        optimizer.set_epoch(epoch)
        train(model, [optimizer] * 2)
        if hvd.rank() == 0:
            model(batch(0, 1)[0])
        hvd.join()
    assert optimizer.gossip.step_count == 4
