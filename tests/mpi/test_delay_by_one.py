"""Delay-by-one on ranks: its average runs in the background, and nothing that a script does meanwhile changes it."""

import pytest
import torch
from gossip_scripts import Script
from linear_scripts import distribute, line, load_everywhere, mean, save_mean, train
from small_regression import OPTIMIZERS, batch, build_model, flat, loss

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime import progress_thread
from hvd_gossip.sim import Simulator

pytestmark = [pytest.mark.usefixtures("initialized"), pytest.mark.some_on_four_ranks]


def new_script(name="sgd", **options):
    return Script(name, algorithm="delay_by_one:gain=true" if name == "adamw" else "delay_by_one", **options)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("options", [{}, {"transport": "gloo"}, {"overlap": True}], ids=str)
def test_ranks_equal_the_simulator(name, options):
    script = new_script(name, **options)
    sim = Simulator(build_model(), hvd.size(), OPTIMIZERS[name], loss, algorithm=script.gossip.requested_algorithm)
    for step in range(20):
        sim.step(batch(step, hvd.size()))
    torch.testing.assert_close(script.train(range(20)), flat(sim.stack.replica(hvd.rank())), rtol=0, atol=1e-9)


@pytest.mark.ranks(2, 3, 4, 6, 7, reason="one rank exchanges nothing")
@pytest.mark.parametrize("transport", ["mpi", "gloo"])
def test_the_average_runs_in_the_background_without_further_options(here, transport):
    """Rank 0 begins its step only after the others have computed their next gradients."""
    if not progress_thread.is_allowed():
        pytest.skip("MPI runs without MPI_THREAD_MULTIPLE")
    script = new_script(transport=transport)
    script.train(range(3))
    if here.rank == 0:
        here.barrier()
    script.train([3])
    script.loss(4).backward()
    assert script.gossip.engine.pending.count == 1
    if here.rank != 0:
        here.barrier()
    if transport == "mpi":
        # The average arrives although no rank waits for it or takes another step.
        ((_, work),) = script.gossip.engine.pending._late
        work.future.result(timeout=60)
        torch.testing.assert_close(work.result[0], hvd.allreduce(script.gossip.engine.buffers[0]))


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("clamps", [False, True])
def test_a_resumed_script_is_equal_bit_for_bit(name, clamps):
    def trained(script, steps):
        for step in steps:
            script.train([step])
            for parameter in script.model.parameters() if clamps else ():
                parameter.data.clamp_(-0.3, 0.3)
        return flat(script.model)

    first = new_script(name)
    trained(first, range(7))
    saved = first.save()
    expected = trained(first, range(7, 12))
    for script in (new_script(name), first):
        script.load(saved)
        assert torch.equal(trained(script, range(7, 12)), expected)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("action", ["evaluate the mean", "forward on rank 0", "load on rank 0", "closure"])
def test_what_a_script_does_between_steps_changes_no_bit(action):
    expected = new_script().train(range(8))
    script = new_script()
    for step in range(8):
        if action == "closure":
            script.optimizer.zero_grad()
            script.optimizer.step(lambda step=step: script.loss(step).backward())
        else:
            script.train([step])
        if action == "evaluate the mean":
            with hvd.averaged(script.model):
                script.loss(step)
        elif hvd.rank() == 0 and action == "forward on rank 0":
            script.loss(step)
        elif hvd.rank() == 0 and action == "load on rank 0":
            script.load(script.save())
    assert torch.equal(flat(script.model), expected)


@pytest.mark.parametrize("shift", [0, 0.5, 100])
def test_a_checkpoint_of_the_mean_continues_with_what_is_written_after_loading(here, tmp_path, shift):
    model = line()
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), "delay_by_one")
    train(model, optimizer, 5)
    load_everywhere(model, optimizer, save_mean(model, optimizer, tmp_path))
    model.weight.data += shift
    train(model, optimizer, 1)
    assert model.weight.mean().item() == pytest.approx(shift - 5 * (here.size + 1) / 2 - (1 + here.rank))


def test_accumulated_gradients_take_one_average_per_step():
    plain = new_script()
    expected = plain.train(range(6))
    script = new_script(backward_passes_per_step=2)
    for step in range(6):
        script.optimizer.zero_grad()
        for _ in range(2):
            (script.loss(step) / 2).backward()
        script.optimizer.step()
    assert torch.equal(flat(script.model), expected)
    assert script.gossip.traffic.bytes == plain.gossip.traffic.bytes


def test_ranks_with_less_data_join(here):
    model = line()
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), "delay_by_one")
    train(model, optimizer, 2 + 3 * here.rank)
    hvd.join()
    updates = [(2 + 3 * rank) * (1 + rank) for rank in range(here.size)]
    assert mean(model) == pytest.approx(-sum(updates) / here.size)
    assert optimizer.gossip.step_count == 3 * here.size - 1


def test_a_layer_that_is_frozen_during_an_average_still_gets_it():
    script = new_script()
    script.train(range(5))
    expected = hvd.allreduce(flat(script.model[0]))
    script.model[0].requires_grad_(False)
    script.train(range(5, 9))
    torch.testing.assert_close(flat(script.model[0]), expected)


@pytest.mark.parametrize("transport", ["mpi", "gloo"])
def test_a_shutdown_during_an_average_leaves_the_model_as_it_is(transport):
    script = new_script(transport=transport)
    expected = script.train(range(4))
    hvd.shutdown()
    assert torch.equal(flat(script.model), expected)
    hvd.init()
    assert torch.equal(new_script(transport=transport).train(range(4)), expected)


def test_an_optimizer_that_evaluates_its_closure_repeatedly_is_refused():
    with pytest.raises(ValueError, match="LBFGS evaluates its closure several times"):
        hvd.DistributedOptimizer(torch.optim.LBFGS(line().parameters()), algorithm="delay_by_one")
