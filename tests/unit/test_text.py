"""Tasks of text: how it is cut and numbered, what perplexity is, and files that are refused."""

from __future__ import annotations

import gzip
import importlib
import math
import tracemalloc
from pathlib import Path

import pytest
import torch
from hypothesis import given, strategies as st

from hvd_gossip.tasks import load
from hvd_gossip.tasks.text import END, PERPLEXITY, UNKNOWN, cross_entropy, encode, split_sequences, vocabulary

wikitext = importlib.import_module("hvd_gossip.tasks.wikitext2")


@given(st.lists(st.integers(0, 9), max_size=60), st.integers(1, 7))
def test_sequences_are_the_text_and_targets_the_words_that_follow(words: list[int], length: int) -> None:
    sequences = split_sequences(words, length)
    assert len(sequences) == max(0, (len(words) - 1) // length)
    if len(sequences):
        inputs, targets = sequences.__getitems__(list(range(len(sequences))))
        count = len(sequences) * length
        assert inputs.flatten().tolist() == words[:count]
        assert targets.flatten().tolist() == words[1 : count + 1]


def test_frequent_words_come_first_and_rare_ones_are_unknown() -> None:
    known = vocabulary(["b", "a", "a", "c", "c", "c", "<unk>", "<unk>", "d"], 2)
    assert known == {UNKNOWN: 0, "c": 1, "a": 2}
    assert list(encode(["a", "d", "b", UNKNOWN, "c"], known)) == [2, 0, 0, 0, 1]


def test_perplexity_is_the_number_of_words_for_one_who_knows_nothing() -> None:
    outputs, targets = torch.zeros(3, 5, 70, dtype=torch.float64), torch.randint(0, 70, (3, 5))
    assert PERPLEXITY.finish(float(PERPLEXITY.per_sample(outputs, targets).mean())) == pytest.approx(70)
    assert math.exp(cross_entropy(outputs, targets)) == pytest.approx(70)


def test_loss_and_perplexity_agree() -> None:
    outputs, targets = torch.randn(3, 5, 7, dtype=torch.float64), torch.randint(0, 7, (3, 5))
    loss = float(cross_entropy(outputs, targets))
    assert float(PERPLEXITY.per_sample(outputs, targets).mean()) == pytest.approx(loss)


def test_a_diverged_model_has_an_infinite_perplexity() -> None:
    assert PERPLEXITY.finish(1e4) == math.inf
    assert math.isnan(PERPLEXITY.finish(math.nan))


def test_topics_are_real_text_without_a_download() -> None:
    task = load("python_topics")
    assert task.model == "lstm" and not task.metric.higher_is_better and task.labels is None
    # The lengths of the topics depend on the version of Python.
    assert len(task.train) > 3 * len(task.test) > 0
    words = task.train.words
    model = task.models["lstm"]()
    assert 0 <= int(words.min()) <= int(words.max()) < model.embedding.num_embeddings
    # The unknown word is not most of the text.
    assert float((task.test.words == 0).float().mean()) < 0.15


def written(folder: Path) -> Path:
    line = " a b c = <unk> b " * 30 + "\n"
    (folder / "wiki.train.tokens").write_text(line * 4)
    (folder / "wiki.test.tokens").write_text(line + " z \n")
    return folder


def test_token_files_are_read(tmp_path: Path) -> None:
    task = load("wikitext2", str(written(tmp_path)))
    assert task.models["lstm"]().embedding.num_embeddings == len({UNKNOWN, END, "a", "b", "c", "="})
    assert task.test.words.shape[1] == 36


def test_files_that_are_missing_or_no_text_are_named(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"--data\.folder"):
        load("wikitext2")
    written(tmp_path)
    (tmp_path / "wiki.test.tokens").write_bytes(b"a\ncafe\0")
    with pytest.raises(ValueError, match=r"wiki\.test\.tokens is not UTF-8 text"):
        load("wikitext2", str(tmp_path))
    (tmp_path / "wiki.test.tokens").write_text("a b")
    with pytest.raises(ValueError, match="contains 3 words, but needs more than 35"):
        load("wikitext2", str(tmp_path))
    (tmp_path / "wiki.train.tokens").unlink()
    with pytest.raises(ValueError, match=r"wiki\.train\.tokens is missing"):
        load("wikitext2", str(tmp_path))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["", " ", "\n", "\r\n\r\n", "\f"])
def test_words_do_not_depend_on_encoding_or_pieces(tmp_path, monkeypatch, encoding, end) -> None:
    text = "a café\tb\r\n\n = c\u2028dd  eee\rlast" + end
    (tmp_path / "text").write_bytes(text.encode(encoding))
    for length in range(4, 12):
        monkeypatch.setattr(wikitext, "PIECE_LENGTH", length)
        words = [word for piece in wikitext.read_words(tmp_path / "text") for word in piece]
        assert words == [word for line in text.splitlines() for word in (*line.split(), END)]
    monkeypatch.setattr(wikitext, "PIECE_LENGTH", 3)
    with pytest.raises(ValueError, match="line 1 has a word longer than the limit of 3"):
        list(wikitext.read_words(tmp_path / "text"))


@pytest.mark.parametrize("place", [".", "wikitext-2-raw", "wikitext-103", "WikiText2/wikitext-2"])
def test_raw_files_and_unpacked_folders_are_found(tmp_path: Path, place: str) -> None:
    expected = load("wikitext2", str(written(tmp_path))).train.words
    (tmp_path / place).mkdir(parents=True, exist_ok=True)
    for part in ("train", "test"):
        (tmp_path / f"wiki.{part}.tokens").rename(tmp_path / place / f"wiki.{part}.raw")
    assert torch.equal(load("wikitext2", str(tmp_path)).train.words, expected)


def test_compressed_files_give_the_same_words(tmp_path: Path) -> None:
    path = written(tmp_path) / "wiki.train.tokens"
    text = "a café b c\n" * 50
    path.write_text(text, "utf-8")
    expected = load("wikitext2", str(tmp_path))
    path.unlink()
    path.with_name("wiki.train.tokens.gz").write_bytes(gzip.compress(text.encode()))
    assert load("wikitext2", str(tmp_path)).digest == expected.digest


def test_of_two_corpora_none_is_guessed(tmp_path: Path) -> None:
    for name in ("wikitext-103", "wikitext-2-raw"):
        (tmp_path / name).mkdir()
        written(tmp_path / name)
    with pytest.raises(ValueError, match="wikitext-2-raw contain data. Choose one"):
        load("wikitext2", str(tmp_path))


def test_text_takes_about_its_size_in_memory(tmp_path, monkeypatch) -> None:
    size = (written(tmp_path) / "wiki.train.tokens").write_text("some more words " * 40_000)
    monkeypatch.setattr(wikitext, "PIECE_LENGTH", 1000)
    tracemalloc.start()
    try:
        load("wikitext2", str(tmp_path))
        assert tracemalloc.get_traced_memory()[1] < 3 * size
    finally:
        tracemalloc.stop()
