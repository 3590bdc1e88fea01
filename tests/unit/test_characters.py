"""The task of bytes: which files it reads, and that it trains a GPT by AdamW."""

import codecs
import os
import warnings

import pytest
import torch

from hvd_gossip.cli.main import main
from hvd_gossip.tasks import load
from hvd_gossip.train.records import log, run_folder

TEXT = "".join(f"größe {number}\n" for number in range(2000))


def test_no_long_passage_of_the_test_set_is_trained_on():
    task = load("characters")
    train = bytes(task.train.words[:, :-1].flatten().tolist())
    passages = task.test.words[:, :-1].flatten()[: 100 * 256].view(100, 256)
    assert not any(bytes(passage.tolist()) in train for passage in passages)
    assert len(task.train) == pytest.approx(9 * len(task.test), rel=0.1)


def test_files_are_one_text_however_they_are_saved(tmp_path):
    (tmp_path / "plain").mkdir()
    (tmp_path / "plain" / "all.txt").write_text(f"{TEXT}b{TEXT}z{TEXT}", "utf-8")
    (mixed := tmp_path / "mixed" / "inner").mkdir(parents=True)
    (mixed / "a.md").write_bytes(codecs.BOM_UTF8 + TEXT.replace("\n", "\r\n").encode())
    (mixed / "b").write_text("b" + TEXT.rstrip(), "utf-16")
    (mixed.parent / "z.txt").write_text("z" + TEXT, "utf-8")
    (mixed / ".DS_Store").write_bytes(b"\0")
    (mixed / "circle").symlink_to(mixed.parent)
    (mixed / "image.png").write_bytes(b"\x89PNG\0")
    os.mkfifo(mixed / "pipe")
    with pytest.warns(UserWarning, match=r"skipping files without text: 1 \('inner/image.png'\)"):
        task = load("characters", str(mixed.parent))
    assert torch.equal(task.train.words, load("characters", str(tmp_path / "plain")).train.words)


def test_too_little_text_is_refused(tmp_path):
    (tmp_path / "a.txt").write_text("hello")
    with pytest.raises(ValueError, match="contains 6 bytes of text, but needs at least 10,241"):
        load("characters", str(tmp_path))


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_recipe_learns_by_adamw_without_a_warning(tmp_path):
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        main(["simulate", "-n", "4", "--task=characters", "--data.fraction=0.1", "--epochs=2", f"--run={tmp_path}"])
    assert run_folder.read_config(tmp_path / "config.yaml")["optimizer"]["name"] == "adamw"
    first, last = (record["perplexity"] for record in log.read(tmp_path / "metrics.jsonl"))
    assert last < min(first, 18)
