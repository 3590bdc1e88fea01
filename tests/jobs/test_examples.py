"""Every example, started by the command in its docstring, does what it claims."""

from __future__ import annotations

import ast
import importlib.util
import math
import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from pydoc_data.topics import topics

import pytest
import torch
from harness import ROOT, Job, finish, start

EXAMPLES = Path("mpi_scripts/examples")
TESTED = (
    "ada_by_hand",
    "ddp_hook",
    "ddp_hook_in_accelerate",
    "ddp_hook_in_lightning",
    "elastic_training",
    "gan",
    "image_classification",
    "language_model",
    "least_squares",
    "lightning_trainer",
    "own_algorithm",
    "own_graph",
    "sharded_language_model",
    "slow_rank",
    "transformers_trainer",
)


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Be in a folder where the commands work, and where examples may write."""
    (tmp_path / "mpi_scripts").symlink_to(ROOT / "mpi_scripts")
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def example(python: tuple[str, ...], torchrun: Callable[..., Job]) -> Callable[..., str]:
    """Run an example by the command in its docstring, and return what it prints."""

    def call(name: str, *packages: str, arguments: tuple[str, ...] = ()) -> str:
        if missing := [package for package in packages if importlib.util.find_spec(package) is None]:
            pytest.skip(f"{', '.join(missing)} is not installed")
        text = ast.get_docstring(ast.parse((EXAMPLES / f"{name}.py").read_text())) or ""
        if command := re.search(r"^ {4}torchrun --nproc_per_node (\d+) (\S+)$", text, re.MULTILINE):
            return torchrun(int(command[1]), command[2], *arguments).check().out
        command = re.search(r"^ {4}(mpirun -n \d+) python (\S+)$", text, re.MULTILINE)
        assert command, "the docstring has no command"
        return finish(start(0, *command[1].split(), *python, command[2], *arguments)).check().out

    return call


def numbers(text: str, pattern: str) -> list[float]:
    """Return the numbers that stand where the pattern has a #."""
    return [float(number) for number in re.findall(pattern.replace("#", r"(-?[\d.]+(?:e[+-]\d+)?)"), text)]


def bits_without_context() -> float:
    """Return the bits for each byte of a model that knows only how frequent each byte is."""
    counts = Counter("".join(topics.values()).encode())
    total = sum(counts.values())
    return -sum(count / total * math.log2(count / total) for count in counts.values())


def test_all_examples_are_tested():
    assert {path.stem for path in EXAMPLES.glob("*.py")} == set(TESTED)
    assert all(f"\ndef test_{name}(" in Path(__file__).read_text() for name in TESTED)


def test_image_classification(example):
    accuracies = numbers(example("image_classification"), "averaged model #%")
    assert len(accuracies) == 6 and accuracies[-1] > 90
    assert torch.load("runs/image_classification.pt", weights_only=True)


@pytest.mark.exhaustive
def test_elastic_training(example):
    accuracies = numbers(example("elastic_training"), "on 2 ranks: accuracy #%")
    assert len(accuracies) == 10 and accuracies[-1] > 90


def check_hook(text: str) -> None:
    """The 115 steps would send 3,300 kB in float32."""
    assert numbers(text, "accuracy #%")[0] > 90
    assert 400 < numbers(text, "sent # kB")[0] < 500


@pytest.mark.exhaustive
def test_ddp_hook(example):
    check_hook(example("ddp_hook"))


@pytest.mark.exhaustive
def test_ddp_hook_in_accelerate(example):
    check_hook(example("ddp_hook_in_accelerate", "accelerate"))


@pytest.mark.exhaustive
def test_ddp_hook_in_lightning(example):
    check_hook(example("ddp_hook_in_lightning", "lightning"))


@pytest.mark.exhaustive
def test_language_model(example):
    bits = numbers(example("language_model"), "# bits for each byte")
    assert bits[-1] < min(bits[0], bits_without_context())


@pytest.mark.exhaustive
def test_sharded_language_model(example):
    """A tiny GPT-2 whose tokens are bytes stands in for the pretrained model, so that nothing is downloaded."""
    transformers = pytest.importorskip("transformers")
    alphabet = sorted(pytest.importorskip("tokenizers").pre_tokenizers.ByteLevel.alphabet())
    vocabulary = {token: index for index, token in enumerate(["<|endoftext|>", *alphabet])}
    transformers.GPT2Tokenizer(vocab=vocabulary, merges=[]).save_pretrained("tiny")
    config = transformers.GPT2Config(
        vocab_size=len(vocabulary), n_positions=32, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0
    )
    torch.manual_seed(0)
    initial = transformers.GPT2LMHeadModel(config)
    initial.save_pretrained("tiny")
    text = example("sharded_language_model", arguments=("--model", "tiny", "--steps", "8"))
    before, after = numbers(text, "test loss .*: #")
    assert after < before
    assert numbers(text, "after loading it: #")[0] < 1e-5
    saved = transformers.AutoModelForCausalLM.from_pretrained("runs/sharded_language_model")
    for old, new in zip(initial.parameters(), saved.parameters(), strict=True):
        assert 0 < (new - old).abs().max() < 0.01


@pytest.mark.exhaustive
def test_gan(example):
    text = example("gan")
    generated, random = (numbers(text, pattern)[0] for pattern in ("image: #", "pixels: #"))
    assert generated < random / 1.5
    assert numbers(text, "show # different digits")[0] > 2


@pytest.mark.exhaustive
def test_lightning_trainer(example):
    assert numbers(example("lightning_trainer", "lightning"), "averaged model: #%")[0] > 85


@pytest.mark.exhaustive
def test_transformers_trainer(example):
    text = example("transformers_trainer", "transformers", "accelerate")
    assert numbers(text, "# bits for each byte")[0] < bits_without_context()


@pytest.mark.exhaustive
def test_own_algorithm(example):
    text = example("own_algorithm")
    assert numbers(text, "averaged model: #%")[0] > 85
    assert numbers(text, "simulator: #")[0] < 1e-4


@pytest.mark.exhaustive
def test_own_graph(example):
    """Two rounds of pairs give the exact mean, which no other graph does."""
    text = example("own_graph")
    gaps, distances, accuracies = (numbers(text, pattern) for pattern in ("gap #,", "replicas #,", "accuracy #%"))
    assert 0 < gaps[0] < gaps[1] < gaps[2] == 1
    assert 0 < distances[2] == min(distances)
    assert len(accuracies) == 3 and min(accuracies) > 80


@pytest.mark.exhaustive
def test_least_squares(example):
    text = example("least_squares")
    assert numbers(text, "to #, the mean") == numbers(text, "all ranks is #")
    assert numbers(text, "solution #")[0] < 1e-6


@pytest.mark.exhaustive
def test_slow_rank(example):
    """The schedule follows the clock, so the test asks only for what holds on a busy machine too."""
    out = example("slow_rank")
    assert len(rates := numbers(out, "learning rate #,")) == 3 and rates == sorted(set(rates), reverse=True)
    *fast, slow = numbers(out.splitlines()[-1].partition("steps")[2], "#")
    assert min(fast) > slow
    assert numbers(out, "accuracy #%")[-1] > 80


@pytest.mark.exhaustive
def test_ada_by_hand(example):
    neighbors = numbers(example("ada_by_hand"), "neighbors #,")
    assert neighbors[0] == 3 and neighbors[-1] < 3
