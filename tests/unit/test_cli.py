"""The command line, in this process: what is refused with status 2 and why, config files, and help."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Collection, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch
import yaml

import hvd_gossip
from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import ALGORITHMS
from hvd_gossip.cli import main as cli
from hvd_gossip.cli.parsers import make_parser
from hvd_gossip.comm.mixers.allreduce import ALLREDUCE_BACKENDS
from hvd_gossip.comm.runtime.launcher import LOCAL_RANK, RANK, SIZE
from hvd_gossip.graphs import GRAPHS
from hvd_gossip.models import MODELS
from hvd_gossip.tasks import TASKS
from hvd_gossip.train import run
from hvd_gossip.train.config import flat, nested
from hvd_gossip.train.options import TrainConfig


@pytest.fixture(autouse=True)
def not_launched(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """As started by hand in an empty folder: a launcher around these tests says nothing."""
    for name in (*SIZE, *RANK, *LOCAL_RANK):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    yield
    hvd.shutdown()


def ended(capsys: pytest.CaptureFixture, *argv: str) -> tuple[Any, str, str]:
    """Exit status, standard output and standard error of a command line that ends early."""
    with pytest.raises(SystemExit) as caught:
        cli.main(argv)
    shown = capsys.readouterr()
    return caught.value.code, shown.out, shown.err


@pytest.mark.parametrize(
    ("argv", "texts"),
    [
        ([], ["train", "graph", "recommend", "report", "bench", "doctor"]),
        (["trian"], ["'trian'", "train", "report", "bench", "doctor"]),
        (["train", "--grpah", "ring"], ["unknown option '--grpah'; did you mean '--graph'?"]),
        (["train", "--batch_size", "8"], ["unknown option '--batch_size'; did you mean '--data.batch_size'?"]),
        (["train", "--quux", "8"], ["unknown option '--quux'. See hvd-gossip train --help"]),
        (["train", "ring"], ["arguments: ring", "hvd-gossip train --help"]),
        (["train", "--merge"], ["--merge needs a value, for example --merge true"]),
        (["train", "--lr", "0.1"], ["lr is a group of options and cannot be set to 0.1. Use --lr.base or"]),
        (
            ["train", "--lr.milestones", "0.5"],
            ["lr.milestones must be a list such as [A, B], in which each item is a positive number"],
        ),
        (["train", "--lr.milestones", "[0.5, -1]"], ["each item is a positive number, but got [0.5, -1]\n"]),
        (["train", "--lr", "{base: -1}"], ["lr.base must be a positive number, but got -1\n"]),
        (["train", "--merge", "PositiveInt"], ["merge must be true or false, but got PositiveInt\n"]),
        (["--graph", "ring"], ["The command must come before --graph"]),
        (
            ["launch", "--hostfile", "nowhere", "train"],
            ["--hostfile must be a file with one host per line, but got nowhere"],
        ),
        (["launch", "--launcher", "foo"], ["--launcher", "srun", "foo"]),
        (["train", "--epochs", "many"], ["epochs must be an integer from 1 to 1,000,000, but got many\n"]),
        (["train", "--epochs", "1.5"], ["epochs must be an integer from 1 to 1,000,000, but got 1.5\n"]),
        (["train", "--epochs", "-1"], ["epochs must be an integer from 1 to 1,000,000, but got -1\n"]),
        (["train", "--norms_every", "true"], ["norms_every must be a non-negative integer, but got true\n"]),
        (["train", "--seed", "-1"], ["seed must be a non-negative integer, but got -1\n"]),
        (["train", "--lr.base", "-0.1"], ["lr.base must be a positive number, but got -0.1\n"]),
        (["train", "--lr.base", "nan"], ["lr.base must be a positive number, but got nan\n"]),
        (["train", "--data.workers", "-2"], ["data.workers must be an integer from 0 to 1,000, but got -2\n"]),
        (["train", "--lr.decay", "cosin"], ["lr.decay must be one of auto, cosine, step, none, task, but got cosin\n"]),
        (
            ["train", "--optimizer.nesterov", "perhaps"],
            ["optimizer.nesterov must be true or false, but got perhaps\n"],
        ),
        (["graph", "ring", "-n", "x"], ["n must be an integer, but got x\n"]),
        (["report", "x" * 300], ["there is no folder"]),
        (["train", "--config", "nowhere.yaml"], ["nowhere.yaml"]),
        (["train", "--graph", "rign"], ["unknown graph 'rign'", "complete, d_equistatic", "did you mean 'ring'?"]),
        (["train", "--graph", "ring:k=4"], ["unknown option 'k' of graph 'ring': expected one of directed, weights"]),
        (["train", "--task", "digit"], ["unknown task 'digit'", "did you mean 'digits'?"]),
        (["train", "--algorithm", "dpsgd:order=awx"], ["unknown order 'awx'", "did you mean 'awc'?"]),
        (["train", "--task", "cifar10"], ["Set --data.folder to the folder with", "--data.folder"]),
        (["launch", "-n", "4"], ["program to launch is missing", "train, bench, doctor"]),
        (["report"], ["runs argument is missing. See hvd-gossip report --help"]),
        (["graph", "-n", "96"], ["graphs argument is missing. See hvd-gossip graph --help"]),
        (["train", "-n", "4"], ["Put mpirun -n N or hvd-gossip launch -n N"]),
        (["train", "--learning_rate", "0.1"], ["unknown option '--learning_rate'; did you mean '--lr.base'?"]),
        (["simulate", "-n", "2", "--data.folder", "data"], ["Task 'digits' is bundled and reads no files"]),
        (["report", "nowhere"], ["there is no folder nowhere"]),
        (["report", "--plot"], ["plot"]),
        (["simulate", "-n", "1000000000"], ["n must be an integer from 1 to 200,000, but got 1000000000"]),
        (["launch", "-n", "200001", "train"], ["n must be an integer from 1 to 200,000"]),
        (["train", "--epochs", "1000001"], ["epochs must be an integer from 1 to 1,000,000"]),
        (["train", "--lr.milestones", str([0.5] * 1001)], ["has 1,001 items, more than the limit of 1,000"]),
        (["report", "a\x1b[2Jb"], ["no folder a\\x1b[2Jb"]),
    ],
)
def test_a_mistake_ends_with_status_2_and_says_why(
    capsys: pytest.CaptureFixture, argv: list[str], texts: list[str]
) -> None:
    status, out, error = ended(capsys, *argv)
    assert status == 2
    assert out == ""
    assert error.startswith("hvd-gossip: error: ")
    assert error.count("hvd-gossip: error") == 1
    assert [text for text in texts if text not in error] == []
    assert list(Path().iterdir()) == []


def test_only_rank_0_says_why(capsys: pytest.CaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PMI_RANK", "1")
    assert ended(capsys, "train", "--epochs", "0") == (2, "", "")


@pytest.mark.parametrize("argv", [["train"], ["bench"], ["train", "--epochs", "0"]])
def test_processes_that_each_believe_to_be_alone_end_without_traceback(
    capsys: pytest.CaptureFixture, monkeypatch: pytest.MonkeyPatch, argv: list[str]
) -> None:
    """Rank 0 alone reports the error and ends the job, for no rank can wait until it has done so."""
    monkeypatch.setenv("PMI_SIZE", "4")
    status, out, error = ended(capsys, *argv)
    assert (status, out) == (2, "")
    assert error.startswith("hvd-gossip: error: ")
    monkeypatch.setenv("PMI_RANK", "1")
    assert ended(capsys, *argv) == (0, "", "")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("epochs: 3\ngraph: [ring\nseed: 1", ", line 3: expected"),
        ("epochs: 3\nepochs: 4", ", line 2: 'epochs' is given twice"),
        ("epochs: many", ": epochs must be an integer from 1 to 1,000,000, but got many"),
        ("lr:\n  bsae: 0.1", ": unknown option 'lr.bsae'; did you mean 'lr.base'?"),
        ("lr: 0.1", ": lr is a group of options and cannot be set to 0.1. Use lr.base or"),
        ("task: [digits]", ": task must be a string, but got ['digits']"),
        ("- ring", " holds a list. Expected one NAME: VALUE option"),
        ("", " is empty. Expected one NAME: VALUE option"),
    ],
)
def test_a_config_file_that_does_not_fit_is_refused_by_its_name(
    capsys: pytest.CaptureFixture, text: str, reason: str
) -> None:
    Path("own.yaml").write_text(text)
    status, out, error = ended(capsys, "train", "--config", "own.yaml")
    assert (status, out) == (2, "")
    assert error.startswith(f"hvd-gossip: error: own.yaml{reason}")
    assert error.count("\n") == 1


def test_a_number_in_a_config_file_is_text_where_the_option_is(trained: list[TrainConfig]) -> None:
    """As on the command line: `checkpoint_every` and `group_size` take words too."""
    Path("own.yaml").write_text("checkpoint_every: 500\ngroup_size: 2\nlr:\ndata: {folder: null}\n")
    cli.main(["train", "--config", "own.yaml"])
    assert trained == [TrainConfig(checkpoint_every="500", group_size="2")]


@pytest.fixture
def trained(monkeypatch: pytest.MonkeyPatch) -> list[TrainConfig]:
    """The configurations with which training would have begun."""

    configs: list[TrainConfig] = []

    def train(config: TrainConfig) -> Path:
        hvd.init()
        configs.append(config)
        return Path("a folder")

    monkeypatch.setattr(run, "train", train)
    return configs


def test_without_flags_the_defaults_hold(trained: list[TrainConfig], capsys: pytest.CaptureFixture) -> None:
    cli.main(["train"])
    assert trained == [TrainConfig()]
    assert capsys.readouterr().out.startswith("run folder: a folder\n")


def test_a_run_ends_with_commands_that_show_it(trained: list[TrainConfig], capsys: pytest.CaptureFixture) -> None:
    cli.main(["train"])
    _, report, curves = (shlex.split(line.partition(": ")[2]) for line in capsys.readouterr().out.splitlines())
    assert report[0] == "hvd-gossip"
    arguments = make_parser("report").parse_args(report[1:]).report
    assert (arguments.runs, arguments.out) == (["a folder"], "report")
    assert curves == ["tensorboard", "--logdir", "a folder"]


def test_flags_win_over_the_config_file_and_the_file_over_defaults(trained: list[TrainConfig]) -> None:
    Path("own.yaml").write_text("graph: ring\nepochs: 5\nlr:\n  base: 0.5\n  decay: step\ndata:\n  batch_size: 8\n")
    cli.main(["train", "--config", "own.yaml", "--epochs", "2", "--lr.base", "0.25", "--run", "here"])
    cli.main(["train", "--config=own.yaml", "--epochs=2", "--lr.base=0.25", "--run=here"])
    cli.main(["train", "--epochs=2", "--lr.base=0.25", "--config", "own.yaml", "--run=here"])
    assert len(trained) == 3
    expected = {
        "graph": "ring",
        "epochs": 2,
        "lr.base": 0.25,
        "lr.decay": "step",
        "data.batch_size": 8,
        "run": "here",
    }
    for config in trained:
        assert isinstance(config, TrainConfig)
        assert flat(nested(config)) == flat(nested(TrainConfig())) | expected


def test_the_config_that_is_printed_is_the_one_that_is_used(
    trained: list[TrainConfig], capsys: pytest.CaptureFixture
) -> None:
    Path("own.yaml").write_text("graph: ring\nlr:\n  milestones: [0.25, 0.5]\n")
    argv = ["--config", "own.yaml", "--optimizer.name", "adamw", "--lr.base", "1e-5", "--data.dirichlet", "0.1"]
    status, out, _ = ended(capsys, "train", *argv, "--print_config")
    assert status in (0, None)
    assert trained == []
    values = yaml.safe_load(out)
    assert values["lr"]["milestones"] == [0.25, 0.5]
    Path("printed.yaml").write_text(out)
    cli.main(["train", "--config", "printed.yaml"])
    cli.main(["train", *argv])
    assert trained[0] == trained[1]
    assert nested(trained[0]) == values


def sections(text: str) -> dict[str, str]:
    """The part of a help text that belongs to each option, as one line."""
    parts = (" ".join(part.split()) for part in re.split(r"\n +(?=--)|\n\n", text))
    return {part.split()[0].removeprefix("--"): part for part in parts if part.startswith("--")}


def test_help_tells_meaning_and_default_of_every_option(capsys: pytest.CaptureFixture) -> None:
    status, out, _ = ended(capsys, "train", "--help")
    assert status in (0, None)
    found = {name.rstrip(","): text for name, text in sections(out).items()}
    for name, value in flat(nested(TrainConfig())).items():
        meaning = re.sub(r"--\S+|\(type: .*\)|[A-Z_]{4,}", "", found[name]).split()
        assert len(meaning) >= 3, f"{name} is not explained"
        assert f"default: {'null' if value is None else value}" in found[name]


def test_help_names_everything_that_can_be_chosen(capsys: pytest.CaptureFixture) -> None:
    found = sections(ended(capsys, "train", "--help")[1])
    tables: dict[str, Collection[str]] = {
        "algorithm": ALGORITHMS,
        "allreduce_backend": ALLREDUCE_BACKENDS,
        "task": TASKS,
        "model": MODELS,
    }
    assert "hvd-gossip graph --help" in found["graph"]
    assert [name for name in GRAPHS if name not in ended(capsys, "graph", "--help")[1]] == []
    assert [(option, name) for option, names in tables.items() for name in names if name not in found[option]] == []


@pytest.mark.parametrize("command", cli.COMMANDS)
def test_every_command_has_help(capsys: pytest.CaptureFixture, command: str) -> None:
    status, out, error = ended(capsys, command, "--help")
    assert status in (0, None)
    assert "usage" in out.lower()
    assert error == ""
    assert command in ended(capsys, "--help")[1]


def test_help_imports_neither_torch_nor_mpi() -> None:
    """It must appear at once, also on a login node where MPI cannot start."""
    script = Path(__file__).parent / "scripts" / "modules_after_help.py"
    shown = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=100, check=True).stdout
    modules = set(json.loads(shown))
    assert "hvd_gossip.cli.main" in modules
    assert modules & {"torch", "mpi4py.MPI"} == set()


@pytest.mark.parametrize(
    ("argv", "unused"),
    [(["--help"], {"numpy", "scipy"}), (["graph", "ring", "-n", "96"], {"networkx", "scipy.sparse", "matplotlib"})],
)
def test_commands_import_no_library_that_they_do_not_use(argv: list[str], unused: set[str]) -> None:
    code = "import atexit, sys; from hvd_gossip.cli.main import main; "
    code += f"atexit.register(lambda: print(*sys.modules)); main({argv})"
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=100, check=True).stdout
    modules = set(shown.splitlines()[-1].split())
    assert "hvd_gossip.cli.main" in modules
    assert modules & unused == set()


def test_no_option_has_a_hyphen_in_its_name(capsys: pytest.CaptureFixture) -> None:
    for command in cli.COMMANDS:
        names = re.findall(r"--\w[\w.-]*", ended(capsys, command, "--help")[1])
        # The elastic options also have horovodrun's spellings.
        aliases = ["--num-proc", "--min-num-proc", "--max-num-proc"] * (command == "launch")
        aliases += [name.replace("_", "-") for name in names if "_" in name and command == "launch"]
        assert [name for name in names if "-" in name.strip("-") and name not in aliases] == [], command


def test_version(capsys: pytest.CaptureFixture) -> None:
    status, out, _ = ended(capsys, "--version")
    assert status in (0, None)
    assert hvd_gossip.__version__ in out


def test_an_error_in_training_that_ranks_do_not_share_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    """It must end the job with its traceback: the other ranks would never come to the common exit."""

    def fail(arguments: Any) -> None:
        raise ValueError("here alone")

    monkeypatch.setitem(cli.COMMANDS, "train", fail)
    monkeypatch.setenv("PMI_SIZE", "4")
    with pytest.raises(ValueError, match="here alone"):
        cli.main(["train"])


@pytest.mark.parametrize("module", [cli, hvd_gossip, hvd_gossip.graphs.registry])
def test_a_warning_of_this_package_is_one_line_without_code(module: ModuleType) -> None:
    assert cli.format_warning("what is odd", UserWarning, str(module.__file__), 3) == "hvd-gossip: what is odd\n"
    assert "UserWarning: what is odd" in cli.format_warning("what is odd", UserWarning, torch.__file__, 3)
