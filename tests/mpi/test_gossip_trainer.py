"""The Trainer of transformers after `hvd.init_process_group`, as the manual shows it."""

import gc
import os
import warnings
from importlib.metadata import version
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from code_blocks import examples, needs, run_code
from pretended_cuda import pretended_cuda

from hvd_gossip import torch as hvd

from .test_transformers import tiny_gpt2

pytestmark = needs("transformers", "accelerate")
LATE = {"algorithm": "gossip:delay=true", "compression": "int4"}


@pytest.fixture(autouse=True)
def _job(initialized, process_group, folder, monkeypatch):
    from accelerate.state import AcceleratorState, GradientState

    monkeypatch.chdir(folder)
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    with mock.patch.dict(os.environ):
        hvd.init_process_group("cpu")
        yield
    AcceleratorState._reset_state(reset_partial_state=True)
    # DistributedDataParallel has to go before its group.
    gc.collect()


def build(gossip=None, wrap=None, **options):
    """Return a GossipTrainer, or without `gossip` a plain one."""
    from transformers import Trainer, TrainingArguments

    from hvd_gossip.torch.transformers import GossipTrainer

    rows = (torch.arange(8) + torch.arange(40)[:, None]) % 32
    data = [{"input_ids": row, "labels": row} for row in rows]
    usual = {"max_steps": 8, "learning_rate": 0.01, "per_device_train_batch_size": 2, "use_cpu": True}
    usual |= {"gradient_accumulation_steps": 2, "save_strategy": "no", "report_to": "none", "disable_tqdm": True}
    model = tiny_gpt2()
    common = (model, TrainingArguments("output", **usual | options), None, data, data)
    if gossip is None:
        return Trainer(*common, optimizers=(wrap and wrap(model), None))
    return GossipTrainer(*common, gossip=gossip)


def test_the_variables_are_those_of_torchrun(here):
    found = [int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")]
    assert found == [dist.get_rank(), dist.get_world_size(), here.local_rank, here.local_size]


@pytest.mark.parametrize("visible", [1, 2])
def test_accelerate_names_only_a_gpu_that_the_rank_sees(here, monkeypatch, visible):
    from accelerate import PartialState

    named = []
    with pretended_cuda(monkeypatch), monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "device_count", lambda: visible)
        patch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device("cuda"))
        patch.setattr("accelerate.state.check_cuda_p2p_ib_support", lambda: True)
        patch.setattr(dist, "barrier", lambda device_ids=None: named.append(device_ids))
        hvd.init_process_group("cuda")
        state = PartialState()
        state.wait_for_everyone()
    gpu = here.local_rank if visible > 1 else 0
    # accelerate also passes this index to DistributedDataParallel as its device.
    assert state.local_process_index == state.device.index == gpu
    assert named == [[gpu]]


def test_the_example_trains_and_saves_one_model(here):
    variables = run_code("transformers.rst", examples("transformers.rst")[1])
    model = variables["model"]
    assert hvd.consensus_distance(model) == 0
    assert variables["trainer"].evaluate()["eval_loss"] < 0.6
    torch.testing.assert_close(type(model).from_pretrained("output/final").state_dict(), model.state_dict())


def test_the_hook_and_an_exact_mean_train_the_model_of_ddp():
    plain, hooked, ours = (build(gossip, optim="sgd") for gossip in (None, None, {"algorithm": "auto"}))
    exec(examples("transformers.rst")[0], {"trainer": hooked})
    callback = hooked.callback_handler.callbacks[-1]
    for trainer in (plain, hooked, ours):
        trainer.train()
        torch.testing.assert_close(trainer.model.state_dict(), plain.model.state_dict())
    assert callback.state.bytes_sent > 0
    callback.state._traffic.bytes = 0
    hooked.train()
    assert callback.state.bytes_sent > 0


@pytest.mark.ranks(2, 4, reason="one rank has no hook")
def test_the_hook_resumes_exactly_from_a_checkpoint_that_was_moved(here):
    from hvd_gossip.ddp.transformers import Int4Callback

    def train(checkpoint=None, **options):
        trainer = build(**options)
        trainer.add_callback(Int4Callback(trainer, compression="int4"))
        trainer.train(checkpoint)
        return torch.nn.utils.parameters_to_vector(trainer.model.parameters())

    if version("transformers").startswith("4."):
        os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    whole = train(save_strategy="steps", save_steps=4)
    hvd.barrier()
    if here.rank == 0:
        Path("output/checkpoint-4").rename("moved")
    hvd.barrier()
    assert torch.equal(train("moved"), whole)
    Path(f"moved/int4_state_{here.rank}.pt").unlink()
    hvd.barrier()
    assert 0 < (train("moved") - whole).abs().mean() < 0.01


@pytest.mark.parametrize(
    ("gossip", "name"),
    [({}, "gossip"), (LATE, "gossip:delay=true"), ({"graph": "ring"}, "gossip"), ({"compression": "int4"}, "mean")],
    ids=str,
)
def test_any_option_chooses_the_method_as_the_optimizer_does(gossip, name):
    trainer = build(gossip, max_steps=1)
    trainer.train()
    assert trainer.optimizer.optimizer.gossip.method.name == name


def test_steps_make_no_collective_calls_of_torch():
    counts = []
    for steps in (2, 5):
        trainer = build(LATE, max_steps=steps)
        before = dist.group.WORLD._get_sequence_number_for_group()
        trainer.train()
        counts.append(dist.group.WORLD._get_sequence_number_for_group() - before)
    assert counts[0] == counts[1]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("gossip", [LATE, {"algorithm": "local_sgd:period=3"}], ids=str)
def test_checkpoints_hold_the_model_that_was_evaluated_and_resume(gossip):
    # transformers 4 would load the optimizer to accelerate's device "cpu:0", which PyTorch refuses.
    if version("transformers").startswith("4."):
        os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    options = {"save_strategy": "steps", "save_steps": 4, "eval_strategy": "steps", "eval_steps": 4}
    # The earlier checkpoint counts as the best one.
    whole = build(gossip, **options, load_best_model_at_end=True, greater_is_better=True)
    whole.train()
    early, late = (entry["eval_loss"] for entry in whole.state.log_history if "eval_loss" in entry)
    assert whole.evaluate()["eval_loss"] == pytest.approx(early)
    resumed = build(gossip, **options)
    resumed.train("output/checkpoint-4")
    assert resumed.optimizer.optimizer.gossip.step_count == 8
    assert abs(resumed.evaluate()["eval_loss"] - late) < 0.2 * (early - late)


def test_averaging_twice_gets_one_warning(here):
    def wrap(model):
        plain = torch.optim.SGD(model.parameters(), 0.1)
        return hvd.DistributedOptimizer(plain, algorithm="gossip", backward_passes_per_step=2)

    for trainer, expected in ((build(wrap=wrap), here.rank == 0), (build({}), 0)):
        with warnings.catch_warnings(record=True) as found:
            warnings.simplefilter("always")
            trainer.train()
        assert sum("both average these parameters" in str(entry.message) for entry in found) == expected


@pytest.mark.skipif(torch.cuda.is_available(), reason="with a GPU, the Trainer finds the ranks by itself")
def test_a_trainer_that_believes_to_be_alone_is_refused():
    with pytest.raises(ValueError, match=r"knows 1 of the 2 ranks.*use_cpu=True"):
        build({}, use_cpu=False)
