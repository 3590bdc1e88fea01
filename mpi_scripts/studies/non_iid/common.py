"""What the experiments share: non-IID shards of digits, a small network, and simulated training runs."""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from hvd_gossip.graphs import schedule
from hvd_gossip.sim import Simulator
from hvd_gossip.sim.stack import Stack
from hvd_gossip.tasks import load
from hvd_gossip.train.backends.sampling import DirichletSampler

Callback = Callable[[int, Stack], bool]
"""A function that is called after each step with the number of steps and the replicas; True ends the run."""


class Digits:
    """Handwritten digits in shards with skewed labels, and a network of one or two linear layers for n replicas.

    Args:
        n: number of replicas.
        concentration: of the Dirichlet distribution of labels; small values give strong skew.
        seed: seed of shards, batches and the initial model.
        batch_size: samples for each replica and step, drawn from its shard with replacement.
        hidden: neurons of the hidden layer; 0 for logistic regression.
    """

    def __init__(self, n: int, concentration: float, seed: int, batch_size: int = 16, hidden: int = 32) -> None:
        task = load("digits", None)
        self.inputs, self.labels = task.train.inputs.flatten(1), task.train.labels
        self.test_inputs, self.test_labels = task.test.inputs.flatten(1), task.test.labels
        shards = [
            DirichletSampler(self.labels, concentration, n, rank, seed, allows_empty=True).indices for rank in range(n)
        ]
        self.sizes = torch.tensor([len(shard) for shard in shards])
        self.samples = torch.zeros(n, max(1, int(self.sizes.max())), dtype=torch.int64)
        for row, shard in zip(self.samples, shards, strict=True):
            row[: len(shard)] = torch.from_numpy(shard)
        self.n, self.batch_size, self.seed = n, batch_size, seed
        self.widths = (64, hidden, 10) if hidden else (64, 10)

    def model(self) -> nn.Module:
        """Return the initial network."""
        generator = torch.Generator().manual_seed(self.seed)
        layers: list[nn.Module] = []
        for inputs, outputs in itertools.pairwise(self.widths):
            weight = torch.randn(inputs, outputs, generator=generator) / inputs**0.5
            # Biases start at zero, but the published tables were made with this draw between the weights.
            bias = torch.randn(1, outputs, generator=generator).zero_()
            layer = nn.Linear(inputs, outputs)
            layer.load_state_dict({"weight": weight.T, "bias": bias[0]})
            layers += [layer, nn.ReLU()]
        return nn.Sequential(*layers[:-1])

    def batch(self, step: int) -> tuple[Tensor, Tensor, Tensor]:
        """Return the inputs and labels of all replicas, and whether each replica's shard has any samples."""
        generator = torch.Generator().manual_seed(1_000_003 * self.seed + step)
        positions = (torch.rand(self.n, self.batch_size, generator=generator) * self.sizes[:, None]).long()
        samples = self.samples.gather(1, positions)
        return self.inputs[samples], self.labels[samples], self.sizes > 0

    def loss(self, stack: Stack) -> Tensor:
        """Return the mean loss of each replica on the whole training set."""
        outputs = stack.outputs(slice(self.n), self.inputs)
        losses = cross_entropy(outputs.flatten(0, 1), self.labels.repeat(self.n), reduction="none")
        return losses.view(self.n, -1).mean(1)

    def accuracy(self, outputs: Tensor) -> float:
        """Return the mean accuracy of one or several models, given their outputs for the test images."""
        return float((outputs.argmax(-1) == self.test_labels).double().mean())


def train(
    method: str, graph: str, problem: Digits, lr: float, steps: int, momentum: float, callback: Callback
) -> Stack:
    """Simulate training with SGD at a constant learning rate, and return the replicas.

    Args:
        method: spec string of the algorithm.
        graph: spec string of the graph.
        problem: data and network.
        lr: learning rate.
        steps: number of steps.
        momentum: momentum of SGD.
        callback: called after each step.
    """
    sim = Simulator(
        problem.model(),
        problem.n,
        lambda parameters: torch.optim.SGD(parameters, lr=lr, momentum=momentum),
        lambda model, inputs, labels, has_samples: has_samples * cross_entropy(model(inputs), labels),
        graph=schedule(graph, problem.n, problem.seed),
        algorithm=method,
    )
    for step in range(steps):
        sim.step(problem.batch(step))
        if callback(step + 1, sim.stack):
            break
    return sim.stack


def parser_of_runs_to_a_loss(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the options of experiments that train until the replicas reach a given loss."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--n", type=int, nargs="+", default=[8, 16, 32, 64, 128], help="numbers of replicas")
    parser.add_argument("--lr", type=float, default=0.05, help="learning rate")
    parser.add_argument("--target", type=float, default=0.3, help="mean training loss of the replicas that ends a run")
    parser.add_argument("--max_steps", type=int, default=2000, help="maximum number of steps of a run")
    return parser


def spread(values: list[float], scale: float = 1.0, digits: int = 2) -> str:
    """Return the mean of values with their minimum and maximum as text."""
    low, high, mean = (scale * float(function(values)) for function in (np.min, np.max, np.mean))
    return f"{mean:.{digits}f} ({low:.{digits}f} - {high:.{digits}f})"
