"""A script that trains the small regression with gossip."""

import copy

import torch
from small_regression import OPTIMIZERS, batch, build_model, flat, loss

from hvd_gossip import torch as hvd


class Script:
    """A model and its distributed optimizer, which gossips unless another algorithm is named."""

    def __init__(self, name="adamw", overlap=False, parts=False, dtype=torch.float64, width=4, clip=None, **options):
        self.model = build_model(dtype, width)
        self.dtype = dtype
        self.clip = clip
        options.setdefault("algorithm", "gossip")
        options |= {"overlap": self.model} if overlap else {}
        options |= {"parts": list(self.model)} if parts else {}
        self.optimizer = hvd.DistributedOptimizer(OPTIMIZERS.get(name, name)(self.model.parameters()), **options)
        self.gossip = self.optimizer.gossip

    def loss(self, step):
        return loss(self.model, *(part[hvd.rank()] for part in batch(step, hvd.size(), self.dtype)))

    def backward(self, step):
        self.optimizer.zero_grad()
        self.loss(step).backward()

    def train(self, steps):
        for step in steps:
            self.backward(step)
            if self.clip:
                torch.nn.utils.clip_grad_norm_(self.model.parameters(), self.clip)
            self.optimizer.step()
        return flat(self.model)

    def common(self):
        with hvd.averaged(self.model):
            return flat(self.model)

    def save(self):
        return copy.deepcopy((self.model.state_dict(), self.optimizer.state_dict()))

    def load(self, saved):
        self.model.load_state_dict(saved[0])
        self.optimizer.load_state_dict(copy.deepcopy(saved[1]))

    def check_agreement(self):
        """Check that all ranks have the same gains, or without a graph the same plan, model and optimizer state."""
        feedback = self.gossip.feedback
        if hasattr(feedback, "gains"):
            own = repr((feedback.state, feedback.gains))
        else:
            state = self.optimizer.state_dict()["state"]
            values = [value.tolist() for entries in state.values() for value in entries.values()]
            own = repr((feedback, values, self.common().tolist()))
        assert set(hvd.allgather_object(own)) == {own}
