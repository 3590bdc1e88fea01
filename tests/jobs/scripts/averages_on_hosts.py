"""Without updates, each method keeps the mean of a model that TCP carries in many chunks, and comes close to it."""

import sys

import torch

import hvd_gossip.torch as hvd

CASES = [
    {"graph": "ring"},
    {"algorithm": "dpsgd:order=awc", "overlap": True, "compression": hvd.Compression.bf16},
    {"algorithm": "gradient_tracking", "overlap": True},
    {"algorithm": "delayed:average=global", "overlap": True},
    {"algorithm": "local_sgd:period=5"},
    {"algorithm": "dasgd:period=2"},
    {"algorithm": "delay_by_one"},
    {"fit_to_link": True},
    {"group_size": 3},
]

hvd.init()
kept = []
for options in CASES:
    torch.manual_seed(hvd.rank())
    model = torch.nn.Linear(300, 300)
    with hvd.averaged(model):
        mean = model.weight.detach().clone()
    distance = hvd.consensus_distance(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    hvd.DistributedOptimizer(optimizer, **options | {"overlap": model if options.get("overlap") else None})
    for number in range(10_000):
        optimizer.zero_grad()
        model(torch.ones(300)).sum().backward()
        optimizer.step()
        if number % 20 == 19 and hvd.consensus_distance(model) < distance / 50:
            break
    else:
        sys.exit(f"no consensus with {options}")
    with hvd.averaged(model):
        torch.testing.assert_close(model.weight, mean, rtol=0, atol=1e-6)
    optimizer.step()
    optimizer.step()
    kept.append(optimizer)
sys.stdout.write("done\n")
