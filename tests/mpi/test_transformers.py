"""The Trainer of transformers with a distributed optimizer and without a process group."""

from __future__ import annotations

import pytest
import torch
from code_blocks import needs
from script_actions import MasterSGD

from hvd_gossip import torch as hvd

pytestmark = needs("transformers", "accelerate")


def tiny_gpt2():
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(
        GPT2Config(**sizes, bos_token_id=0, eos_token_id=0, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0)
    )


def tokens_of(rank):
    return torch.randint(32, (1, 8), generator=torch.Generator().manual_seed(rank))


def by_trainer(model, optimizer, tokens, path):
    """Take a step of two passes and a step of one, both clipped; return what saves the model."""
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        path, num_train_epochs=1, per_device_train_batch_size=1, gradient_accumulation_steps=2, max_grad_norm=0.1,
        lr_scheduler_type="constant", report_to="none", save_strategy="no", disable_tqdm=True,
    )  # fmt: skip
    data = [{"input_ids": tokens[0], "labels": tokens[0]}] * 3
    trainer = Trainer(model, arguments, train_dataset=data, optimizers=(optimizer, None))
    trainer.train()
    return trainer.save_model


def by_accelerate(model, optimizer, tokens, path):
    """The same in a loop of one's own."""
    from accelerate import Accelerator

    accelerator = Accelerator(gradient_accumulation_steps=2)
    model, optimizer, loader = accelerator.prepare(model, optimizer, torch.utils.data.DataLoader(tokens.repeat(3, 1)))
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(batch, labels=batch).loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad(set_to_none=True)
    model.config.save_pretrained(path)
    return lambda: accelerator.save_model(model, path)


def distributed(model, algorithm):
    # Gossip has no rule for MasterSGD, and averages its gradients.
    plain = (MasterSGD if algorithm == "gossip" else torch.optim.SGD)(model.parameters(), lr=0.5)
    return hvd.DistributedOptimizer(plain, backward_passes_per_step=2, algorithm=algorithm, allreduce_backend="mpi")


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("train", "algorithm"),
    [
        (by_trainer, "allreduce"),
        (by_accelerate, "allreduce"),
        (by_trainer, "auto"),
        (by_accelerate, "auto"),
        (by_accelerate, "gossip"),
    ],
)
def test_allreduce_clips_the_mean_gradient(here, folder, train, algorithm):
    model, plain = tiny_gpt2(), tiny_gpt2()
    train(model, distributed(model, algorithm), tokens_of(here.rank), folder / str(here.rank))
    optimizer, tokens = torch.optim.SGD(plain.parameters(), lr=0.5), torch.cat([*map(tokens_of, range(here.size))])
    for _ in range(2):
        optimizer.zero_grad()
        plain(tokens, labels=tokens).loss.backward()
        torch.nn.utils.clip_grad_norm_(plain.parameters(), 0.1)
        optimizer.step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), check_device=False)


@pytest.mark.parametrize("train", [by_trainer, by_accelerate])
def test_a_saved_model_has_the_logits_of_the_trained_one(here, folder, train):
    model, tokens, path = tiny_gpt2(), tokens_of(here.rank), folder / str(here.rank)
    save = train(model, distributed(model, "dpsgd"), tokens, path)
    save()
    logits = model.cpu().eval()(tokens).logits
    torch.testing.assert_close(type(model).from_pretrained(path)(tokens).logits, logits)
    assert not torch.allclose(tiny_gpt2()(tokens).logits, logits, atol=1e-3)
