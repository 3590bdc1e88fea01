"""The folders of a run whose number of ranks changes."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records.run_folder import choose_part


def train(run: Path, n: int, saves: bool = True) -> TrainConfig:
    """Leave the folder that a run on n ranks would leave, and return its configuration."""
    config = choose_part(TrainConfig(run=str(run), elastic=True), n)
    folder = Path(str(config.run))
    (folder / "checkpoints" / "epoch_00001").mkdir(parents=True, exist_ok=True)
    (folder / "config.yaml").write_text(
        yaml.safe_dump({"n": n, "init_from": config.init_from, "keep_epochs": config.keep_epochs})
    )
    if saves:
        (folder / "checkpoints" / "epoch_00001" / "manifest.json").write_text("{}")
    return config


def test_each_number_of_ranks_goes_on_from_the_newest_checkpoint(tmp_path: Path) -> None:
    """The third part ends before it has saved anything."""
    run, second, third = (str(tmp_path / name) for name in ("run", "run-part2", "run-part3"))
    starts = [(4, True), (4, True), (2, True), (2, True), (4, False), (4, False), (3, True)]
    configs = [train(tmp_path / "run", n, saves) for n, saves in starts]
    assert [(config.run, config.init_from) for config in configs] == [
        *[(run, None)] * 2,
        *[(second, run)] * 2,
        *[(third, second)] * 2,
        (f"{run}-part4", second),
    ]
    assert [config.keep_epochs for config in configs] == [config.init_from is not None for config in configs]


def test_the_run_folder_has_to_be_named() -> None:
    with pytest.raises(ValueError, match="requires --run. Specify the run folder"):
        choose_part(TrainConfig(elastic=True), 4)
