"""The models of the bundled tasks.

The forward pass of a model calls its child modules and never reads their parameters directly, so that an average can
finish just before a module runs.
"""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from hvd_gossip.models.blstm import AcousticBLSTM, blstm, blstm_small
from hvd_gossip.models.cnn import SmallCNN
from hvd_gossip.models.densenet import densenet100
from hvd_gossip.models.gpt import SmallGPT
from hvd_gossip.models.lstm import LSTMLanguageModel, lstm_small
from hvd_gossip.models.mlp import mlp
from hvd_gossip.models.resnet import resnet20
from hvd_gossip.models.resnet50 import resnet50
from hvd_gossip.models.tdnn import tdnn

IMAGE_MODELS: dict[str, Callable[..., nn.Module]] = {
    "cnn": SmallCNN,
    "resnet20": resnet20,
    "densenet100": densenet100,
    "resnet50": resnet50,
    "mlp": mlp,
}
"""Image classifiers by name; each is built from the shape of one image and the number of classes."""
TEXT_MODELS: dict[str, Callable[..., nn.Module]] = {"lstm": LSTMLanguageModel, "gpt": SmallGPT}
"""Language models by name; each is built from the size of the vocabulary and the width."""
SPEECH_MODELS: dict[str, Callable[..., nn.Module]] = {"blstm": blstm, "blstm_small": blstm_small, "tdnn": tdnn}
"""Classifiers of speech frames by name; each is built from the number of features and the number of classes."""
MODELS = {**IMAGE_MODELS, **TEXT_MODELS, **SPEECH_MODELS, "lstm_small": lstm_small}
"""All models by name."""

__all__ = [
    "IMAGE_MODELS",
    "MODELS",
    "SPEECH_MODELS",
    "TEXT_MODELS",
    "AcousticBLSTM",
    "LSTMLanguageModel",
    "SmallCNN",
    "blstm",
    "blstm_small",
    "densenet100",
    "lstm_small",
    "resnet20",
    "resnet50",
]
