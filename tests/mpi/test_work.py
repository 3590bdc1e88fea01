"""`Mixer.start` and `Work` in a user's algorithm, and the ranges that a step shows in `torch.profiler`."""

import pytest
import torch
from stragglers import straggler
from torch.profiler import ProfilerActivity, profile

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import Algorithm, Capabilities
from hvd_gossip.comm.runtime import progress_thread, stall
from hvd_gossip.mixing.base import Average, DelegatingMixer, assign, mix_last

from .test_optimizer import OPTIMIZERS, backward, model, parameters_equal
from .test_overlap import pair, step


@pytest.fixture
def background(here):
    if here.size == 1 or not progress_thread.is_allowed():
        pytest.skip("one rank exchanges nothing" if here.size == 1 else "MPI runs without MPI_THREAD_MULTIPLE")


class Steps(Algorithm):
    def __init__(self, function, **capabilities):
        self.function, self.capabilities = function, Capabilities(**capabilities)

    def step(self, x, local, mixer, state):
        self.function(x, local.update, mixer)


def train(here, algorithm, overlaps=False, steps=4, **options):
    module = model()
    optimizer = OPTIMIZERS["momentum"](module.parameters())
    overlap = module if overlaps else None
    graph = "auto" if algorithm == "dasgd" else "one_peer_exponential"
    hvd.DistributedOptimizer(optimizer, algorithm=algorithm, graph=graph, overlap=overlap, **options)
    for number in range(steps):
        step(module, optimizer, number + 10 * here.rank)
    return module, optimizer.gossip


def from_a_copy(x, update, mixer):
    update()
    work = mixer.start(Average(x))
    x[0].zero_()
    assign(x, work.wait())


def in_place(x, update, mixer):
    update()
    mixer.start(Average(x), out=x).wait()


def into_other_buffers(x, update, mixer):
    update()
    out = [torch.empty_like(buffer) for buffer in x]
    mixer.start(Average(x), out).wait()
    assign(x, out)


def beside_a_discarded_one(x, update, mixer):
    stale = mixer.start(Average(x))
    if stale.is_pending:
        stale.then(lambda _: pytest.fail("a discarded average has no result"))
    update()
    work = mixer.start(Average(x))
    stale.discard()
    assign(x, work.wait())


def beside_a_blocking_one(x, update, mixer):
    work = mixer.start(Average(x))
    update()
    mixer.mix(x)
    work.discard()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_later", [False, True])
@pytest.mark.parametrize(
    "function", [from_a_copy, in_place, into_other_buffers, beside_a_discarded_one, beside_a_blocking_one]
)
def test_start_gives_what_mix_gives(here, function, is_later):
    module, gossip = train(here, Steps(function, averages_later=is_later))
    assert gossip.engine.pending.count == 0
    parameters_equal(module, train(here, "dpsgd")[0], exact=True)


def ends_with_mix(x, update, mixer):
    update()
    mixer.mix(x)


def ends_with_mix_last(x, update, mixer):
    update()
    mix_last(mixer, x)


def test_the_last_average_of_a_users_algorithm_is_deferred(here, background):
    module, gossip = train(here, Steps(ends_with_mix_last, overlaps_forward=True), overlaps=True)
    assert gossip.engine.pending.count == 1
    parameters_equal(module, train(here, "dpsgd")[0], exact=True)


def test_an_algorithm_that_ends_with_mix_blocks_and_says_so(here, background, recwarn):
    module, gossip = train(here, Steps(ends_with_mix, overlaps_forward=True), overlaps=True, steps=21)
    assert gossip.engine.pending.count == 0
    assert ["Use mix_last" in str(warning.message) for warning in recwarn] == [True] * (here.rank == 0)
    parameters_equal(module, train(here, "dpsgd", steps=21)[0], exact=True)


def test_a_mix_before_the_last_average_blocks(here):
    def twice(x, update, mixer):
        mixer.mix(x)
        ends_with_mix_last(x, update, mixer)

    modules = [train(here, Steps(twice, overlaps_forward=True), overlaps, steps=21)[0] for overlaps in (False, True)]
    parameters_equal(*modules, exact=True)


def test_mix_blocks_with_overlap(here, background):
    module, gossip = train(here, "dpsgd", overlaps=True)
    gossip.engine.finish()
    gossip.engine.algorithm_mixer.mix(gossip.engine.buffers)
    assert gossip.engine.pending.count == 0
    assert {type(parameter) for parameter in module.parameters()} == {torch.nn.Parameter}


def test_a_mixer_of_the_user_sees_every_average(here):
    seen = []

    class Timed(DelegatingMixer):
        start = 0.0

        def mix(self, buffers):
            seen.append(buffers)
            super().mix(buffers)

    train(here, Steps(lambda x, update, mixer: ends_with_mix_last(x, update, Timed(mixer))))
    assert len(seen) == 4 * (here.size > 1)


@pytest.mark.parametrize("algorithm", ["dasgd:period=4", "noloco:period=4,delay=1,outer_momentum=0"])
def test_late_averages_of_groups_run_in_the_background(here, background, algorithm):
    _, gossip = train(here, algorithm, group_size=2 - here.size % 2)
    assert gossip.engine.pending.count == 1
    gossip.cancel_pending()


@pytest.mark.parametrize(("algorithm", "overlaps"), [("dpsgd", True), ("dpsgd:order=awc", True), ("dasgd", False)])
def test_averages_that_have_to_block_say_so_once(here, background, monkeypatch, recwarn, algorithm, overlaps):
    expected, _ = train(here, algorithm)
    monkeypatch.setattr(progress_thread, "is_allowed", lambda: False)
    module, gossip = train(here, algorithm, overlaps)
    told = [str(warning.message) for warning in recwarn]
    message = "Averages do not overlap with computation, because MPI was started without MPI_THREAD_MULTIPLE."
    assert told == [message] * (here.rank == 0)
    assert gossip.engine.pending.count == 0
    parameters_equal(module, expected, exact=True)


@pytest.mark.filterwarnings("ignore:.*Profiler clears events")
@pytest.mark.parametrize(("overlaps", "name"), [(False, "exchange"), (True, "wait")])
def test_a_profile_names_the_parts_of_a_step(here, background, overlaps, name):
    module, optimizer = pair("dpsgd", "ring")[overlaps]
    step(module, optimizer, 0)
    with profile(activities=[ProfilerActivity.CPU]) as profiler:
        for number in range(3):
            step(module, optimizer, number)
        backward(module, 0)
    counts = {event.key: event.count for event in profiler.key_averages()}
    assert counts["hvd_gossip::update"] == 3
    assert counts[f"hvd_gossip::{name}"] >= 3


@pytest.mark.filterwarnings("ignore:.*Profiler clears events")
def test_a_profile_shows_the_wait_for_a_straggler(here, background):
    module, optimizer = pair("dpsgd", "complete")[0]
    step(module, optimizer, 0)
    with profile(activities=[ProfilerActivity.CPU]) as profiler:
        here.barrier()
        # Rank 0 is late until the others poll for a post in its shared memory.
        with straggler(0, stall, "_poll", lambda done, rank, *_: rank == 0):
            step(module, optimizer, 1)
    waits = [event for event in profiler.events() if event.name == "hvd_gossip::wait" and event.cpu_parent]
    assert here.rank == 0 or any(event.cpu_parent.name == "hvd_gossip::exchange" for event in waits)
