"""Commits travel between the launcher and a real agent on this host."""

import queue
import sys
import uuid

import pytest

from hvd_gossip.membership import link
from hvd_gossip.membership.commits import Commit
from hvd_gossip.membership.connections import Connection


@pytest.mark.parametrize("has_disk", [True, False])
def test_older_calls_go_to_disk_return_whole_and_are_removed(tmp_path, monkeypatch, has_disk):
    sent, fetched, disk = (tmp_path / name for name in ("sent", "fetched", "a disk"))
    for folder in (sent, fetched, disk):
        folder.mkdir()
    contents = {Commit(call, 1, 1, 0).name: bytes([call]) * 100 for call in range(5)}
    for name, data in contents.items():
        (sent / name).write_bytes(data)
    monkeypatch.setenv(link.JOB, uuid.uuid4().hex[:8])
    monkeypatch.setenv("TMPDIR", str(disk if has_disk else tmp_path / "missing"))
    reports = queue.Queue()
    command = f"exec {sys.executable} -m hvd_gossip.membership.agent 60"
    connection = Connection(["sh", "-c"], command, b"", lambda _, report: reports.put(report))
    try:
        reports.get(timeout=60)
        connection.push(sent, 60)
        assert sorted(path.name for path in disk.glob("*/*")) == list(contents)[: 3 * has_disk]
        connection.fetch(fetched, 60)
    finally:
        connection.close().join()
    assert {path.name: path.read_bytes() for path in fetched.iterdir()} == contents
    assert not list(disk.iterdir())
