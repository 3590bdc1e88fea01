"""Ranks that start together on a folder of recordings share one computation of the features."""

from __future__ import annotations

from speech_files import skip_without_libraries, write_corpus


def test_one_rank_computes_the_features(train, tmp_path):
    skip_without_libraries()
    folder = write_corpus(tmp_path / "data", [f"{number:03}" for number in range(100)])
    options = ["--task", "acoustic", "--data.folder", folder, "--epochs", "1", "--run", tmp_path / "run"]
    job = train(2, *options, XDG_CACHE_HOME=str(tmp_path / "cache")).check()
    assert job.text.count("Computing features of 100 recordings") == 1
    assert job.text.count("test set (every tenth recording): 009.wav 019.wav") == 1
    assert len(list((tmp_path / "cache").rglob("train_inputs"))) == 1
