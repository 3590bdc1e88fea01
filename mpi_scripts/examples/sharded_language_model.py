"""Fine-tune a pretrained GPT-2 on the texts of Python's ``help()``, with two replicas of two ranks each.

    mpirun -n 4 python mpi_scripts/examples/sharded_language_model.py

FSDP shards each replica, and the ranks that hold the same shard average its gradients. Only rank 0 holds the whole
model, to load and to save it. The first run downloads the model from Hugging Face, unless ``--model`` is a folder.
"""

import argparse
from pydoc_data.topics import topics

import torch
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict, set_model_state_dict
from torch.distributed.fsdp import fully_shard
from transformers import AutoTokenizer, GPT2Config, GPT2LMHeadModel

import hvd_gossip.torch as hvd

BATCH_SIZE = 2
CONTEXT = 32
FOLDER = "runs/sharded_language_model"

parser = argparse.ArgumentParser()
parser.add_argument("--model", default="distilbert/distilgpt2", help="name or folder of a GPT-2 model")
parser.add_argument("--steps", type=int, default=20)
arguments = parser.parse_args()

hvd.init()
mesh = hvd.init_device_mesh(shard_size=2)  # without shard_size, each node holds one replica
device = mesh.device_type

tokenizer = AutoTokenizer.from_pretrained(arguments.model)
text = torch.tensor(tokenizer.encode("".join(topics[name] for name in sorted(topics)), verbose=False), device=device)
sequences = text.unfold(0, CONTEXT, CONTEXT)
train = sequences[:-8]
test = sequences[-8:]

# The meta device allocates nothing, so each rank needs memory only for its shards, which rank 0 fills.
with torch.device("meta"):
    model = GPT2LMHeadModel(GPT2Config.from_pretrained(arguments.model))
for block in model.transformer.h:
    fully_shard(block, mesh=mesh["shard"])
fully_shard(model, mesh=mesh["shard"])
model.to_empty(device=device)
state = GPT2LMHeadModel.from_pretrained(arguments.model).state_dict() if hvd.rank() == 0 else {}
set_model_state_dict(model, state, options=StateDictOptions(full_state_dict=True, broadcast_from_rank0=True))
del state

optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())


@torch.no_grad()
def evaluate(when: str) -> torch.Tensor:
    """Print the test loss and return the logits. All ranks call this, because FSDP gathers each block from them."""
    output = model.eval()(test, labels=test, use_cache=False)
    if hvd.rank() == 0:
        print(f"test loss {when}: {output.loss.item():.3f}")
    return output.logits


evaluate("before training")
model.train()
torch.manual_seed(hvd.rank())  # each rank draws its own batches, also within a replica
for step in range(1, arguments.steps + 1):
    batch = train[torch.randint(len(train), (BATCH_SIZE,))]
    optimizer.zero_grad()
    loss = model(batch, labels=batch, use_cache=False).loss
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm=1.0)  # the norm is that of the whole replica
    optimizer.step()
    mean_loss = hvd.allreduce(loss.detach())
    if hvd.rank() == 0:
        print(f"step {step}: training loss {mean_loss.item():.3f}")

hvd.merge(model)  # only needed with algorithm="gossip", whose replicas differ
logits = evaluate("after training")

# With cpu_offload, the tensors are gathered one at a time, and only rank 0 keeps them.
state = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
if hvd.rank() == 0:
    model.save_pretrained(FOLDER, state_dict=state)
    tokenizer.save_pretrained(FOLDER)
    with torch.no_grad():
        saved_logits = GPT2LMHeadModel.from_pretrained(FOLDER)(test.cpu()).logits
    difference = (saved_logits - logits.cpu()).abs().max().item()
    print(f"saved the model in {FOLDER}; largest difference of a logit after loading it: {difference:.1e}")
    torch.testing.assert_close(saved_logits, logits.cpu(), rtol=1e-4, atol=1e-4)
