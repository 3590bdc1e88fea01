"""Few-bit averages on ranks: the simulator's values on any nodes, resuming, and the script's writes."""

from functools import partial
from itertools import cycle

import pytest
import torch
from adaptive_reference import OPTIMIZERS, batch, flat, loss
from jobs.scripts.forced_plans import always_delay, never_delay
from pretended_gpu import Streams, strict_groups
from torch import nn
from tours import ROUNDED, shared_tour, take_tour

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms.feedback import anchor, controller
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport import packed_means as packed_transport
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.mixing import packed_means
from hvd_gossip.mixing.kernels import segments
from hvd_gossip.sim import Simulator

from . import test_adaptive_groups as adaptive

FEW_BITS = "adaptive_groups:bits=auto,delay=true"
NODES = {"one rank each": [0, 1, 2, 3, 4, 5, 6], "pairs": [0, 0, 2, 2, 4, 4, 6], "unequal": [0, 1, 0, 0, 1, 5, 6]}
SEVERAL = pytest.mark.ranks(2, 3, 4, 6, 7, reason="a single rank does not average")


@pytest.fixture(autouse=True)
def _started():
    hvd.init()
    yield
    hvd.shutdown()


@pytest.fixture(params=["all delayed", "squares delayed"])
def delays(request, monkeypatch):
    """From the second step on, delay both averages, or only that of the squares."""
    if request.param == "all delayed":
        always_delay(monkeypatch.setattr)
    else:
        never_delay(monkeypatch.setattr)
    monkeypatch.setattr(controller, "BLOCKING_ROUNDS", 1)


def place(monkeypatch, name):
    """Pretend that the ranks are on several nodes."""
    nodes = NODES[name][: hvd.size()]
    monkeypatch.setattr(world.World, "nodes", lambda _: nodes)
    monkeypatch.setattr(world.World, "spans_nodes", hvd.size() > 1)
    return nodes


def build_model(dtype=torch.float64, seed=3):
    """The model has several blocks for each rank, and gaps between its parameters."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(5, 101), nn.Tanh(), nn.Linear(101, 2)).to(dtype)


class Script(adaptive.Script):
    build_model = staticmethod(build_model)

    @property
    def feedback(self):
        return self.gossip.feedback

    def backward(self, step):
        self.optimizer.zero_grad()
        self.loss(step).backward()

    def set_rate(self, rate):
        self.optimizer.param_groups[0]["lr"] = rate

    def check_anchors(self):
        anchors = hvd.allgather(self.feedback.averages.vectors[0][None])
        assert anchors.isfinite().all()
        assert (anchors == anchors[0]).all()


@SEVERAL
@pytest.mark.parametrize("nodes", NODES)
@pytest.mark.parametrize("max_group", [2, 32])
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("carrier", ["shared memory", "messages", "gloo"])
@pytest.mark.prefers_four_ranks
def test_gossip_between_nodes_equals_the_simulator(nodes, max_group, name, carrier, monkeypatch):
    monkeypatch.setattr(packed_means, "MAX_GROUP", max_group)
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", str(int(carrier == "shared memory")))
    monkeypatch.setenv("HVD_GOSSIP_CHUNK_BYTES", "80")
    cycle = GroupCycle(place(monkeypatch, nodes))
    sim = Simulator(build_model(), hvd.size(), OPTIMIZERS[name], loss, graph=cycle, algorithm=FEW_BITS)
    for step in range(50):
        sim.step(batch(step, hvd.size()))
    script = Script(name, transport="gloo" if carrier == "gloo" else "mpi")
    torch.testing.assert_close(script.train(range(50)), flat(sim.stack.replica(hvd.rank())), rtol=0, atol=1e-6)
    script.check_anchors()
    assert script.feedback.may_delay
    assert script.feedback.summary()["bits"] == sim.feedback.summary()["bits"] <= 5


@pytest.mark.parametrize("delay", [0, 2])
@pytest.mark.parametrize("transport", ["mpi", "gloo"])
def test_diloco_with_four_bits_equals_the_simulator(delay, transport):
    algorithm = f"diloco:period=4,delay={delay},compression=int4"
    sim = Simulator(build_model(), hvd.size(), OPTIMIZERS["sgd"], loss, algorithm=algorithm)
    for step in range(19):
        sim.step(batch(step, hvd.size()))
    script = Script("sgd", algorithm=algorithm, transport=transport)
    torch.testing.assert_close(script.train(range(19)), flat(sim.stack.replica(hvd.rank())), rtol=0, atol=1e-6)
    assert script.optimizer.gossip.traffic.bytes == sim.traffic.bytes


@pytest.mark.parametrize(
    "options", [{"compression": hvd.Compression.none}, {"compression": None}, {"algorithm": "adaptive_groups"}]
)
def test_an_explicit_choice_keeps_exact_blocking_averages(options, monkeypatch, caplog):
    on_one_node = Script().train(range(20))
    place(monkeypatch, "one rank each")
    assert torch.equal(Script(**options).train(range(20)), on_one_node)
    has_hint = "without the argument compression, it would send fewer" in caplog.text
    assert has_hint == ("compression" in options and hvd.rank() == 0 and hvd.size() > 1)


@SEVERAL
@pytest.mark.parametrize("spans_nodes", [False, True])
def test_gossip_with_options_takes_few_bits_between_nodes_and_resumes(spans_nodes, monkeypatch):
    if spans_nodes:
        place(monkeypatch, "one rank each")
    options = "tolerance=1e-6,delay=false"
    expected = Script(algorithm=f"adaptive_groups:{options}" + ",bits=auto" * spans_nodes).train(range(20))
    first = Script(algorithm=f"gossip:{options}")
    first.train(range(10))
    script = Script(algorithm=f"gossip:{options}")
    script.load(first.save())
    assert torch.equal(script.train(range(10, 20)), expected)
    assert script.gossip.algorithm.tolerance == 1e-6
    assert bool(script.feedback.bits) == spans_nodes


def test_gossip_with_options_averages_gradients_until_it_has_a_rule_for_the_optimizer():
    model = build_model()
    optimizer = hvd.DistributedOptimizer(torch.optim.Adamax(model.parameters()), algorithm="gossip:tolerance=0.03")
    assert optimizer.gossip.requested_algorithm.centralized
    optimizer.normalizes_gradients = True
    model(torch.ones(1, 5, dtype=torch.float64)).sum().backward()
    optimizer.step()
    assert optimizer.gossip.requested_algorithm.tolerance == 0.03


@SEVERAL
@pytest.mark.sampled(2)
@pytest.mark.parametrize("nodes", NODES)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("transport", ["mpi", "gloo"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_resumed_script_is_equal_bit_for_bit(nodes, dtype, transport, name, monkeypatch):
    place(monkeypatch, nodes)
    build = partial(Script, name, algorithm=ROUNDED, dtype=dtype, transport=transport)
    first = build(overlap=True)
    tour = take_tour(first)
    assert {mode.bits for mode in tour.modes} >= ({1, 2, 5} if name == "sgd" else {4, 5})
    # A new job loads some states, and a job that has gone on rolls back to the others.
    for stop, script in zip(tour.transitions, cycle([first, build()])):
        script.load(tour.saved[stop])
        assert torch.equal(tour.replay(script, stop), tour.values_after(stop))


@SEVERAL
@pytest.mark.parametrize("has_few_bits", [False, True])
@pytest.mark.parametrize("method", ["auto", "gossip"])
def test_a_stored_run_keeps_its_method(has_few_bits, method, monkeypatch):
    first = Script(algorithm="adaptive_groups:bits=auto" if has_few_bits else "gossip")
    first.train(range(10))
    saved = first.save()
    expected = first.train(range(10, 25))
    if not has_few_bits:
        place(monkeypatch, "one rank each")
    script = Script(algorithm=method)
    script.load(saved)
    assert torch.equal(script.train(range(10, 25)), expected)
    assert bool(script.feedback.bits) == has_few_bits


@SEVERAL
@pytest.mark.parametrize("route", ["rank 0 alone", "broadcast", "all load that of rank 0"])
@pytest.mark.parametrize("steps_before", [0, 5])
def test_the_anchors_agree_however_a_state_is_loaded(route, steps_before, delays):
    first = Script(algorithm=FEW_BITS)
    first.train(range(20))
    saved = hvd.broadcast_object(first.save())
    script = Script(algorithm=FEW_BITS)
    script.train(range(steps_before))
    if hvd.rank() == 0 or route == "all load that of rank 0":
        script.load(saved)
    if route == "broadcast":
        hvd.broadcast_parameters(script.model.state_dict(), 0)
        hvd.broadcast_optimizer_state(script.optimizer, 0)
    script.train(range(20, 40))
    script.check_anchors()
    assert hvd.consensus_distance(script.model) < 5 * hvd.consensus_distance(first.model)


@SEVERAL
@pytest.mark.parametrize("algorithm", [FEW_BITS, "adaptive_groups:bits=2"])
def test_loaded_weights_are_not_rounded(algorithm, delays):
    script = Script("sgd", algorithm=algorithm)
    script.train(range(10))
    other = build_model(seed=4)
    script.model.load_state_dict(other.state_dict())
    script.set_rate(0.0)
    for step in range(25):
        torch.testing.assert_close(script.train([step]), flat(other), rtol=0, atol=1e-12)
    assert not script.feedback.averages.is_exact
    torch.testing.assert_close(script.feedback.averages.vectors[0], script.optimizer.gossip.buffers[0])


@SEVERAL
@pytest.mark.parametrize("steps_with_nan", [1, 12])
@pytest.mark.parametrize("loads_state", [False, True])
def test_training_goes_on_after_a_rollback(steps_with_nan, loads_state):
    def build():
        script = Script("sgd", algorithm=ROUNDED)
        script.optimizer.gossip.warns_of_nan = False
        script.optimizer.param_groups[0]["momentum"] = 0.9 * loads_state
        return script

    tour = shared_tour(("sgd", loads_state), build)
    script = build()
    for stop in tour.transitions[1::2]:
        # The NaN comes just before a transition, so that the steps with it cross that.
        script.load(tour.saved[stop - 1])
        script.backward(0)
        if hvd.rank() == 0:
            script.model[0].weight.grad.fill_(torch.nan)
        script.optimizer.step()
        spoiled = script.train(range(1, steps_with_nan))
        assert steps_with_nan == 1 or spoiled.isnan().any()
        script.check_anchors()
        if loads_state:
            script.load(tour.saved[stop])
            assert torch.equal(tour.replay(script, stop), tour.values_after(stop))
        else:
            script.model.load_state_dict(tour.saved[stop][0])
            check_plain_sgd_goes_on(script)


def check_plain_sgd_goes_on(script):
    """Check that the replicas meet near their weights, and that their mean then follows the mean gradient."""
    loaded = hvd.allgather(flat(script.model)[None])
    averages = script.feedback.averages
    anchors = torch.cat([averages.vectors[0][slot.offset :][: slot.shape.numel()] for slot in averages.slots])
    script.set_rate(0.0)
    start = script.train(range(16))
    assert hvd.consensus_distance(script.model) < 1e-12
    # Until the exact average, a rank that has jumped counts as the anchor.
    assert (start - loaded.mean(0)).norm() <= (loaded - anchors).norm(dim=1).max()

    script.set_rate(0.002)
    move = 0
    errors = []
    for step in range(12):
        found = hvd.allreduce(script.train([step]))
        move -= 0.002 * hvd.allreduce(torch.cat([p.grad.flatten() for p in script.model.parameters()]))
        leftovers = averages.state_dict()["anchor"]["leftovers"]
        errors.append(sum(hvd.allgather_object(sum(float(part.square().sum()) for _, part in leftovers))) ** 0.5)
    assert not averages.is_exact
    # The mean lacks exactly what was rounded away from the last sum that has arrived.
    error = errors[-2 if averages.delayed else -1]
    assert (found - start - move).norm().item() == pytest.approx(error, abs=1e-6)
    assert error < move.norm() / 2


@SEVERAL
@pytest.mark.parametrize("nodes", NODES)
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("plans", [always_delay, never_delay])
def test_fused_passes_and_late_packing_change_no_bit(nodes, name, plans, monkeypatch):
    def trained():
        script = Script(name, dtype=torch.float32)
        script.train(range(8))
        with torch.no_grad():
            script.model[0].weight.add_(3 * (hvd.rank() == 0))
        return script.train(range(8, 18))

    place(monkeypatch, nodes)
    plans(monkeypatch.setattr)
    monkeypatch.setenv("HVD_GOSSIP_CHUNK_BYTES", "40")
    with monkeypatch.context() as patch:
        patch.delattr(anchor.AnchoredAverages, "adopt")
        expected = trained()
    monkeypatch.setattr(packed_transport, "EAGER_BYTES", 40)
    monkeypatch.setattr(packed_transport, "LONG_SLICE_BYTES", 80)
    for module in (segments, packed_means):
        monkeypatch.setattr(module, "PIECE_BLOCKS", 3)
    assert torch.equal(trained(), expected)


@SEVERAL
def test_the_leftovers_of_short_slices_are_kept(monkeypatch):
    """Release 0.4 summed one chunk at a time, and stored a leftover for each."""
    monkeypatch.setenv("HVD_GOSSIP_CHUNK_BYTES", "40")
    script = Script(algorithm=FEW_BITS)
    script.train(range(5))
    saved = script.save()
    expected = script.train(range(5, 9))
    del saved[1]["hvd_gossip"]["feedback"]["anchor"]["has_long_slices"]
    monkeypatch.setattr(packed_transport, "EAGER_BYTES", 40)
    script.load(saved)
    assert torch.equal(script.train(range(5, 9)), expected)


@SEVERAL
def test_the_leftovers_of_unaligned_slices_are_kept(monkeypatch):
    """Release 0.6 gave NCCL slices with a multiple of 8 blocks."""
    monkeypatch.setattr(packed_transport, "unit_blocks", lambda backend, packed: packed.aligned_blocks)
    with monkeypatch.context() as patch:
        patch.setattr(packed_means.Packed, "aligned_blocks", 8)
        script = Script(algorithm=FEW_BITS)
        script.train(range(5))
        saved = script.save()
        expected = script.train(range(5, 9))
    del saved[1]["hvd_gossip"]["feedback"]["anchor"]["aligned_blocks"]
    script.load(saved)
    assert torch.equal(script.train(range(5, 9)), expected)


@SEVERAL
def test_anchors_that_differ_change_the_checksum_of_a_rank():
    script = Script(algorithm=FEW_BITS)
    script.train(range(5))
    averages = script.feedback.averages
    assert len(set(hvd.allgather_object(script.feedback._checksum()))) == 1
    saved = script.save()
    averages.vectors[0][7] += hvd.rank()
    averages.report(-1)
    averages.receive(-1, 0.0)
    assert len(set(hvd.allgather_object(script.feedback._checksum()))) == hvd.size()
    # Loaded anchors that differ are replaced by an exact average.
    saved[1]["hvd_gossip"]["feedback"]["anchor"]["vectors"][0][7] += hvd.rank()
    script.load(saved)
    script.train(range(5, 15))
    script.check_anchors()


@SEVERAL
def test_clamping_after_each_step_needs_no_exact_average(delays):
    script = Script(algorithm=FEW_BITS)
    for step in range(30):
        with torch.no_grad():
            script.model[0].weight.clamp_(-0.3, 0.3)
        script.train([step])
    assert script.feedback.averages.restarts == 1


@SEVERAL
def test_a_frozen_layer_ends_equal_on_all_ranks(delays):
    script = Script(algorithm=FEW_BITS)
    script.train(range(10))
    script.model[0].requires_grad_(False)
    script.train(range(10, 20))
    weights = hvd.allgather(script.model[0].weight[None])
    assert (weights == weights[0]).all()
    script.check_anchors()


@SEVERAL
def test_ranks_that_have_joined_take_part():
    script = Script(algorithm=ROUNDED)
    # Rank 0 has joined while the others go through all modes.
    steps = len(take_tour(script).modes) if hvd.rank() else 0
    hvd.join()
    script.train(range(5))
    script.check_anchors()
    script.check_agreement()
    assert script.optimizer.gossip.step_count == max(hvd.allgather_object(steps)) + 5


@SEVERAL
@pytest.mark.parametrize("nodes", NODES)
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.two_ranks_suffice
def test_the_host_does_not_wait_for_the_gpu(nodes, name, monkeypatch, delays):
    place(monkeypatch, nodes)
    # Adam reads its count of steps, which PyTorch keeps in main memory, but this pretended GPU would put on the device.
    monkeypatch.setitem(OPTIMIZERS, "adamw", partial(torch.optim.AdamW, lr=0.03, fused=True))
    streams = Streams(monkeypatch)
    waits = []
    with strict_groups(world.current(), monkeypatch, streams):
        prompt = Script(name, dtype=torch.float32, transport="nccl")
        expected = prompt.train(range(8))
        prompt.optimizer.gossip.cancel_pending()
        script = Script(name, dtype=torch.float32, transport="nccl")
        for stream in streams.others:
            stream.is_late = True
        with streams.late(own=True, others=True):
            for step in range(8):
                script.backward(step)
                gradients = streams.current_stream().record_event()
                script.optimizer.step()
                waits.append(gradients.query())
            script.optimizer.gossip.cancel_pending()
        torch.testing.assert_close(flat(script.model), expected, rtol=0, atol=1e-6)
    # The first correction of AdamW's momentum reads the count of steps once.
    assert not any(waits[3:]) and sum(waits[1:]) == (name == "adamw")
