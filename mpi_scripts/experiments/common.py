"""What the experiments share: digits in skewed shards, a small network for all replicas at once, and training runs."""

from __future__ import annotations

import argparse
import itertools
import platform
from collections.abc import Callable
from datetime import date
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from hvd_gossip.algorithms import LocalOptimizer, algorithm
from hvd_gossip.algorithms.optimizer_state import state_tensors
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.tasks import load
from hvd_gossip.train.backends.sampling import DirichletSampler

Callback = Callable[[int, Tensor], bool]
"""A function that is called after each step with the number of steps and all replicas [n, d]; True ends the run."""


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
        shards = [DirichletSampler(self.labels, concentration, n, rank, seed).indices for rank in range(n)]
        self.sizes = torch.tensor([len(shard) for shard in shards])
        self.samples = torch.zeros(n, max(1, int(self.sizes.max())), dtype=torch.int64)
        for row, shard in zip(self.samples, shards, strict=True):
            row[: len(shard)] = torch.from_numpy(shard)
        self.n, self.batch_size, self.seed = n, batch_size, seed
        widths = (64, hidden, 10) if hidden else (64, 10)
        self.shapes = [shape for a, b in itertools.pairwise(widths) for shape in ((a, b), (1, b))]

    def initial_parameters(self) -> Tensor:
        """Return the same random parameters for every replica, of shape [n, d]."""
        generator = torch.Generator().manual_seed(self.seed)
        parts = [torch.randn(shape, generator=generator) * (shape[0] > 1) / shape[0] ** 0.5 for shape in self.shapes]
        return torch.cat([part.flatten() for part in parts]).expand(self.n, -1).clone()

    def outputs(self, x: Tensor, inputs: Tensor) -> Tensor:
        """Return the logits [k, m, 10] of k models [k, d] for inputs [k or 1, m, 64]."""
        parts = x.split([a * b for a, b in self.shapes], dim=1)
        layers = [part.reshape(len(x), *shape) for part, shape in zip(parts, self.shapes, strict=True)]
        values = inputs
        for index, (weight, bias) in enumerate(zip(layers[::2], layers[1::2], strict=True)):
            values = (values.relu() if index else values) @ weight + bias
        return values

    def gradient(self, x: Tensor, step: int) -> Tensor:
        """Return the gradient [n, d] of each replica's batch; zeros where a shard is empty."""
        generator = torch.Generator().manual_seed(1_000_003 * self.seed + step)
        positions = (torch.rand(self.n, self.batch_size, generator=generator) * self.sizes[:, None]).long()
        samples = self.samples.gather(1, positions)
        point = x.detach().requires_grad_()
        outputs = self.outputs(point, self.inputs[samples])
        losses = cross_entropy(outputs.flatten(0, 1), self.labels[samples].flatten(), reduction="none")
        has_samples = (self.sizes > 0).repeat_interleave(self.batch_size)
        return torch.autograd.grad((losses * has_samples).sum() / self.batch_size, point)[0]

    @torch.no_grad()
    def loss(self, x: Tensor) -> Tensor:
        """Return the mean loss [k] of models [k, d] on the whole training set."""
        outputs = self.outputs(x, self.inputs[None])
        losses = cross_entropy(outputs.flatten(0, 1), self.labels.repeat(len(x)), reduction="none")
        return losses.view(len(x), -1).mean(1)

    @torch.no_grad()
    def accuracy(self, x: Tensor) -> Tensor:
        """Return the fraction [k] of test images that models [k, d] classify correctly."""
        return (self.outputs(x, self.test_inputs[None]).argmax(2) == self.test_labels).double().mean(1)


def train(
    method: str, graph: str, problem: Digits, lr: float, steps: int, momentum: float, callback: Callback
) -> Tensor:
    """Train all replicas with SGD at a constant learning rate, and return their parameters [n, d].

    Args:
        method: spec string of the algorithm.
        graph: spec string of the graph.
        problem: data and network.
        lr: learning rate.
        steps: number of steps.
        momentum: momentum of SGD.
        callback: called after each step.
    """
    trained = algorithm(method)
    mixer = MatrixMixer(trained.prepare(schedule(graph, problem.n, problem.seed)))
    x = torch.nn.Parameter(problem.initial_parameters())
    optimizer = torch.optim.SGD([x], lr=lr, momentum=momentum)
    buffers = [x.data]
    state = trained.init(buffers)
    for step in range(steps):
        local = LocalOptimizer(optimizer.step, step, lambda: [lr], lambda: state_tensors(optimizer, [x]))
        mixer.set_round(trained.round_of(step), 0)
        x.grad = problem.gradient(x.data, step)
        state = trained.transform_gradient(buffers, [x.grad], local, mixer, state)
        state = trained.step(buffers, local, mixer, state)
        if callback(step + 1, x.data):
            break
    return x.detach()


def parser_of_runs_to_a_loss(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the options of experiments that train until the replicas reach a given loss."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--n", type=int, nargs="+", default=[8, 16, 32, 64, 128], help="numbers of replicas")
    parser.add_argument("--lr", type=float, default=0.05, help="learning rate")
    parser.add_argument("--target", type=float, default=0.3, help="mean training loss of the replicas that ends a run")
    parser.add_argument("--max_steps", type=int, default=2000, help="maximum number of steps of a run")
    return parser


def machine() -> str:
    """Return date, processor and version of PyTorch, which belong to published numbers."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    cores = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return f"{date.today()}, {len(cores)} cores of {(cores or [platform.machine()])[0]}, torch {torch.__version__}"


def spread(values: list[float], scale: float = 1.0, digits: int = 2) -> str:
    """Return the mean of values with their minimum and maximum as text."""
    low, high, mean = (scale * float(function(values)) for function in (np.min, np.max, np.mean))
    return f"{mean:.{digits}f} ({low:.{digits}f} - {high:.{digits}f})"
