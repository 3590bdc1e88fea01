"""Recorded speech, with one bidirectional LSTM layer of which the simulator computes many replicas at once."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor, nn

from hvd_gossip.tasks import BatchWeight, Recipe, Task
from hvd_gossip.tasks.acoustic import acoustic

VOICE = "/usr/share/festival/voices/russian/msu_ru_nsh_clunits"


class UnrolledBLSTM(nn.Module):
    """A bidirectional LSTM and a linear classifier, in plain operations: `torch.func.vmap` cannot batch `nn.LSTM`."""

    def __init__(self, features: int, cells: int, classes: int) -> None:
        super().__init__()
        # The first dimension is the direction.
        shapes = (2, features, 4 * cells), (2, cells, 4 * cells), (2, 1, 4 * cells)
        self.input, self.recurrent, self.bias = (
            nn.Parameter(torch.empty(shape).uniform_(-(cells**-0.5), cells**-0.5)) for shape in shapes
        )
        self.classifier = nn.Linear(2 * cells, classes)

    def forward(self, windows: Tensor) -> Tensor:
        """Return logits of shape [batch, frames, classes] for windows of shape [batch, frames, features]."""
        (batch, length, _), cells = windows.shape, self.recurrent.shape[1]
        frames = windows.transpose(0, 1)
        inputs = torch.stack([frames, frames.flip(0)]).flatten(1, 2) @ self.input + self.bias
        hidden = cell = windows.new_zeros(2, batch, cells)
        outputs = []
        for frame in inputs.unflatten(1, (length, batch)).unbind(1):
            # One sigmoid serves all gates, since tanh(x) = 2 sigmoid(2x) - 1.
            enter, forget, new, leave = (frame + torch.bmm(hidden, self.recurrent)).sigmoid().chunk(4, dim=2)
            cell = forget * cell + enter * (2 * new - 1)
            outputs.append(hidden := leave * cell.tanh())
        ahead, back = torch.stack(outputs, dim=2)
        return self.classifier(torch.cat([ahead, back.flip(1)], dim=2))


def task(folder: str | None) -> Task:
    """Return the task for the recordings of Debian's package festvox-ru."""
    return replace(
        acoustic(folder or VOICE),
        name="small_acoustic",
        models={"blstm": lambda: UnrolledBLSTM(features=40, cells=24, classes=51)},
        target=None,
        # As in the paper, all replicas have the same weight, so the few frames of padding count too.
        batch_weight=BatchWeight(ignore_index=-1),
        recipe=Recipe(epochs=8, batch_size=8, lr=0.01, warmup_epochs=1.0),
    )
