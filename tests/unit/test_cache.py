"""Cached arrays are computed once, and again if their key changes or their file is damaged."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy as np
import pytest

from hvd_gossip.tasks.cache import cache_folder, cached


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def compute():
    return Mock(return_value={"x": np.arange(5), "y": np.array(["é"])})


def as_lists(arrays):
    return {name: array.tolist() for name, array in arrays.items()}


def test_arrays_are_computed_once_per_key(tmp_path, compute):
    for key in (1, 1, 2, 1, 2):
        assert as_lists(cached(tmp_path, key, compute)) == {"x": [0, 1, 2, 3, 4], "y": ["é"]}
    assert compute.call_count == 2


def test_damage_anywhere_in_the_file_never_gives_wrong_arrays(tmp_path, compute):
    expected = as_lists(cached(tmp_path, 1, compute))
    (path,) = cache_folder().glob("*.npz")
    whole = path.read_bytes()
    for position in range(0, len(whole), 7):
        path.write_bytes(whole[:position] + bytes([whole[position] ^ 1]) + whole[position + 1 :])
        assert as_lists(cached(tmp_path, 1, compute)) == expected


@pytest.mark.parametrize("length", [0, 100, -1])
def test_a_truncated_file_is_replaced(tmp_path, compute, length):
    cached(tmp_path, 1, compute)
    (path,) = cache_folder().glob("*.npz")
    path.write_bytes(path.read_bytes()[:length])
    cached(tmp_path, 1, compute)
    cached(tmp_path, 1, compute)
    assert compute.call_count == 2


def test_one_caller_computes_while_the_others_wait(tmp_path, compute):
    def slowly():
        time.sleep(0.3)
        return compute()

    with ThreadPoolExecutor(8) as pool:
        sums = list(pool.map(lambda _: cached(tmp_path, 1, slowly)["x"].sum(), range(8)))
    assert sums == [10] * 8
    assert compute.call_count == 1


def test_a_failure_leaves_neither_an_entry_nor_the_lock(tmp_path, compute):
    with pytest.raises(ValueError, match="bad file"):
        cached(tmp_path, 1, Mock(side_effect=ValueError("bad file")))
    assert cached(tmp_path, 1, compute)["x"].sum() == 10


def test_old_entries_are_removed_only_for_the_same_folder(tmp_path, compute):
    cached(tmp_path / "a", 1, compute)
    cached(tmp_path / "b", 1, compute)
    for path in cache_folder().glob("*.npz"):
        os.utime(path, (0, 0))
    cached(tmp_path / "a", 2, compute)
    cached(tmp_path / "b", 1, compute)
    assert len(list(cache_folder().glob("*.npz"))) == 2
    assert compute.call_count == 3


def test_a_cache_that_cannot_be_written_gives_a_warning(tmp_path, compute):
    (tmp_path / "cache").touch()
    with pytest.warns(UserWarning, match="The cache cannot be written .* Set XDG_CACHE_HOME"):
        assert cached(tmp_path, 1, compute)["x"].sum() == 10


def test_the_default_folder_is_in_the_home_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", "")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert cache_folder() == tmp_path / ".cache/hvd_gossip/features"
