"""The pretrained models of the study of kinds of model, with their data. They need `pip install transformers`."""

from __future__ import annotations

from collections import OrderedDict

import torch
from torch import Tensor, nn

from mpi_scripts.studies.kinds import wordnet
from mpi_scripts.studies.kinds.datasets import CLASSES, Data, fashion_images, sampled, seeded

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
RESNET = "timm/resnet18.a1_in1k"
TEST_SAMPLES = 2000
TOKENS = 16


def labeled_definitions() -> Data:
    """Return the tokenized definitions in the ten largest categories of nouns, labeled with their category."""
    from transformers import AutoTokenizer

    categories = wordnet.categories()[:CLASSES]
    label_of = {line: label for label, category in enumerate(categories) for line in category}
    lines = list(label_of)
    tokenizer = AutoTokenizer.from_pretrained(MINILM)
    encoded = tokenizer(lines, padding="max_length", truncation=True, max_length=TOKENS, return_tensors="pt")
    tokens = encoded["input_ids"]
    labels = torch.tensor([label_of[line] for line in lines])
    order = torch.randperm(len(lines), generator=seeded(14))
    test = order[:TEST_SAMPLES]
    train = order[TEST_SAMPLES:]
    return sampled((tokens[train], labels[train]), (tokens[test], labels[test]))


class LineClassifier(nn.Module):
    """MiniLM with mean pooling and a new linear layer. Dropout is off, so that paired runs differ less by chance."""

    def __init__(self) -> None:
        from transformers import AutoModel

        super().__init__()
        self.encoder = AutoModel.from_pretrained(
            MINILM, add_pooling_layer=False, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0
        )
        self.head = nn.Linear(self.encoder.config.hidden_size, CLASSES)
        self.train()

    def forward(self, tokens: Tensor) -> Tensor:
        mask = tokens != self.encoder.config.pad_token_id
        hidden = self.encoder(input_ids=tokens, attention_mask=mask).last_hidden_state
        weights = mask / mask.sum(dim=1, keepdim=True)
        return self.head((weights[..., None] * hidden).sum(dim=1))


def color_images() -> Data:
    """Return Fashion-MNIST with three equal channels, and with a part of its test set."""
    train, test = fashion_images()
    test_inputs = test.inputs[:TEST_SAMPLES].expand(-1, 3, -1, -1)
    return sampled((train.inputs.expand(-1, 3, -1, -1), train.labels), (test_inputs, test.labels[:TEST_SAMPLES]))


class BasicBlock(nn.Module):
    """A residual block of ResNet-18, with the names that its checkpoints use."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
        self.bn1 = nn.BatchNorm2d(outputs)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, padding=1, bias=False)
        self.bn2 = nn.BatchNorm2d(outputs)
        self.downsample = nn.Sequential()
        if stride > 1:
            self.downsample.append(nn.Conv2d(inputs, outputs, 1, stride, bias=False))
            self.downsample.append(nn.BatchNorm2d(outputs))

    def forward(self, images: Tensor) -> Tensor:
        hidden = self.bn1(self.conv1(images)).relu()
        return (self.bn2(self.conv2(hidden)) + self.downsample(images)).relu()


def pretrained_resnet() -> nn.Module:
    """Return timm's ResNet-18 with a new last layer. It is built here, so that timm and torchvision are not needed."""
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    layers: OrderedDict[str, nn.Module] = OrderedDict()
    layers["enlarge"] = nn.Upsample(size=64, mode="bilinear")
    layers["conv1"] = nn.Conv2d(3, 64, 7, stride=2, padding=3, bias=False)
    layers["bn1"] = nn.BatchNorm2d(64)
    layers["relu"] = nn.ReLU()
    layers["maxpool"] = nn.MaxPool2d(3, stride=2, padding=1)
    for number, (inputs, outputs) in enumerate([(64, 64), (64, 128), (128, 256), (256, 512)], start=1):
        layers[f"layer{number}"] = nn.Sequential(BasicBlock(inputs, outputs), BasicBlock(outputs, outputs))
    layers["pool"] = nn.AdaptiveAvgPool2d(1)
    layers["flatten"] = nn.Flatten()
    layers["fc"] = nn.Linear(512, 1000)
    model = nn.Sequential(layers)
    model.load_state_dict(load_file(hf_hub_download(RESNET, "model.safetensors")))
    model.fc = nn.Linear(512, CLASSES)
    return model
