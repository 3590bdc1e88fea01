"""Gossip on a graph, on ranks: its gain with every option, and every way to resume."""

import gc
from functools import partial

import gossip_scripts
import pytest
import torch
from pretended_gpu import Streams, strict_groups
from small_regression import OPTIMIZERS, batch, build_model, flat, loss

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime import world
from hvd_gossip.sim import Simulator

pytestmark = [pytest.mark.usefixtures("initialized"), pytest.mark.some_on_four_ranks]
Script = partial(gossip_scripts.Script, graph="one_peer_exponential")


@pytest.mark.parametrize("transport", ["mpi", "gloo"])
def test_overlap_changes_no_bit_with_a_group_size(transport):
    options = {"graph": "auto", "group_size": 2 - hvd.size() % 2, "transport": transport}
    assert torch.equal(Script("sgd", True, **options).train(range(6)), Script("sgd", **options).train(range(6)))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("method", ["gossip", "dpsgd:order=awc,gain=true"])
def test_ranks_equal_the_simulator_beyond_the_steps_that_are_all_measured(method):
    script = Script(algorithm=method)
    sim = Simulator(
        build_model(), hvd.size(), OPTIMIZERS["adamw"], loss, algorithm=method, graph="one_peer_exponential"
    )
    for step in range(120):
        sim.step(batch(step, hvd.size()))
    torch.testing.assert_close(script.train(range(120)), flat(sim.stack.replica(hvd.rank())), rtol=0, atol=1e-6)
    assert script.gossip.traffic.bytes == pytest.approx(sim.traffic.bytes, rel=0.35 if hvd.size() % 2 else 0.01)


@pytest.mark.sampled(8)
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("options", [{}, {"parts": True}, {"transport": "gloo"}, {"compression": hvd.Compression.bf16}])
def test_overlap_changes_no_bit(name, options):
    plain = Script(name, dtype=torch.float32, **{**options, "parts": False})
    overlapped = Script(name, dtype=torch.float32, overlap=True, **options)
    assert torch.equal(overlapped.train(range(30)), plain.train(range(30)))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("shared", "01")
def test_16_bits_give_nearly_the_same_model(shared, monkeypatch):
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", shared)
    exact = Script(dtype=torch.float32).train(range(30))
    rounded = Script(dtype=torch.float32, compression=hvd.Compression.bf16).train(range(30))
    # This is three steps of AdamW. Any rounding puts some squares on other levels.
    torch.testing.assert_close(rounded, exact, rtol=0, atol=0.09)


@pytest.mark.sampled(6)
@pytest.mark.parametrize("method", ["gossip", "gradient_tracking:gain=true"])
@pytest.mark.parametrize("stop", [0, 1, 15])
def test_a_resumed_script_is_equal_bit_for_bit(method, stop):
    first = Script(algorithm=method, overlap=True)
    first.train(range(stop))
    saved = first.save()
    expected = first.train(range(stop, 30))
    for script in (Script(algorithm=method, overlap=True), first):
        script.load(saved)
        assert torch.equal(script.train(range(stop, 30)), expected)


@pytest.mark.sampled(6)
@pytest.mark.parametrize("route", ["rank 0 alone", "broadcast", "all load that of rank 0"])
@pytest.mark.parametrize("steps_before", [0, 5])
def test_ranks_agree_however_a_state_is_loaded(route, steps_before):
    first = Script()
    first.train(range(20))
    saved = hvd.broadcast_object(first.save())
    script = Script()
    script.train(range(steps_before))
    if hvd.rank() == 0 or route == "all load that of rank 0":
        script.load(saved)
    if route == "broadcast":
        hvd.broadcast_optimizer_state(script.optimizer)
    script.train(range(20, 32))
    script.check_agreement()
    is_unused = route == "rank 0 alone" and steps_before
    assert hvd.size() == 1 or script.gossip.feedback.state.step == (17 if is_unused else 32)


def test_the_first_step_names_the_method_once(caplog):
    Script().train(range(3))
    lines = caplog.messages
    assert len(lines) == (hvd.rank() == 0 and hvd.size() > 1)
    assert all("algorithm gossip" in line and "updates of AdamW are scaled" in line for line in lines)


def test_a_state_without_a_method_continues_with_dpsgd_also_after_another_save():
    old = Script(algorithm="dpsgd", graph="auto")
    old.train(range(5))
    saved = old.save()
    del saved[1]["hvd_gossip"]["method"]
    between, new = (Script(algorithm="auto", graph="auto") for _ in range(2))
    between.load(saved)
    new.load(between.save())
    assert torch.equal(new.train(range(5, 12)), old.train(range(5, 12)))
    assert new.gossip.requested_algorithm.name == "dpsgd"


def test_a_state_keeps_allreduces_step_sizes_on_the_automatic_graph():
    old = Script(algorithm="dpsgd:gain=true", graph="auto")
    old.train(range(5))
    new = Script(algorithm="auto", graph="auto")
    new.load(old.save())
    assert torch.equal(new.train(range(5, 12)), old.train(range(5, 12)))


@pytest.mark.parametrize(("graph", "expected"), [("auto", "gossip"), ("ring", "dpsgd")])
def test_a_state_of_plain_dpsgd_does_not_replace_gossip(graph, expected):
    old = Script("sgd", algorithm="dpsgd")
    old.train(range(5))
    new = Script("sgd", graph=graph)
    new.load(old.save())
    new.train(range(5, 8))
    assert new.gossip.method.name == "gossip"
    assert new.gossip.requested_algorithm.name == expected


@pytest.mark.parametrize("method", ["auto", "gossip"])
def test_set_graph_goes_on_with_dpsgd_and_auto_with_gossip(method):
    named, script = Script(graph="ring", algorithm=method), Script(graph="auto", algorithm=method)
    script.optimizer.set_graph("ring")
    assert torch.equal(script.train(range(6)), named.train(range(6)))
    script.optimizer.set_graph("auto")
    script.train(range(6, 12))
    assert script.gossip.requested_algorithm.name == "gossip"
    script.check_agreement()


@pytest.mark.sampled(3)
@pytest.mark.parametrize("way", ["closure", "scaler", "accumulation"])
def test_other_ways_to_step_give_the_same_model(way):
    expected = Script(dtype=torch.float32).train(range(12))
    script = Script(dtype=torch.float32, backward_passes_per_step=2)
    scaler = torch.amp.GradScaler("cpu")
    for step in range(12):
        script.optimizer.zero_grad()
        if way == "closure":
            script.optimizer.step(lambda step=step: script.loss(step).backward())
        elif way == "scaler":
            scaler.scale(script.loss(step)).backward()
            scaler.step(script.optimizer)
            scaler.update()
        else:
            for _ in range(2):
                (script.loss(step) / 2).backward()
            script.optimizer.step()
    assert torch.equal(flat(script.model), expected)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("way", ["clip", "clip with a scaler", "clip rarely", "divide"])
def test_clipped_sgd_moves_as_far_as_with_allreduce(way):
    def distance(**options):
        weight = torch.nn.Parameter(torch.zeros(1000))
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1e-4), **options)
        scaler = torch.amp.GradScaler("cpu", enabled="scaler" in way)
        noise = torch.Generator().manual_seed(hvd.rank())
        for _ in range(80):
            optimizer.zero_grad()
            scaler.scale(weight @ (0.2 + torch.randn(1000, generator=noise))).backward()
            optimizer.synchronize()
            scaler.unscale_(optimizer)
            if way == "divide":
                weight.grad /= 8
            else:
                torch.nn.utils.clip_grad_norm_(weight, 33 if way == "clip rarely" else 22)
            with optimizer.skip_synchronize():
                scaler.step(optimizer)
            scaler.update()
        return float(hvd.allreduce(weight.detach()).norm())

    allreduce = distance(algorithm="allreduce", allreduce_backend="mpi")
    assert distance(graph="exponential") == pytest.approx(allreduce, rel=0.08)
    if hvd.size() > 1 and way == "clip":
        assert distance(algorithm="dpsgd") < 0.8 * allreduce


def test_an_overflow_on_one_rank_spoils_neither_the_statistics_nor_the_momentum():
    script, scaler = Script(dtype=torch.float32), torch.amp.GradScaler("cpu")
    for step in range(12):
        script.optimizer.zero_grad()
        scaler.scale(script.loss(step) * (torch.inf if step in (0, 5) and hvd.rank() == 0 else 1)).backward()
        scaler.step(script.optimizer)
        scaler.update()
    assert flat(script.model).isfinite().all()
    script.check_agreement()
    assert hvd.size() == 1 or script.gossip.feedback.gain > 1


def test_what_a_step_hook_writes_is_not_scaled():
    def clamp(*_):
        for parameter in script.model.parameters():
            parameter.data.clamp_(-0.1, 0.1)

    script = Script()
    script.optimizer.register_step_post_hook(clamp)
    for step in range(12):
        assert script.train([step]).abs().max() <= 0.1 + 1e-12


def test_ranks_with_less_data_join():
    script = Script()
    for _ in range(2):
        script.train(range(8 + 9 * hvd.rank()))
        hvd.join()
    script.check_agreement()
    assert script.gossip.step_count == 2 * (8 + 9 * (hvd.size() - 1))
    assert flat(script.model).abs().max() < 3


def test_frozen_and_added_parameters_keep_the_gains_of_the_others():
    script = Script()
    script.train(range(10))
    script.model[0].requires_grad_(False)
    script.model.extra = torch.nn.Parameter(torch.zeros(3))
    script.optimizer.add_param_group({"params": [script.model.extra]})
    script.train(range(10, 11))
    script.check_agreement()
    assert hvd.size() == 1 or [gain > 1 for gain in script.gossip.feedback.gains.values[2:]] == [True, True, False]


def test_adpsgd_has_the_gain_at_any_pace():
    script = Script(algorithm="adpsgd:gain=true", graph="auto")
    for step in range(60):
        script.train([step])
        hvd.barrier()
    script.train(range(5 * hvd.rank()))
    assert hvd.size() == 1 or 1.1 < script.gossip.feedback.gain <= hvd.size() ** 0.5


@pytest.mark.parametrize(("kind", "copies"), [(torch.optim.SGD, 0), (torch.optim.AdamW, 1.29)])
def test_gossip_keeps_few_copies_of_the_model(kind, copies):
    """AdamW needs one for the parameters before their average, and some for its packed squares."""

    def live_bytes():
        gc.collect()
        tensors = (value for value in gc.get_objects() if type(value) is torch.Tensor)
        return sum({t.data_ptr(): t.nbytes for t in tensors if t.layout == torch.strided and t.is_cpu}.values())

    def needed(algorithm):
        before, weight = live_bytes(), torch.nn.Parameter(torch.zeros(1 << 18))
        optimizer = hvd.DistributedOptimizer(kind([weight]), algorithm=algorithm, graph="ring")
        noise = torch.Generator().manual_seed(hvd.rank())
        for _ in range(6):
            weight.grad = torch.randn(len(weight), generator=noise)
            optimizer.step()
        # The background thread has temporary vectors.
        optimizer.gossip.engine.wait_for_averages()
        kept.append(optimizer)
        return (live_bytes() - before) / weight.nbytes

    kept = []
    assert needed("gossip") - needed("dpsgd") == pytest.approx(copies * (hvd.size() > 1), abs=0.05)


def test_a_step_leaves_its_work_on_the_gpu_without_waiting_for_it(monkeypatch):
    expected = Script("sgd", dtype=torch.float32).train(range(8))
    streams = Streams(monkeypatch)
    with strict_groups(world.current(), monkeypatch, streams):
        script = Script("sgd", dtype=torch.float32, transport="nccl")
        with streams.late(own=True, others=False):
            stream = streams.current_stream()
            for step in range(8):
                script.optimizer.zero_grad()
                script.loss(step).backward()
                gradients = stream.record_event()
                script.optimizer.step()
                # The first step reads a sample of the gradients, to see whether the script edits them.
                assert step == 0 or not gradients.query()
        torch.testing.assert_close(flat(script.model), expected)
