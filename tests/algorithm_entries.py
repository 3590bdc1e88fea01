"""The spec strings with which every synchronous algorithm is tested, and their trajectories on quadratics."""

import torch

from hvd_gossip.algorithms import LocalOptimizer, Solo, algorithm
from hvd_gossip.algorithms.optimizer_state import state_tensors

ENTRIES = [
    "allreduce",
    "solo",
    "dpsgd:order=atc",
    "dpsgd:order=awc",
    "delay_by_one",
    "delayed",
    "delayed:average=global",
    "gradient_tracking",
    "gradient_tracking:order=atc",
    "d2",
    "exact_diffusion",
    "push_diging",
    "push_sum",
    "push_sum:stale=true",
    "quasi_global",
    "quasi_global:nesterov=false,momentum=0.5,decay=0.8",
    "decentlam",
    "choco:compressor=none,gamma=1",
    "choco:compressor=(top_k:fraction=0.3),gamma=0.4",
    "choco:compressor=(random_k:fraction=0.5)",
    "choco:compressor=sign,gamma=0.2",
    "dsgd_ac:power=0.5",
    "periodic_gossip:period=3",
    "periodic_gossip:period=2,base=(choco:compressor=fp16,gamma=0.5)",
    "periodic_global_average:period=4,base=(periodic_gossip:period=2)",
    "gossip_pga:period=3,order=awc",
    "local_sgd:period=3",
    "adaptive_period:period=2,initial=6",
    "average_state",
    "average_state:base=(dpsgd:order=awc)",
    "average_state:base=(local_sgd:period=3)",
    "dasgd:period=3,delay=1,xi=0.3",
    "dasgd:period=2,delay=0,xi=0",
    "diloco:period=2",
    "diloco:period=3,delay=2,xi=0.5",
    "diloco:period=3,delay=1,compression=bf16",
    "noloco:period=2,outer_momentum=0.2",
    "noloco:period=3,outer_momentum=0.2,delay=2,xi=0.5",
]
SIZE, WHOLE, STEPS = 37, 40, 10
"""An odd number, and one without gaps in a flat buffer, which compressors see too."""


class Quadratic:
    """`f_i(x) = |a_i * (x - b_i)|^2 / 2`, another one for each replica; rows of stacked tensors."""

    def __init__(self, n: int, dtype: torch.dtype, size: int = SIZE) -> None:
        generator = torch.Generator().manual_seed(5)
        self.a = torch.rand(n, size, generator=generator, dtype=torch.float64).add(0.5).to(dtype)
        self.b = torch.randn(n, size, generator=generator, dtype=torch.float64).to(dtype)

    def gradient(self, x: torch.Tensor, rows) -> torch.Tensor:
        return self.a[rows] ** 2 * (x - self.b[rows])


def trajectory(name, mixer, x, gradient, steps=STEPS):
    """Run an algorithm with torch's SGD with momentum, weight decay and a falling rate as the local update."""
    method, points = algorithm(name) if mixer.size > 1 else Solo(), []
    momentum = 0.0 if algorithm(name).capabilities.has_own_momentum else 0.9
    parameter = torch.nn.Parameter(x)
    optimizer = torch.optim.SGD([parameter], lr=0.1, momentum=momentum, weight_decay=0.01)
    decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
    buffers = [parameter.data]
    state = method.init(buffers)
    for step in range(steps):
        local = LocalOptimizer(
            optimizer.step,
            step,
            lambda: [optimizer.param_groups[0]["lr"]],
            lambda: state_tensors(optimizer, [parameter]),
        )
        mixer.set_round(method.round_of(step), 0)
        parameter.grad = gradient(parameter.detach())
        state = method.transform_gradient(buffers, [parameter.grad], local, mixer, state)
        state = method.step(buffers, local, mixer, state)
        decay.step()
        points.append(parameter.detach().clone())
    return points
