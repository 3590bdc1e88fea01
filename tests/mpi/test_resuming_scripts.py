"""Every usual way to save and resume continues the training, and small writes reset nothing."""

import copy

import pytest
import torch
import torch.distributed.checkpoint as dcp
from linear_scripts import distribute, line, load_everywhere, mean, save_mean, through_a_file, train
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict

from hvd_gossip import torch as hvd

pytestmark = pytest.mark.usefixtures("initialized")


def start(way):
    model = line()
    return model, distribute(torch.optim.SGD(model.parameters(), 0.01), way, model)


def load_on_rank_0(model, optimizer, saved):
    if hvd.rank() == 0:
        load_everywhere(model, optimizer, saved)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)


def load_and_broadcast_weights_last(model, optimizer, saved):
    load_on_rank_0(model, optimizer, saved)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)


def save_state_dicts(model, optimizer, folder):
    return through_a_file(get_state_dict(model, optimizer))


def load_state_dicts(model, optimizer, saved):
    set_state_dict(model, optimizer, model_state_dict=saved[0], optim_state_dict=saved[1])


def save_folder(model, optimizer, folder):
    with hvd.averaged(model):
        state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
        if hvd.rank() == 0:
            dcp.save(state, checkpoint_id=folder, no_dist=True)
    hvd.barrier()
    return folder


def load_folder(model, optimizer, folder):
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    dcp.load(state, checkpoint_id=folder, no_dist=True)
    load_state_dicts(model, optimizer, list(state.values()))


ROUTES = {
    "all load": (save_mean, load_everywhere),
    "rank 0 loads": (save_mean, load_on_rank_0),
    "weights last": (save_mean, load_and_broadcast_weights_last),
    "state dicts": (save_state_dicts, load_state_dicts),
    "folder": (save_folder, load_folder),
}


@pytest.mark.sampled(4, shift=2)
@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("stop", [3, 12, 15])
@pytest.mark.parametrize(
    "way", ["auto", "gossip", "gradient_tracking", "diloco:period=5", "diloco:period=5,delay=3,xi=0.5"]
)
def test_every_way_to_resume_continues_the_training(here, folder, route, stop, way):
    save, load = ROUTES[route]
    model, optimizer = start(way)
    train(model, optimizer, stop)
    optimizer.zero_grad()
    saved = save(model, optimizer, folder)
    train(model, optimizer, 11)
    twin, resumed = start(way)
    load(twin, resumed, saved)
    train(twin, resumed, 11)
    assert resumed.gossip.step_count == optimizer.gossip.step_count == stop + 11
    assert mean(twin) == pytest.approx(mean(model))
    assert type(resumed.param_groups[0]["lr"]) is float


@pytest.mark.sampled(3)
@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("route", ROUTES)
def test_every_way_to_resume_continues_in_4_bits(here, folder, route):
    """Only the errors of rounding may be lost, which are a small part of one update."""
    save, load = ROUTES[route]
    model, optimizer = start("int4")
    train(model, optimizer, 5)
    optimizer.zero_grad()
    saved = save(model, optimizer, folder)
    train(model, optimizer, 5)
    twin, resumed = start("int4")
    load(twin, resumed, saved)
    train(twin, resumed, 5)
    assert resumed.gossip.step_count == 10
    assert hvd.consensus_distance(twin) == 0
    assert mean(twin) == pytest.approx(mean(model), abs=0 if route == "state dicts" else 1e-3)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_distributed_checkpoint_without_our_state_loads_with_a_warning(here, folder):
    model = line(3.0)
    save_folder(model, torch.optim.SGD(model.parameters(), 0.5), folder)
    model, optimizer = start("diloco")
    with pytest.warns(UserWarning, match="lacks the state"):
        load_folder(model, optimizer, folder)
    assert (mean(model), optimizer.param_groups[0]["lr"]) == (3, 0.5)


def test_a_flat_state_dict_says_that_it_drops_the_state(here):
    if here.size == 1:
        pytest.skip("a single rank has no such state")
    model, optimizer = start("diloco")
    train(model, optimizer, 1)
    with pytest.warns(UserWarning, match="flatten_optimizer_state_dict"):
        get_state_dict(model, optimizer, options=StateDictOptions(flatten_optimizer_state_dict=True))


@pytest.mark.parametrize(
    ("way", "counts", "is_refused"),
    [("local_sgd:period=5", (13, 0), False), ("diloco:period=5", (13, 0), True), ("dpsgd", (13, 7), True)],
)
def test_ranks_at_different_steps_follow_or_get_one_error(here, way, counts, is_refused):
    model, optimizer = start(way)
    states = {}
    for step in range(1, 14):
        train(model, optimizer, 1)
        states[step] = copy.deepcopy(optimizer.state_dict())
    model, optimizer = start(way)
    if count := counts[min(here.rank, 1)]:
        optimizer.load_state_dict(states[count])
    if is_refused and here.size > 1:
        with pytest.raises(ValueError, match=f"rank 0 is at step 13 and rank 1 at step {counts[1]}"):
            train(model, optimizer, 2)
        optimizer.gossip.backward_passes.reset()
        hvd.broadcast_optimizer_state(optimizer)
    train(model, optimizer, 2)
    assert optimizer.gossip.step_count == 15
    assert hvd.consensus_distance(model) < 1e-12 or way == "dpsgd"


WRITES = {
    "broadcast": lambda model: hvd.broadcast_parameters(model.state_dict(), root_rank=0),
    "merge": hvd.merge,
    "rounding": lambda model: model.weight.data.copy_(model.weight.data.float()),
    "reload": lambda model: model.load_state_dict(copy.deepcopy(model.state_dict())),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("write", WRITES)
def test_a_write_that_changes_little_resets_nothing(here, write):
    means = []
    for action in (WRITES[write], lambda model: None):
        model, optimizer = start("diloco:period=5")
        train(model, optimizer, 15)
        action(model)
        train(model, optimizer, 10)
        means.append(mean(model))
    assert means[0] == pytest.approx(means[1], rel=1e-5)


def test_a_new_head_replaces_only_its_own_outer_state(here):
    results = []
    for has_new_head in (False, True):
        model = nn.Linear(4, 1).double()
        nn.init.constant_(model.weight, 100)
        nn.init.ones_(model.bias)
        optimizer = distribute(torch.optim.SGD(model.parameters(), 0.01), "diloco:period=2")
        train(model, optimizer, 4)
        if has_new_head:
            nn.init.zeros_(model.bias)
        optimizer.param_groups[0]["lr"] = 0.0
        train(model, optimizer, 2)
        results.append(model.weight)
    assert torch.equal(*results) and model.bias.item() == 0
