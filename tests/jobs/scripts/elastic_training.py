"""Horovod's elastic recipe, which trains until the file `end` exists, and checks its own bookkeeping."""

import argparse
import json
import os
import socket
import time
from pathlib import Path

import torch

import hvd_gossip.torch as hvd

SAMPLES, BATCH_SIZE = 203, 4
parser = argparse.ArgumentParser()
parser.add_argument("--algorithm", default="auto")
parser.add_argument("--on_failure", default="abort")
parser.add_argument("--commit_every", type=int, default=3)
parser.add_argument("--width", type=int, default=50)
options = parser.parse_args()

hvd.init(on_failure=options.on_failure)
inputs = torch.randn(SAMPLES, 5, generator=torch.Generator().manual_seed(0))
targets = inputs.sum(1, keepdim=True)
model = torch.nn.Sequential(torch.nn.Linear(5, options.width), torch.nn.Tanh(), torch.nn.Linear(options.width, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.3 / options.width)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.998**step)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), algorithm=options.algorithm)
sampler = hvd.elastic.ElasticSampler(range(SAMPLES))
loader = torch.utils.data.DataLoader(range(SAMPLES), BATCH_SIZE, sampler=sampler)


def loss_of(indices):
    return (model(inputs[indices]) - targets[indices]).square().mean()


def hang_on_request():
    if (request := Path(f"hang on {socket.gethostname()}")).exists():
        request.unlink()
        time.sleep(1000)


@hvd.elastic.run
def train(state):
    assert state.size == hvd.size() or options.on_failure == "continue", "no callback has seen the new size"
    assert hvd.consensus_distance(model) < 1e-6
    while not (state.epoch and not state.sampler.processed_num and hvd.broadcast_object(Path("end").exists())):
        state.sampler.set_epoch(state.epoch)
        for number, indices in enumerate(loader):
            optimizer.zero_grad()
            loss_of(indices).backward()
            optimizer.step()
            scheduler.step()
            state.sampler.record_batch(number, BATCH_SIZE)
            state.uses += hvd.allreduce(torch.bincount(indices, minlength=SAMPLES), op=hvd.Sum)
            state.step += 1
            time.sleep(0.02)
            hang_on_request()
            if hvd.rank() == 0:
                entry = {"step": state.step, "size": hvd.size(), "process": os.environ["HVD_GOSSIP_ELASTIC_ATTEMPT"]}
                entry |= {
                    "loss": loss_of(torch.arange(SAMPLES)).item(),
                    "bits": getattr(optimizer.gossip, "bits", None),
                }
                with Path("steps").open("a") as file:
                    file.write(json.dumps(entry) + "\n")
            if state.step % options.commit_every == 0:
                state.commit()
        # After a death, this is where the ranks learn that samples are missing.
        state.check_host_updates()
        assert state.uses.min() == 1 and state.uses.sum() < SAMPLES + 4, state.uses
        assert scheduler.last_epoch == state.step
        state.uses.zero_()
        state.epoch += 1
        state.sampler.set_epoch(state.epoch)


uses = torch.zeros(SAMPLES, dtype=torch.int64)
state = hvd.elastic.TorchState(
    model, optimizer, scheduler=scheduler, sampler=sampler, epoch=0, step=0, uses=uses, size=hvd.size()
)
state.register_reset_callbacks([lambda: setattr(state, "size", hvd.size())])
train(state)
assert {int(entry["step"]) for entry in optimizer.state.values()} == {state.step}
if hvd.rank() == 0:
    print(f"trained {state.epoch} epochs", flush=True)
