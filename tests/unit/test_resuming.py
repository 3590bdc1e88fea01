"""Whatever the options, a run goes on from its checkpoint; and nothing that it has stored gets lost."""

import shutil
from pathlib import Path

import pytest
from speech_files import skip_without_libraries, textgrid, write_audio, write_text

from hvd_gossip.cli.main import main
from hvd_gossip.dbench.experiment import to_arguments
from hvd_gossip.train.config import flat, nested
from hvd_gossip.train.interruptions import EXIT_STATUS, Request
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records import log
from hvd_gossip.train.records.checkpoint import complete_checkpoints
from hvd_gossip.train.trainer import Trainer

BASE = {"task": "small.py", "n": 4, "epochs": 3, "progress": "none", "run": "run"}
# Some options exclude each other.
CASES = {
    "most": {
        "model": "same", "graph": "ring", "allreduce_backend": "mpi", "compression": "bf16", "overlap": True,
        "on_divergence": "continue", "placement": "none", "norms_every": 2, "probe_every": 2, "evaluate_every": 2,
        "init_from": "start", "keep_epochs": True, "elastic": True, "checkpoint_every": 5, "merge": True, "seed": 3,
        "device": "cpu", "fit_recipe": False, "data.folder": ".", "data.batch_size": 16, "data.dirichlet": 2,
        "data.validation": 0.2, "optimizer.momentum": 0.8, "optimizer.nesterov": True, "optimizer.weight_decay": 0.01,
        "lr.base": 0.01, "lr.scaling": "sqrt", "lr.warmup_epochs": 0.5, "lr.decay": "step", "lr.milestones": [0.6],
        "lr.factor": 0.5, "clock.compute_time": "exponential:mean=0.1", "clock.stragglers": "slow:rank=1,factor=2",
        "clock.link": "inter_node:latency=0.01", "clock.ranks_per_node": 2, "clock.parameters": 1e6,
        "data.fraction": 0.9, "evaluate": "averaged", "keep_checkpoints": 1, "checkpoint_gap": 5, "precision": "bf16",
        "channels_last": True, "compile": False, "recipe_version": 1, "optimizer.clip_norm": 0.5,
        "extension": "small.py",
    },
    "deaths": {
        "group_size": 2, "failures": "1@1", "on_failure": "continue", "data.on_failure": "drop",
        "lr.on_failure": "rescale", "optimizer.name": "adamw", "optimizer.weight_decay": 0.1, "lr.base": 0.01,
        "lr.warmup_from": "base", "data.accumulation": 2, "steps_per_epoch": 3, "log_every": 2,
    },
    "asynchronous": {"algorithm": "adpsgd", "graph": "ring", "data.sharding": "dynamic", "lr.progress": "global"},
    "workers": {"data.workers": 1, "n": 1},
    "recordings": {
        "task": "acoustic", "model": "tdnn", "n": 2, "data.batch_size": 1, "data.folder": "speech",
        "data.labels": "grids", "data.tier": "mine", "data.test": ["1.wav"],
    },
}  # fmt: skip


@pytest.fixture(autouse=True)
def beside_a_task(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(Path(__file__).parents[1] / "released/small_0c97a42/small.py", tmp_path)


def simulate(**options):
    main(["simulate", *to_arguments(BASE | options)])


def results(run):
    names = ("step", "lr", "train_loss", "consensus_distance")
    return [[record[name] for name in names] for record in log.read(Path(run, "metrics.jsonl"))]


def test_every_option_is_off_its_default_in_some_case():
    defaults = flat(nested(TrainConfig()))
    changed = {name for case in (BASE, *CASES.values()) for name, value in case.items() if value != defaults[name]}
    # A simulation has no links: tests/jobs/test_interruptions.py has these.
    assert changed == defaults.keys() - {"fit_to_link", "transport"}


@pytest.mark.sampled(5)
@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_a_run_is_stopped_and_resumed_from_its_own_config(monkeypatch, case):
    if case == "recordings":
        skip_without_libraries()
        monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").absolute()))
        for name in "123":
            write_audio(Path(f"speech/{name}.wav"), seed=int(name))
            write_text(Path(f"grids/{name}.TextGrid"), textgrid(["phones", "mine"]))
    same_samples = {name: CASES["most"][name] for name in ("seed", "data.fraction", "data.validation")}
    simulate(run="start", epochs=1, model="same", **same_samples)
    simulate(**CASES[case], run="whole")
    request = Trainer._request_after_step
    with monkeypatch.context() as patch, pytest.raises(SystemExit, match=str(EXIT_STATUS)):
        patch.setattr(Trainer, "_request_after_step", lambda self: Request.STOP if self.state.epoch else request(self))
        simulate(**CASES[case])
    assert complete_checkpoints(Path("run/checkpoints"))[-1][0] == (1, 1)
    main(["simulate", "--config=run/config.yaml"])
    assert results("run") == results("whole")


def test_a_recipe_of_numpys_numbers_gives_checkpoints_that_load():
    text = Path("small.py").read_text().replace("=shake", "=shake, recipe=Recipe(lr=np.float64(0.1))")
    Path("small.py").write_text(text.replace("import Task", "import Recipe, Task\nimport numpy as np"))
    simulate()
    simulate(init_from="run", run="next")
    assert results("next")[0][2] < results("run")[0][2]


def test_the_advice_on_a_damaged_checkpoint_works_and_keeps_it(capsys):
    simulate()
    whole, place = results("run"), Path("run/checkpoints/epoch_00003")
    (place / "rank_00000.pt").write_text("half")
    with pytest.raises(SystemExit):
        simulate()
    assert f"rename {place} to epoch_00003.damaged to resume from epoch_00002" in capsys.readouterr().err
    kept = place.rename(f"{place}.damaged")
    simulate()
    assert results("run") == whole
    assert (kept / "manifest.json").exists()


@pytest.mark.parametrize("file", ["rank_00000.pt", "manifest.json"])
def test_nobody_is_advised_to_give_up_the_only_checkpoint(capsys, file):
    simulate(epochs=1)
    Path("run/checkpoints/epoch_00001", file).write_text("half")
    with pytest.raises(SystemExit):
        simulate(epochs=1)
    assert capsys.readouterr().err.endswith("Restore it from a backup; the run has no other checkpoint.\n")


def test_records_whose_checkpoints_are_gone_are_kept(capsys):
    simulate(epochs=2)
    shutil.rmtree("run/checkpoints")
    records = Path("run/metrics.jsonl").read_text()
    simulate(epochs=2)
    assert "epochs 1 to 2 have no checkpoint" in capsys.readouterr().err
    assert Path("run/metrics.1.jsonl").read_text() == records


def test_a_run_that_an_editor_has_saved_goes_on():
    simulate()
    whole = results("run")
    shutil.rmtree("run/checkpoints/epoch_00003")
    for path in (*Path("run").rglob("*.json*"), Path("run/config.yaml")):
        path.write_text(path.read_text() + "\n \n\n", encoding="utf-8-sig", newline="\r\n")
    simulate()
    assert results("run") == whole


def test_a_file_in_place_of_a_run_is_told_with_its_run(capsys):
    simulate(epochs=1, merge=True)
    with pytest.raises(SystemExit):
        simulate(init_from="run/merged.pt", run="next")
    assert "is a file. Expected a folder written by hvd-gossip train, such as run" in capsys.readouterr().err


def test_a_damaged_last_record_is_not_taken_for_an_interrupted_one():
    Path("metrics.jsonl").write_text('{"epoch": 1}\n{"epoch": 2, "a": {"b": 1}')
    assert log.read(Path("metrics.jsonl")) == [{"epoch": 1}]
    Path("metrics.jsonl").write_text('{"epoch": 1}\n{"epoch": 2,}\n')
    with pytest.raises(ValueError, match="line 2 is damaged"):
        log.read(Path("metrics.jsonl"))


def test_a_run_does_not_go_on_with_another_training_set(capsys):
    simulate()
    Path("small.py").write_text(Path("small.py").read_text().replace("384", "1000"))
    with pytest.raises(SystemExit):
        simulate()
    assert "the data has changed from 384 to 1000 training samples" in capsys.readouterr().err


@pytest.mark.slow
def test_a_run_without_checkpoints_stays_done(capsys):
    simulate(run="whole")
    simulate(keep_checkpoints=0, evaluate="averaged", merge=False)
    assert not list(Path("run/checkpoints").iterdir()) and results("run") == results("whole")
    (*_, short), (*_, whole) = (log.read(Path(run, "metrics.jsonl")) for run in ("run", "whole"))
    assert short["loss"] == whole["loss"] and "loss_replicas" not in short
    before = Path("run/metrics.jsonl").read_bytes()
    simulate(progress="lines")
    assert "all 3 epochs are already done" in capsys.readouterr().out
    assert Path("run/metrics.jsonl").read_bytes() == before
    with pytest.raises(SystemExit):
        simulate(merge=True)
    assert "--merge needs a checkpoint, but run kept none" in capsys.readouterr().err
