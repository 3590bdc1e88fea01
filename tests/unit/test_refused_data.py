"""A stored run whose data is refused still opens, and resumes once the data is converted."""

import json
import shutil
from pathlib import Path

import pytest
import torch

from hvd_gossip.cli.main import main
from hvd_gossip.train.records import run_folder
from hvd_gossip.train.run import simulate

TEXT = Path("text/a.txt")


@pytest.fixture
def config(tmp_path, monkeypatch):
    """Enter a run that has trained the first of two epochs on a text in Windows-1252."""
    monkeypatch.chdir(shutil.copytree(Path(__file__).parents[1] / "released/windows_1252_a1960bc", tmp_path / "copy"))
    return run_folder.read_options(Path("run"))


def convert():
    TEXT.write_text(TEXT.read_text("cp1252"), "utf-8")


@pytest.mark.filterwarnings("ignore:Data has no positive values")
def test_report_and_export_need_no_data(config):
    main(["report", "run", "--out=report"])
    assert "perplexity" in Path("report/summary.csv").read_text()
    with pytest.warns(UserWarning, match="exported without a score.*a.txt is not UTF-8 text.*iconv"):
        main(["export", "run", "--out=model.pt"])
    assert sum(tensor.numel() for tensor in torch.load("model.pt").values()) >= 54_433


@pytest.mark.filterwarnings("error:.*has changed")
def test_the_run_resumes_after_the_conversion(config):
    with pytest.raises(ValueError, match="a.txt is not UTF-8 text.*iconv"):
        simulate(config)
    convert()
    simulate(config)
    # The release that began the run reached this perplexity without an interruption.
    assert json.loads(Path("run/merged.json").read_text())["perplexity"] == pytest.approx(1.292885, rel=1e-4)


@pytest.mark.parametrize(
    ("name", "message"), [("dev.txt", "the test set is now dev.txt"), ("b.txt", "the test set is now a.txt b.txt")]
)
def test_the_run_does_not_resume_on_another_split(config, name, message):
    convert()
    Path("text", name).write_text("café 1 €\n" * 10, "utf-8")
    with pytest.raises(ValueError, match=message):
        simulate(config)
