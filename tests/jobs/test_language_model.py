"""The manual's recipe for a language model, with a tiny random Llama that is stored in bfloat16."""

import json
import math
import runpy

import pytest
import torch
import yaml
from code_blocks import examples
from harness import ROOT, records
from torch.utils.data import DistributedSampler

transformers = pytest.importorskip("transformers", reason="transformers is not installed")
pytest.importorskip("torchmetrics", reason="torchmetrics is not installed")
STEPS = 10


@pytest.fixture
def task_file(tmp_path):
    torch.manual_seed(0)
    sizes = {"vocab_size": 384, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
    config = transformers.LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True)
    transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(tmp_path / "llama")
    transformers.ByT5Tokenizer().save_pretrained(tmp_path / "llama")
    (tmp_path / "text.txt").write_text((ROOT / "LICENSE").read_text())
    code = examples("recipes.rst")[0].replace("HuggingFaceTB/SmolLM2-135M-Instruct", str(tmp_path / "llama"))
    (tmp_path / "lm.py").write_text(code)
    return tmp_path / "lm.py"


def train_plainly(task_file, n, lr, steps):
    """Return the model of a plain loop over the batches of all ranks, and its perplexity."""
    task = runpy.run_path(str(task_file))["task"](task_file.parent)
    model = task.models[task.model]().float().train()
    optimizer = task.optimizer(model, lr)
    scheduler = task.scheduler(optimizer, steps)
    rows = torch.tensor([sample["input_ids"] for sample in task.train])
    sampler = DistributedSampler(rows, 1, 0, seed=1)
    order = []
    while len(order) < steps * 8 * n:
        order += sampler
        sampler.set_epoch(sampler.epoch + 1)
    for batch in rows[order[: steps * 8 * n]].split(8 * n):
        optimizer.zero_grad()
        model(batch, labels=batch).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
    test = torch.tensor([sample["input_ids"] for sample in task.test])
    with torch.no_grad():
        return model, math.exp(model.eval()(test, labels=test).loss)


def test_allreduce_on_ranks_equals_a_plain_loop(cli, task_file, tmp_path):
    options = ["--task", task_file, "--data.folder", tmp_path, "--epochs", 2, "--steps_per_epoch", STEPS // 2]
    options += ["--lr.base", 0.003, "--algorithm", "allreduce", "--allreduce_backend", "mpi"]
    cli(2, "train", *options, "--run", tmp_path / "run").check()
    model, perplexity = train_plainly(task_file, 2, 0.003, STEPS)
    torch.testing.assert_close(
        dict(torch.load(tmp_path / "run/merged.pt")), dict(model.state_dict()), rtol=0, atol=1e-5
    )
    assert json.loads((tmp_path / "run/merged.json").read_text())["perplexity"] == pytest.approx(perplexity, rel=1e-5)


@pytest.mark.exhaustive
def test_dbench_tunes_the_recipe_on_adas_graph(cli, task_file, tmp_path):
    options = {"task": str(task_file), "data": {"folder": str(tmp_path)}, "epochs": 2, "steps_per_epoch": STEPS // 2}
    experiment = {
        "folder": str(tmp_path / "runs"),
        "implementations": {"Ada": {"graph": "ada"}},
        "scales": [4],
        "seeds": [1],
        "learning_rates": [0.00001, 0.001],
        "extend_rates": 0,
        "options": options,
        "launch": "hvd-gossip simulate -n {n} {options}",
    }
    (tmp_path / "experiment.yaml").write_text(yaml.safe_dump(experiment))
    cli(0, "dbench", tmp_path / "experiment.yaml").check()
    run = tmp_path / "runs/Ada-n4-s1-lr0.001"
    _, perplexity = train_plainly(task_file, 4, 4 * 0.001, STEPS)
    assert records(run)[-1]["perplexity"] == pytest.approx(perplexity, rel=0.05)
