"""An experiment stops at its time limit, and continues from a copy of its folder."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import execute, time_limit
from hvd_gossip.train.records import log

from .test_experiment import pretend


def write_experiment(**entries):
    values = {"folder": "runs/study", "implementations": {"ring": {"graph": "ring"}}, "scales": [2], "jobs": 1}
    values |= {"launch": "hvd-gossip simulate -n {n} {options}", **entries}
    Path("study.yaml").write_text(yaml.safe_dump(values))


@pytest.fixture
def events(tmp_path, monkeypatch):
    """Let each run take four minutes of a clock that advances by a second whenever a run is polled."""
    monkeypatch.chdir(tmp_path)
    clock = SimpleNamespace(now=0.0)
    events = []

    class Run:
        def __init__(self, experiment, spec, jobs):
            self.spec = spec
            self.due = clock.now + 240
            events.append(f"start {spec.name}")

        def poll(self):
            clock.now += 1
            if clock.now < self.due:
                return None
            if not self.spec.folder.exists():
                pretend(self.spec)
            return 0

        def end(self):
            events.append(f"stop {self.spec.name}")

    time = SimpleNamespace(monotonic=lambda: clock.now, sleep=lambda seconds: None)
    monkeypatch.setattr(execute, "time", time)
    monkeypatch.setattr(time_limit, "time", time)
    monkeypatch.setattr(execute, "start_run", Run)
    monkeypatch.setattr(execute, "prepare_simulations", lambda: None)
    monkeypatch.setattr(execute, "check_inputs", lambda experiment: None)
    write_experiment(implementations={"a": {}, "b": {}}, scales=[4, 2], seeds=[1, 2], options={"epochs": 2})
    return events


@pytest.mark.parametrize(
    ("minutes", "expected"), [("3", ["start a-n4-s1", "stop a-n4-s1"]), ("10", ["start a-n4-s1", "start b-n4-s1"])]
)
def test_a_run_is_stopped_at_the_limit_or_not_started_if_it_would_exceed_it(events, capsys, minutes, expected):
    with pytest.raises(SystemExit, match="75"):
        main(["dbench", "study.yaml", "--time_limit", minutes])
    assert events == expected
    assert "stopped by --time_limit" in capsys.readouterr().err


def test_a_limit_that_the_start_up_exceeds_is_refused(events, monkeypatch, capsys):
    monkeypatch.setattr(execute, "check_inputs", lambda _: monkeypatch.setattr(execute.time, "monotonic", lambda: 61))
    with pytest.raises(SystemExit, match="2"):
        main(["dbench", "study.yaml", "--time_limit", "1"])
    assert not events
    assert "start-up alone has used up --time_limit" in capsys.readouterr().err


def test_an_experiment_that_fits_ends_as_usual(events):
    main(["dbench", "study.yaml", "--time_limit", "33"])
    assert events == [f"start {name}-n{n}-s{seed}" for n in (4, 2) for seed in (1, 2) for name in "ab"]


@pytest.mark.slow
def test_a_copy_without_checkpoints_and_norms_continues_elsewhere(tmp_path, monkeypatch):
    def records(seed):
        return log.read(Path(f"runs/study/ring-n2-s{seed}/metrics.jsonl"))

    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    write_experiment(seeds=[1, 2], options={"epochs": 3, "model": "mlp", "data": {"fraction": 0.1}})
    main(["dbench", "study.yaml"])
    finished = records(1)
    losses = [record["train_loss"] for record in records(2)]
    shutil.copytree(".", tmp_path / "there", ignore=shutil.ignore_patterns("checkpoints", "norms"))
    shutil.rmtree(tmp_path / "here")
    monkeypatch.chdir(tmp_path / "there")
    log.write_records(Path("runs/study/ring-n2-s2/metrics.jsonl"), records(2)[:2])
    main(["dbench", "study.yaml"])
    assert records(1) == finished
    assert [record["train_loss"] for record in records(2)] == losses
