"""Files that are either whole or not there."""

import errno
import io
import os

import pytest
import torch

from hvd_gossip.utils import files


@pytest.mark.parametrize("capacity", [0, 100, 5_000, 20_000, 50_000, 80_500])
def test_a_disk_that_fills_up_under_torch_save_is_reported_as_full(monkeypatch, tmp_path, capacity):
    class SmallDisk(io.FileIO):
        def write(self, data):
            if self.tell() >= capacity:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return super().write(bytes(data)[: capacity - self.tell()])

    monkeypatch.setattr(files, "FileIO", SmallDisk)
    path = tmp_path / "state.pt"
    with pytest.raises(OSError, match=r"No space left on device.*state\.pt"), files.replace(path) as file:
        torch.save([torch.ones(10_000), torch.ones(10_000)], file)
    assert not list(tmp_path.iterdir())
