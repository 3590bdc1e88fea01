"""Task files for runs that start from another run, on ranks and in the simulator."""

HEAD = """
import torch
from torch import nn
from torch.utils.data import TensorDataset
from hvd_gossip.tasks import Recipe, Task

x = torch.randn(96, 4)
data = TensorDataset(x, x.argmax(1))
options = {}

def task(folder):
    return Task("own", data, data, {"net": Net}, "synthetic", recipe=Recipe(2, 8, 0.01), **options)
"""

GROWING = (
    HEAD
    + """
import warnings
with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    from torch.ao import quantization

CLASSES = 4

class Net(nn.Module):
    '''Its buffers grow in place, by assignment and from None, and stay as they are after the second step.'''

    def __init__(self):
        super().__init__()
        layers = nn.Sequential(nn.Linear(4, 6), nn.Linear(6, 6), nn.Linear(6, CLASSES))
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            layers.qconfig = quantization.get_default_qat_qconfig("fbgemm", version=0)
            self.layers = quantization.prepare_qat(layers)
        self.register_buffer("queue", torch.zeros(0, 4))
        self.register_buffer("first", None)
        self.register_buffer("priors", torch.zeros(CLASSES))

    def forward(self, x):
        if self.training and len(self.queue) < 2:
            self.queue = torch.cat([self.queue, x[:1]])
            self.first = self.queue[0].clone()
        elif self.training:
            self.layers[:2].apply(quantization.disable_observer)
        return self.layers(x) + self.priors
"""
)
GROWN = ("queue", "first", "layers.0.weight_fake_quant.scale", "layers.1.weight_fake_quant.zero_point")
"""Some buffers of that model that no later epoch changes."""

GROUPS = (
    HEAD
    + """
class Net(nn.Sequential):
    def __init__(self):
        super().__init__(*(nn.Linear(4, 4) for _ in range(3)))
        self.temperature = nn.Parameter(torch.tensor(1.0))
        self[0].bias.requires_grad_(False)

    def forward(self, x):
        return super().forward(x) / self.temperature

class Own(torch.optim.Optimizer):
    '''Its state has a Python number, and tensors with fewer and more dimensions than their parameter.'''

    normalizes_gradients = False

    def __init__(self, groups, lr):
        super().__init__(groups, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in (p for p in group["params"] if p.grad is not None):
                state = self.state[p]
                if not state:
                    state.update(step=0, exp_avg=torch.zeros_like(p))
                    state.update(outer=torch.zeros(*p.shape, 3), flat=torch.zeros(3))
                state["step"] += 1
                state["flat"] += state["outer"].add_(1).reshape(-1, 3).mean(0)
                p -= group["lr"] * state["exp_avg"].lerp_(p.grad, 0.1)

def vectors_first(model):
    parameters = list(model.parameters())[::-1]
    return [{"params": [p for p in parameters if (p.dim() < 2) == is_vector]} for is_vector in (True, False)]

def by_layer(model):
    return [*({"params": model[index].parameters()} for index in (1, 0, 2)), {"params": [model.temperature]}]
"""
)


def with_optimizer(kind, groups, arguments=""):
    return GROUPS + f"options['optimizer'] = lambda model, lr: {kind}({groups}(model), lr{arguments})"
