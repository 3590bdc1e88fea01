"""Train a small language model like GPT on the texts of Python's ``help()``, byte by byte.

    mpirun -n 4 python mpi_scripts/examples/language_model.py

The usual parts of such a script work as on one GPU: weight decay for some parameters only, a learning rate with
warm-up, clipped gradients, and bfloat16.
"""

import math
from pydoc_data.topics import topics

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, SequentialLR

import hvd_gossip.torch as hvd

STEPS, WARMUP_STEPS, BATCH_SIZE, CONTEXT, WIDTH = 100, 10, 8, 32, 64


class LanguageModel(nn.Module):
    """A transformer that predicts the next byte."""

    def __init__(self) -> None:
        super().__init__()
        self.token_embedding = nn.Embedding(256, WIDTH)
        self.position_embedding = nn.Embedding(CONTEXT, WIDTH)
        for embedding in (self.token_embedding, self.position_embedding):
            nn.init.normal_(embedding.weight, std=0.02)
        layer = nn.TransformerEncoderLayer(
            WIDTH, nhead=4, dim_feedforward=4 * WIDTH, dropout=0.0, activation="gelu", batch_first=True, norm_first=True
        )
        self.layers = nn.TransformerEncoder(layer, num_layers=2, norm=nn.LayerNorm(WIDTH), enable_nested_tensor=False)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(CONTEXT))

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.token_embedding(tokens) + self.position_embedding.weight
        x = self.layers(x, mask=self.mask, is_causal=True)
        return x @ self.token_embedding.weight.T  # the output layer shares the weights of the embedding


hvd.init()
text = torch.tensor(list("".join(topics[name] for name in sorted(topics)).encode()))
train, test = text[: len(text) * 9 // 10], text[len(text) * 9 // 10 :]


def loss_of(model: nn.Module, text: Tensor, starts: Tensor) -> Tensor:
    """Return the mean cross entropy of the sequences that begin at these positions of a text."""
    sequences = text[starts[:, None] + torch.arange(CONTEXT + 1)]
    with torch.autocast("cpu", torch.bfloat16):
        logits = model(sequences[:, :-1])
    return F.cross_entropy(logits.float().flatten(0, 1), sequences[:, 1:].flatten())


model = LanguageModel()
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
matrices = [parameter for parameter in model.parameters() if parameter.ndim >= 2]
vectors = [parameter for parameter in model.parameters() if parameter.ndim < 2]  # biases and norms
optimizer = torch.optim.AdamW(
    [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}], 1e-2
)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
warmup = LinearLR(optimizer, start_factor=1 / WARMUP_STEPS, total_iters=WARMUP_STEPS)
cosine = CosineAnnealingLR(optimizer, T_max=STEPS - WARMUP_STEPS)
scheduler = SequentialLR(optimizer, [warmup, cosine], milestones=[WARMUP_STEPS])

torch.manual_seed(hvd.rank())  # each rank draws other sequences
for step in range(1, STEPS + 1):
    optimizer.zero_grad()
    loss = loss_of(model, train, torch.randint(len(train) - CONTEXT, (BATCH_SIZE,)))
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), max_norm=1.0)  # this clips the mean gradient of all ranks
    optimizer.step()
    scheduler.step()
    if step % 25 == 0:
        with hvd.averaged(model), torch.no_grad():
            loss = loss_of(model, test, torch.arange(0, len(test) - CONTEXT, 8 * CONTEXT))
        if hvd.rank() == 0:
            print(f"step {step}: {loss.item() / math.log(2):.2f} bits for each byte of the test text")
