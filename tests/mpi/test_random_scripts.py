"""A distributed model is an ordinary one: random scripts, with every algorithm of the table on every path."""

import inspect
import os
import random
import zlib
from itertools import accumulate, pairwise

import pytest
import script_actions as actions
import torch
from jobs.scripts.forced_plans import always_delay
from script_actions import Script

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import ALGORITHMS, LocalOptimizer, algorithm
from hvd_gossip.comm.transport import binding
from hvd_gossip.mixing.base import IdentityMixer
from hvd_gossip.mixing.layout import Slot
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.mixing.writes import WriteDetector

SPECS = [name + ":period=2" * ("period" in inspect.signature(build).parameters) for name, build in ALGORITHMS.items()]
SPECS += ["dpsgd:order=awc", "push_sum:stale=true", "average_state:base=d2", "periodic_gossip:period=2,base=choco"]
SPECS += ["gossip", "gossip:delay=true"]
SPECS += ["noloco:period=3,delay=2,xi=0.5", "delayed:average=global", "gradient_tracking:order=atc"]
UNLIKE_PLAIN = ("delayed", "dasgd", "diloco", "noloco", "quasi_global", "push_sum:stale")
"""Methods whose equal replicas take other steps than their optimizer would alone."""
BY_GLOO = ("dpsgd", "dpsgd:order=awc", "gradient_tracking", "push_sum:stale=true", "dasgd:period=2")
BY_GLOO += ("delay_by_one",)
SEEDS = range(int(os.environ.get("HVD_GOSSIP_TEST_SEEDS", "1")))


def is_like_plain(spec):
    """Return whether equal replicas go where their optimizer would alone, even if it overwrites a script's writes."""
    return not spec.startswith(UNLIKE_PLAIN) and not algorithm(spec).asynchronous


def paths(spec):
    method = algorithm(spec)
    can = method.capabilities
    overlaps = ["overlap", "overlap by messages"] * (can.overlaps_forward or can.overlaps_backward)
    others = ["groups"] * can.supports_groups + ["fit_to_link", "node_peers", "overlap on node_peers"] * (
        spec == "dpsgd"
    )
    others += ["gloo", *["overlap by gloo"] * bool(overlaps)] * (spec in BY_GLOO)
    return ["rows"] + ["slices", "messages", *overlaps, *others] * (not method.centralized)


def wrapper_of(seed):
    """Return where a script has Lookahead: inside of the distributed optimizer, outside of it, or nowhere."""
    return ("inside", "outside", None)[seed % 3]


# The default has the values of "allreduce". Three cases in a row let each sample meet it.
DEFAULT_CASES = [("allreduce", "default", i) for i in range(3 * len(SEEDS))]


@pytest.fixture(params=[(s, path, i) for s in SPECS for path in paths(s) for i in SEEDS] + DEFAULT_CASES, ids=str)
def case(request, here, monkeypatch):
    """The spec of an algorithm, a seed, and a distributed script."""
    spec, path, _ = request.param
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", "0" if "messages" in path else "1")
    if path == "slices":
        monkeypatch.setattr(binding, "MIN_SLICED_BYTES", {True: 0, False: 0})
    if "delay=true" in spec:
        always_delay(monkeypatch.setattr)
    method, seed = algorithm(spec), zlib.crc32(f"{request.node.name} {here.size}".encode())
    may_keep_weights = "equal_data" in request.node.name and is_like_plain(spec)
    script = Script(seed, not method.capabilities.has_own_momentum, may_keep_weights)
    if "wrappers" in request.node.name and wrapper_of(seed) == "inside":
        script.optimizer = actions.Lookahead(script.optimizer)
    if path == "default":
        hvd.DistributedOptimizer(script.optimizer)
        return spec, seed, script
    graph = "node_peers:ranks_per_node=2" if "node_peers" in path else "ring:weights=lazy"
    hvd.DistributedOptimizer(
        script.optimizer,
        backward_passes_per_step=2,
        algorithm=spec,
        allreduce_backend="mpi",
        graph=None if method.centralized else graph,
        transport="gloo" if "gloo" in path else "auto",
        fit_to_link=path == "fit_to_link",
        overlap=script.model if "overlap" in path else None,
        group_size=2 if path == "groups" and here.size == 4 else None,
    )
    return spec, seed, script


class DenseReference:
    """The steps of a method on one vector, which stands for all of the equal replicas."""

    def __init__(self, script, method, self_weight):
        self.script, self.method, self.update = script, method, script.optimizer.step
        self.mixer, self.writes, self.steps = IdentityMixer(2, Traffic()), WriteDetector(), 0
        ends = list(accumulate(p.numel() for p in script.parameters))
        self.writes.slots = [Slot(0, begin, (end - begin,), (1,)) for begin, end in pairwise([0, *ends])]
        self.mixer.self_weight = lambda: self_weight

    def step(self, **options):
        if options:
            # This is `get_state_dict`, which creates the optimizer's state.
            return
        script = self.script
        x, g = [script.values()], [torch.cat([p.grad.flatten() for p in script.parameters])]

        def update():
            self.spread(x, "data"), self.spread(g, "grad"), self.update()
            x[0].copy_(script.values())

        self.state = self.state if self.steps else self.method.init(x)
        if self.method.keeps_parameters(self.state) and (write := self.writes.find(x)):
            self.method.follow(write, self.state)
        local = LocalOptimizer(update, self.steps, lambda: [script.optimizer.param_groups[0]["lr"]])
        self.state = self.method.transform_gradient(x, g, local, self.mixer, self.state)
        self.state, self.steps = self.method.step(x, local, self.mixer, self.state), self.steps + 1
        self.spread(x, "data"), self.writes.remember(x)

    def spread(self, buffers, name):
        parameters = self.script.parameters
        for p, values in zip(parameters, buffers[0].split([p.numel() for p in parameters]), strict=True):
            getattr(p, name).copy_(values.view(p.shape))


def do(action, seed, *scripts):
    for script in scripts:
        # `torch.manual_seed` takes longer than most actions.
        torch.default_generator.manual_seed(seed)
        script.optimizer.zero_grad()
        action(script)


def addresses(script):
    return [p.data_ptr() for p in script.parameters]


@pytest.mark.sampled(53)
@pytest.mark.usefixtures("own_squares")
@pytest.mark.also_one_rank
def test_with_equal_data_a_script_gets_what_it_gets_alone(here, case):
    spec, seed, script = case
    method, draw = algorithm(spec), random.Random(seed)
    twin = Script(seed, not method.capabilities.has_own_momentum, is_like_plain(spec))
    choices = actions.REPLACEMENTS + 2 * actions.OTHERS
    if spec.startswith(UNLIKE_PLAIN) and here.size > 1:
        twin.optimizer.step = DenseReference(twin, method, 1 / min(3, here.size)).step
    else:
        choices += [actions.freeze_or_thaw, actions.broadcast, actions.resume_from_rank_0, actions.resume_from_mean]
    if method.asynchronous:
        # `hvd.averaged` publishes the weights that are swapped in.
        choices = [action for action in choices if action is not actions.swap_weights_for_validation]
        # With updates, their pace would decide the result.
        script.optimizer.param_groups[0]["lr"] = twin.optimizer.param_groups[0]["lr"] = 0.0
    done, seen = [], []
    for number in range(8):
        done += [draw.choice(actions.STEPS), *draw.sample(choices, 2)]
        for action in done[-3:]:
            do(action, seed + number, script, twin)
        seen.append([[one.values(), *map(torch.clone, one.kept)] for one in (script, twin)])
    for got, expected in seen:
        torch.testing.assert_close(got, expected, msg=lambda text: f"{text}\n{[action.__name__ for action in done]}")


@pytest.mark.sampled(40)
def test_parameters_stay_where_they_are_and_at_a_rate_of_zero_as_they_were_written(here, case):
    _, seed, script = case
    draw, seen = random.Random(seed), []
    for write in draw.sample([*actions.REPLACEMENTS, actions.broadcast, actions.merge], 3):
        script.optimizer.param_groups[0]["lr"] = 0.02
        for _ in range(draw.randint(1, 3)):
            do(draw.choice(actions.STEPS), draw.randrange(1000) + here.rank, script)
        script.optimizer.param_groups[0]["lr"] = 0.0
        before = script.values()
        do(write, draw.randrange(1000), script)
        written, places = script.values(), []
        if all(here.allgather(torch.equal(written, before))):
            # A write that changes nothing leaves what is under way.
            continue
        for _ in range(3):
            do(actions.plain_step, here.rank, script)
            places.append(addresses(script))
        hvd.consensus_distance(script.model)
        seen.append((write, written, script.values(), places))
    for write, written, values, places in seen:
        assert (values - written).abs().max() < 1e-12, write.__name__
        assert places[0] == places[1] == places[2] or isinstance(script.optimizer, actions.ReplacingSGD)
    if all(write is not actions.load_vector for write, *_ in seen):
        assert [p.untyped_storage().nbytes() for p in script.parameters] == [p.nbytes for p in script.parameters]


@pytest.mark.sampled(40, shift=1)
@pytest.mark.filterwarnings("ignore:rank .*not finite")
@pytest.mark.usefixtures("own_squares")
def test_wrappers_rollbacks_and_conversions_leave_the_model_that_a_script_gets_alone(here, case):
    spec, seed, script = case
    draw = random.Random(seed)
    twin = Script(seed, not algorithm(spec).capabilities.has_own_momentum)
    if wrapper_of(seed):
        twin.optimizer = actions.Lookahead(twin.optimizer)
    if wrapper_of(seed) == "outside":
        script.optimizer = actions.Lookahead(script.optimizer)
    done = [actions.plain_step] * draw.randint(1, 3)
    for event in draw.sample([actions.roll_back_after_nan, actions.convert_for_good, actions.convert_and_back], 3):
        done += [event] + [actions.plain_step] * draw.randint(1, 3)
    for number, action in enumerate(done):
        do(action, seed + number, script, twin)
    with hvd.averaged(script.model):
        mean = script.values()
    names = [action.__name__ for action in done]
    assert mean.dtype == torch.float32 and mean.isfinite().all(), names
    if is_like_plain(spec):
        torch.testing.assert_close(mean, twin.values(), rtol=1e-4, atol=1e-5, msg=lambda text: f"{text}\n{names}")
