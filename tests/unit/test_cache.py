"""Cached arrays are computed once, and again if their key changes or their file is damaged."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy as np
import pytest

from hvd_gossip.tasks.cache import cache_folder, cached

EXPECTED = ([0, 1, 2, 3, 4], {"y": "é"})


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def fill(store):
    array = store.create("x", "int64")
    array.append(np.arange(2))
    array.append(np.arange(2, 5))
    return {"y": "é"}


@pytest.fixture
def compute():
    return Mock(side_effect=fill)


def contents(entry):
    return entry.arrays["x"].tensor().tolist(), entry.values


def entries():
    return [path for path in cache_folder().iterdir() if path.is_dir()]


def test_arrays_are_computed_once_per_key(tmp_path, compute):
    for key in (1, 1, 2, 1, 2):
        assert contents(cached(tmp_path, key, compute)) == EXPECTED
    assert compute.call_count == 2


@pytest.mark.parametrize("name", ["x", "index"])
def test_a_changed_or_truncated_file_is_replaced(tmp_path, compute, name):
    cached(tmp_path, 1, compute)
    path = entries()[0] / name
    for damage in (lambda data: data[:-4] + b"1" + data[-3:], lambda data: data[:-1], lambda data: b""):
        path.write_bytes(damage(path.read_bytes()))
        assert contents(cached(tmp_path, 1, compute)) == EXPECTED
    cached(tmp_path, 1, compute)
    assert compute.call_count == 4


def test_a_tensor_is_independent_of_the_cache(tmp_path, compute):
    cached(tmp_path, 1, compute).arrays["x"].tensor().zero_()
    entry = cached(tmp_path, 1, compute)
    shutil.rmtree(cache_folder())
    assert contents(entry) == EXPECTED


def test_an_array_larger_than_the_memory_is_mapped_read_only(tmp_path, compute, monkeypatch):
    def refuse_copies(*arguments, access, original=mmap.mmap):
        if access == mmap.ACCESS_COPY:
            raise OSError(errno.ENOMEM, "Cannot allocate memory")
        return original(*arguments, access=access)

    monkeypatch.setattr(mmap, "mmap", refuse_copies)
    assert contents(cached(tmp_path, 1, compute)) == EXPECTED


@pytest.mark.parametrize("has_locks", [True, False])
def test_callers_at_the_same_time_share_one_entry(tmp_path, compute, monkeypatch, has_locks):
    def slowly(store):
        time.sleep(0.1)
        return compute(store)

    if not has_locks:
        monkeypatch.setattr(fcntl, "flock", Mock(side_effect=OSError(errno.ENOSYS, "Function not implemented")))
    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(lambda _: contents(cached(tmp_path, 1, slowly)), range(8)))
    assert results == [EXPECTED] * 8
    assert len(entries()) == 1
    assert compute.call_count == 1 or not has_locks


def test_a_failure_leaves_neither_an_entry_nor_the_lock(tmp_path, compute):
    with pytest.raises(ValueError, match="bad file"):
        cached(tmp_path, 1, Mock(side_effect=ValueError("bad file")))
    assert entries() == []
    assert contents(cached(tmp_path, 1, compute)) == EXPECTED


@pytest.mark.slow
def test_the_next_process_cleans_up_after_a_killed_one(tmp_path, compute):
    program = (
        "import os, pathlib, sys; from hvd_gossip.tasks.cache import cached\n"
        "cached(pathlib.Path(sys.argv[1]), 1, lambda store: (store.create('x', 'int64'), os.kill(os.getpid(), 9)))"
    )
    assert subprocess.run([sys.executable, "-c", program, tmp_path], check=False).returncode == -signal.SIGKILL
    assert len(entries()) == 1
    assert contents(cached(tmp_path, 1, compute)) == EXPECTED
    assert len(entries()) == 1


def test_old_entries_are_removed_only_for_the_same_folder_and_options(tmp_path, compute):
    cached(tmp_path / "a", 1, compute)
    cached(tmp_path / "a", 1, compute, ["words"])
    cached(tmp_path / "b", 1, compute)
    for path in entries():
        os.utime(path, (0, 0))
    cached(tmp_path / "a", 2, compute)
    cached(tmp_path / "a", 1, compute, ["words"])
    cached(tmp_path / "b", 1, compute)
    assert len(entries()) == 3
    assert compute.call_count == 4


def test_a_cache_that_cannot_be_written_gives_a_warning(tmp_path, compute):
    (tmp_path / "cache").touch()
    with pytest.warns(UserWarning, match="The cache cannot be written .* Set XDG_CACHE_HOME"):
        assert contents(cached(tmp_path, 1, compute)) == EXPECTED


def test_a_full_cache_gives_way_to_temporary_files(tmp_path, compute, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.warns(UserWarning, match="No space left on device"):
        assert contents(cached(tmp_path, 1, compute)) == EXPECTED
    assert entries() == []


def test_without_space_anywhere_the_error_says_what_to_do(tmp_path):
    with pytest.raises(ValueError, match="MB are needed.* Set XDG_CACHE_HOME"):
        cached(tmp_path, 1, lambda store: store.check_space(2**60))


def test_the_default_folder_is_in_the_home_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", "")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert cache_folder() == tmp_path / ".cache/hvd_gossip/features"
