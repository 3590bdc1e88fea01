"""What releases have stored opens: in reports, to be resumed, and as the start of another run."""

import dataclasses
import json
import shutil
from pathlib import Path

import pytest
import torch
import yaml
from image_folders import write_cifar, write_photographs
from stored_runs import RELEASED, expectations

from hvd_gossip import tasks
from hvd_gossip.cli.main import main
from hvd_gossip.dbench import experiment_file, runs
from hvd_gossip.dbench.experiment import run_specs
from hvd_gossip.dbench.report import groups
from hvd_gossip.migrations.runs import MIGRATIONS
from hvd_gossip.train import config, setup
from hvd_gossip.train.backends import initial_model
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records import checkpoint, log, run_folder

SMALL = ["simulate", "-n=4", "--task=small.py", "--epochs=3", "--progress=none"]
OPTIONS = {
    "rounded": "--graph random_ring --compression bf16 --optimizer.weight_decay 0.01 --lr.decay step --lr.factor 0.5 "
    "--lr.base 0.01",
    "adaptive": "--graph ada_feedback:target=0.001,measure=consensus_distance --optimizer.name adam --probe_every 2",
    "compressed": "--graph ring --algorithm periodic_gossip:period=4,base=choco",
}


@pytest.fixture
def enter(tmp_path, monkeypatch):
    return lambda name: monkeypatch.chdir(shutil.copytree(RELEASED / name, tmp_path / name))


def contents(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("[!.]*") if path.is_file()}


def test_every_format_has_a_migration_and_stored_examples():
    formats = {json.loads(path.read_text())["format"] for path in RELEASED.rglob("manifest.json")}
    assert formats == set(range(1, checkpoint.FORMAT + 1))
    assert len(MIGRATIONS) == checkpoint.FORMAT - 1


def test_options_that_a_file_lacks_have_the_values_of_that_time():
    """A new option, or a new default, must not change what stored runs mean: see `ADDED_OPTIONS`."""
    then = yaml.safe_load((RELEASED / "stored_502d5da/dpsgd/config.yaml").read_text())
    then |= {"fit_recipe": False, "fit_to_link": False, "transport": "auto", "evaluate": "all"}
    then["keep_checkpoints"], then["data"]["fraction"], then["clock"]["parameters"] = 2, None, None
    then["lr"]["warmup_from"] = "base"
    then |= {"recipe_version": 1, "precision": "fp32", "channels_last": False, "compile": False, "checkpoint_gap": 0}
    then["optimizer"]["clip_norm"] = 0
    then["extension"] = None
    then |= {"log_every": 50, "steps_per_epoch": 0}
    then["data"] |= {"accumulation": 1, "labels": None, "tier": None, "test": None}
    assert run_folder.read_config(RELEASED / "stored_502d5da/dpsgd/config.yaml") == then
    given = {"compression": "bf16", "run": "dpsgd", "device": "cpu", "progress": "none"}
    assert run_folder.read_config(RELEASED / "stored_0c97a42/dpsgd/config.yaml") == then | given


def test_stored_spec_strings_are_read_in_todays_spelling():
    old = {"algorithm": "every:h=4,of=(dasgd:tau=2,d=1)", "graph": "ada", "clock.link": ["between:latency=1"]}
    options = config.stored(old)
    assert options["algorithm"] == "periodic_gossip:period=4,base=(dasgd:period=2,delay=1)"
    assert options["graph"] == "ada:k_min=2"
    assert options["clock.link"] == ["inter_node:latency=1"]


def test_options_that_were_stored_without_a_value_mean_what_they_did():
    options = config.stored({"lr.decay": None, "optimizer.nesterov": None})
    assert (options["lr.decay"], options["optimizer.nesterov"]) == ("none", False)


@pytest.mark.parametrize(
    ("folder", "accuracies"),
    [
        ("stored_0c97a42", [97.22, 96.11]),
        ("stored_0c97a42/dbench", [92.22, 94.17, 93.61, 90.28]),
        ("stored_502d5da", [97.5, 97.5, 96.11, 91.39]),
        ("stored_502d5da/dbench", [92.22, 94.17, 95.0, 91.11]),
    ],
)
def test_stored_runs_are_reported(folder, accuracies):
    found, left_out = runs.read_all([RELEASED / folder])
    assert ([round(run.final_metric(), 2) for run in found], left_out) == (accuracies, [])
    assert all(run.values("lr")[0] == pytest.approx(0.02) and run.norms for run in found)


@pytest.mark.parametrize(
    ("folder", "file"),
    [("stored_0c97a42", "plan.yaml"), ("small_0c97a42", "plan.yaml"), ("stored_502d5da", "experiment.yaml")],
)
def test_a_finished_experiment_stays_finished(enter, capsys, folder, file):
    enter(folder)
    main(["dbench", file, "--dry_run"])
    assert capsys.readouterr().out == "# all runs are finished\n"


def test_stored_runs_of_the_previous_default_are_reported_under_its_name():
    found, left_out = runs.read_all([RELEASED / "stored_d3c5e6e"])
    assert ([round(run.final_metric(), 2) for run in found], left_out) == ([15.32, 85.15, 98.33, 90.48, 90.48], [])
    assert found[0].label == "dpsgd, exponential"


@pytest.mark.parametrize(
    "release", ["2d6ca6c", "095e0aa", "9260c89", "675540c", "6e1bc32", "a1960bc", "5ac94a4", "c45bc30", "d614eed"]
)
@pytest.mark.filterwarnings("default::UserWarning")
def test_stored_runs_that_a_signal_has_stopped_are_reported(enter, capsys, release):
    enter(f"stored_{release}")
    # These two have other tasks.
    names = [name for name in expectations(release)["runs"] if name not in ("scaled_ada", "own_recipe")]
    main(["report", *names])
    shown = capsys.readouterr().out
    for name in names:
        last = json.loads(Path(name, "metrics.jsonl").read_text().splitlines()[-1])
        assert f"{100 * last['accuracy']:.2f}" in shown, shown


@pytest.mark.parametrize("number", [1, 2])
def test_a_simulation_continues_its_late_steps_exactly(enter, capsys, number):
    enter(f"stored_gossip_{number}")
    expected = expectations(f"gossip_{number}")
    main(["simulate", "-n=2", *expected["options"].replace("--progress none", "").split(), "--run=simulated"])
    assert "63 steps" in capsys.readouterr().out
    [record] = log.read(Path("simulated/metrics.jsonl"))
    assert {name: record[name] for name in expected["simulated"]} == pytest.approx(expected["simulated"], abs=1e-3)


def test_a_report_shows_the_learning_rate_that_an_experiment_chose():
    data = groups.load([RELEASED / "small_0c97a42/tuned"])
    assert [run.folder.name for run in data.runs] == ["Local-n4-s1-r0.1", "Local-n4-s2-r0.1"]
    assert ([group.implementation for group in data.groups], len(data.untuned)) == (["Local"], 1)


def test_runs_that_an_experiment_has_left_take_the_recipe_of_the_others(enter):
    enter("stored_502d5da")
    assert {spec.config().fit_recipe for spec in run_specs(experiment_file.read(Path("experiment.yaml")))} == {False}
    shutil.rmtree("dbench")
    Path("dbench").mkdir()
    experiment_file.save(experiment_file.read(Path("experiment.yaml")), Path("dbench"))
    assert {spec.config().fit_recipe for spec in run_specs(experiment_file.read(Path("experiment.yaml")))} == {None}


def test_an_elastic_run_of_the_previous_default_keeps_it_in_its_next_part(enter):
    enter("stored_d3c5e6e")
    part = run_folder.choose_part(TrainConfig(task="characters", run="characters", elastic=True), 3)
    assert (part.run, setup.choose_algorithm(part, 3).algorithm) == ("characters-part2", "dpsgd")


def test_runs_that_an_experiment_has_left_keep_the_previous_default(enter):
    enter("stored_d3c5e6e")
    experiment = dataclasses.replace(experiment_file.read(Path("experiment.yaml")), implementations={"default": {}})
    for folder, algorithm in (("dbench", "dpsgd"), ("new", "auto")):
        specs = run_specs(dataclasses.replace(experiment, folder=folder))
        assert {spec.config().algorithm for spec in specs} == {algorithm}


def test_a_stored_run_keeps_its_recipe(enter):
    enter("stored_502d5da")
    path = Path("dpsgd/config.yaml")
    path.write_text(path.read_text().replace("\nn: 2", "\nn: 96").replace("\nepochs: 3", "\nepochs: 10"))
    with pytest.warns(UserWarning, match="rises to 1.92"):
        kept = setup.build(TrainConfig(graph="ring", seed=7, run="dpsgd"), 96).config
    assert (kept.epochs, kept.lr.base) == (10, 0.02)
    run_folder.claim(Path("dpsgd"), config.nested(kept)).close()


@pytest.mark.parametrize("run", OPTIONS)
@pytest.mark.parametrize("reads_config", [False, True])
def test_a_simulation_goes_on_as_its_release_did(enter, run, reads_config):
    enter("small_0c97a42")
    *first, expected = log.read(Path(run, "metrics.jsonl"))
    options = [f"--config={run}/config.yaml"] if reads_config else OPTIONS[run].split()
    main([*SMALL, *options, f"--run={run}"])
    *kept, last = log.read(Path(run, "metrics.jsonl"))
    assert kept == first
    assert last["seconds"] != expected["seconds"]
    for name in ("lr", "train_loss", "loss", "consensus_distance"):
        assert last[name] == pytest.approx(expected[name], abs=1e-4)


@pytest.mark.slow
@pytest.mark.usefixtures("blank_plots")
def test_the_page_of_a_run_that_two_releases_have_written(enter):
    enter("small_0c97a42")
    main([*SMALL, *OPTIONS["adaptive"].split(), "--run=adaptive"])
    main(["report", "adaptive", "compressed", "--out=page"])
    assert "periodic_gossip:period=4,base=choco" in Path("page/report.html").read_text()


def test_a_run_goes_on_after_an_option_was_added(enter, monkeypatch):
    enter("small_0c97a42")
    main([*SMALL, "--run=new"])
    shutil.rmtree("new/checkpoints/epoch_00003")
    nested = config.nested
    monkeypatch.setattr(config, "nested", lambda options: {**nested(options), "clipping": {"norm": 1.0}})
    main([*SMALL, "--run=new"])
    assert checkpoint.read_manifest(Path("new/checkpoints/epoch_00003"))["config"]["clipping.norm"] == 1.0


@pytest.mark.parametrize(
    ("run", "norm"),
    [
        ("stored_502d5da/dpsgd", 11.175119),
        ("stored_502d5da/gradient_tracking", 11.072637),
        ("stored_502d5da/adpsgd", 11.141569),
        ("stored_0c97a42/gradient_tracking", 11.072637),
    ],
)
def test_a_new_run_starts_from_the_mean_of_a_stored_one(run, norm):
    task = tasks.load("digits")
    model = task.models["cnn"]()
    momenta = initial_model.load(model, TrainConfig(model="cnn", init_from=str(RELEASED / run)), task).optimizer
    assert torch.nn.utils.parameters_to_vector(model.parameters()).norm().item() == pytest.approx(norm, abs=1e-4)
    assert momenta.keys() == dict(model.named_parameters()).keys()


def test_a_simulation_of_format_3_continues_with_its_attributes(enter):
    enter("stored_format_3")
    main(["simulate", "--config=simulated/config.yaml"])
    expected = json.loads(Path("expected.json").read_text())["simulated"]
    assert log.read(Path("simulated/metrics.jsonl"))[-1]["loss"] == pytest.approx(expected, abs=1e-5)


def test_a_number_of_the_parser_is_read_as_a_plain_one():
    (state,) = checkpoint.read_files(RELEASED / "stored_502d5da/momentum_given/checkpoints/epoch_00001")
    momentum = state["replicas"]["simulator"]["optimizers"][0]["param_groups"][0]["momentum"]
    assert (type(momentum), momentum) == (float, 0.0)


@pytest.mark.parametrize("words", [[*SMALL, "--run=rounded"], [*SMALL, "--init_from=rounded"], ["report", "rounded"]])
def test_a_newer_format_is_told_as_such(enter, capsys, words):
    enter("small_0c97a42")
    Path("rounded/checkpoints/epoch_00002/manifest.json").write_text('{"format": 99}')
    Path("rounded/config.yaml").write_text("all: new")
    before = contents("rounded")
    with pytest.raises(SystemExit):
        main(words)
    error = capsys.readouterr().err
    assert "format 99 from a newer release" in error and "damaged" not in error
    assert contents("rounded") == before


@pytest.mark.parametrize("write", [write_cifar, write_photographs])
def test_a_run_of_a_large_task_keeps_its_recipe_and_its_crops(enter, write):
    enter("images_675540c")
    name = write(".")
    expected = log.read(Path(f"{name}_run/metrics.jsonl"))[-1]

    def last_record(run, *options):
        common = ["-n=2", "--task=tiny.py", f"--data.folder={name}", "--graph=ring", "--epochs=3", "--data.workers=0"]
        main(["simulate", *common, f"--run={run}", *options])
        return log.read(Path(run, "metrics.jsonl"))[-1]

    for record in (last_record(f"{name}_run"), last_record("repeated", "--recipe_version=1")):
        for entry in ("lr", "train_loss_replicas", "loss", "loss_replicas"):
            assert record[entry] == pytest.approx(expected[entry], rel=1e-5)
    new = last_record("new")
    assert new.keys() >= expected.keys()
    assert new["train_loss_replicas"] != pytest.approx(expected["train_loss_replicas"], rel=1e-5)
