"""Options in YAML files mean what they do on the command line, and leave the parser as plain values."""

import dataclasses
import os
import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from hvd_gossip.cli.main import parse
from hvd_gossip.dbench import experiment_file
from hvd_gossip.dbench.experiment import run_specs
from hvd_gossip.train.config import flat, nested
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.utils import yaml_files
from hvd_gossip.utils.options import to_dataclass
from hvd_gossip.utils.terminal import shell_path

TEXTS = ["001", "1.10", "2026_12_24", "2026-12-24", "2026-13-45", "10:00", "1e3", "0x1F", "no", "true", ".inf", "größe"]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def from_flags(*words):
    return to_dataclass(TrainConfig, parse(["train", *words])[1])


def from_file(text, encoding="utf-8"):
    Path("own.yaml").write_bytes(text.encode(encoding))
    return from_flags("--config=own.yaml")


@pytest.mark.sampled(3)
@pytest.mark.parametrize("text", TEXTS)
def test_text_stays_as_it_is_written(text):
    config = from_file(f"run: {text}\ndata:\n  folder: {text}\n")
    assert (config.run, config.data.folder) == (text, text)
    Path("a.yaml").write_text(f"folder: {text}\nscales: [2]\nimplementations:\n  01:\n    init_from: {text}\n")
    config = run_specs(experiment_file.read(Path("a.yaml")))[0].config()
    assert (config.run, config.init_from) == (f"{text}/01-n2-s1", text)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("text", ["#12", "~", "a: b", "[a]", "{a}", "*a", "&a", "!a", "Null", "a #b", "---", "001"])
def test_an_argument_is_no_yaml(text):
    assert from_flags(f"--init_from={text}").init_from == from_file(f"init_from: '{text}'").init_from == text


def test_numbers_are_decimal_and_plain():
    config = from_file(
        "seed: 010\nepochs: 3.0\nmerge: yes\nlr: {base: 1e-3, milestones: [5e-1]}\noptimizer.momentum: 0"
    )
    flags = "--seed=010 --epochs=3 --merge=True --lr.base=1e-3 --lr.milestones=[.5] --optimizer.momentum=0"
    for one in (config, from_flags(*flags.split())):
        values = [one.seed, one.epochs, one.merge, one.lr.base, *one.lr.milestones, one.optimizer.momentum]
        assert values == [10, 3, True, 0.001, 0.5, 0]
        assert list(map(type, values)) == [int, int, bool, float, float, float]


def test_an_option_without_a_value_has_its_default():
    assert from_file("".join(f"{name}:\n" for name in flat(nested(TrainConfig())))) == TrainConfig()
    required = "folder: a\nscales: [2]\nimplementations: {a: }\n"
    Path("short.yaml").write_text(required)
    short = experiment_file.read(Path("short.yaml"))
    Path("empty.yaml").write_text(required + "".join(f"{field.name}:\n" for field in dataclasses.fields(short)[3:]))
    assert experiment_file.read(Path("empty.yaml")) == short


def test_an_implementation_takes_back_a_common_option():
    Path("a.yaml").write_text(
        "folder: a\nscales: [2]\nseeds: [1]\noptions: {data: {dirichlet: 1}}\nimplementations:\n"
        "  a: &a {graph: ring}\n  b: {<<: *a, data.dirichlet: null}\n"
    )
    configs = [spec.config() for spec in run_specs(experiment_file.read(Path("a.yaml")))]
    assert [(config.graph, config.data.dirichlet) for config in configs] == [("ring", 1), ("ring", None)]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_files_of_other_editors(encoding):
    assert from_file("run: größe\t\r\n\t\r\nseed: 2 \r\n", encoding) == TrainConfig(run="größe", seed=2)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("lr:\n  base: 0.05\nlr.base: 0.1", r"'lr.base' is given twice"),
        ("seed: 1\nepochs: 10:00", r"epochs must be .*, but got 10:00"),
        ("lr.milestones: 0.5 0.75", r"a list such as \[A, B\].*, but got 0.5 0.75"),
        ("lr:\n\tbase: 1", "line 2: found a tab"),
        ("seed: 1\nrun: größe", "not UTF-8 text.*iconv"),
        ("seed: 1\n---\nseed: 2", "line 2: expected a single document"),
        ("run: {{name}}", "line 1: .*in quotes"),
        ("run: " + "[" * 5000, "limit of 20 levels"),
        ("run: &a [*a]", "limit of 20 levels"),
        ("a0: &a0 []\n" + "".join(f"a{i + 1}: &a{i + 1} [*a{i}]\n" for i in range(30)), "limit of 20 levels"),
        ("a0: &a0 []\n" + "".join(f"a{i + 1}: &a{i + 1} [{f'*a{i},' * 9}]\n" for i in range(9)), "limit of 50,000"),
        ("#" * (yaml_files.MAX_CHARACTERS + 1), "limit of 1,000,000"),
    ],
    ids=lambda text: text[:20],
)
def test_one_line_names_file_and_cause(capsys, text, message):
    with pytest.raises(SystemExit):
        from_file(text, "latin-1")
    assert re.fullmatch(f"hvd-gossip: error: own.yaml.*{message}.*\n", capsys.readouterr().err)


def test_help_in_an_encoding_that_lacks_its_letters():
    words, environment = ["-m", "hvd_gossip", "train", "--help"], {**os.environ, "PYTHONIOENCODING": "latin-1"}
    assert b"--lr.base" in subprocess.check_output([sys.executable, *words], env=environment)


def test_text_that_was_copied_from_a_page():
    assert from_file("lr:\xa0\n\xa0\xa0base:\xa00.5\nrun: a\xa0b") == from_flags("--lr.base=0.5", "--run=a\xa0b")


def test_a_file_for_one_group():
    Path("lr.yaml").write_text("base: 1e-5\ndecay:\nmilestones: [0.3]")
    Path("data.yaml").write_text("folder: 1.10")
    expected = from_flags("--lr.base=1e-5", "--lr.milestones=[0.3]", "--data.folder=1.10")
    assert from_flags("--lr", "lr.yaml", "--data=data.yaml") == expected


@pytest.mark.parametrize(
    ("own", "expected"),
    [("data.dirichlet: ", 1), ("data: {dirichlet: }", 1), ("data: ", 1), ("<<: *a, data.dirichlet: ", 2)],
)
def test_an_empty_value_of_an_implementation_is_left_out(own, expected):
    Path("a.yaml").write_text(
        "folder: a\nscales: [2]\noptions: {data.dirichlet: 1}\nimplementations:\n"
        f"  a: &a {{data.dirichlet: 2}}\n  b: {{{own}}}\n"
    )
    assert run_specs(experiment_file.read(Path("a.yaml")))[-1].config().data.dirichlet == expected


def test_tabs_that_indent_nothing():
    text = "\t# a\nseed: 2\t# b\nrun: 'a\t# c' \t # d\nlr:\t# e\n  base:\t0.5"
    assert from_file(text) == from_flags("--seed=2", "--run=a\t# c", "--lr.base=0.5")


@pytest.mark.parametrize("name", ["größe", "环", "रिंग", "e\u0301"])
def test_an_implementation_is_named_in_any_script(name):
    Path("a.yaml").write_text(f"folder: a\nscales: [2]\nimplementations:\n  {name}:\n", "utf-8")
    experiment = experiment_file.read(Path("a.yaml"))
    experiment_file.save(experiment, Path())
    assert run_specs(experiment)[0].name == f"{name}-n2-s1"
    assert tuple(experiment_file.outline(Path()).labels) == (name,)


@pytest.mark.filterwarnings("error::UserWarning")
def test_repeated_test_sets_add_up_and_other_repeated_options_warn():
    words = ["--data.test", "anna,ben", "--data.test=[007, eve]", "--data.test", "zoe", "--seed=1", "--seed=1"]
    words += ["--config", "{epochs: 3}", "--config", "{task: acoustic}"]
    assert from_flags(*words).data.test == ["anna", "ben", "007", "eve", "zoe"]
    with pytest.warns(UserWarning, match=r"data\.folder is given 2 times\. Only b is used"):
        assert from_flags("--data.folder=a", "--data.folder", "b").data.folder == "b"
    with pytest.warns(UserWarning, match="epochs is given 2 times"):
        assert from_flags("--epoch=2", "--epochs=3").epochs == 3
    # These options belong to the program.
    assert parse(["launch", "-n", "2", "nice", "-n", "3", "true"])[1].n == 2


def test_an_option_may_be_abbreviated():
    with warnings.catch_warnings(record=True) as caught:
        assert from_flags("--epoch=2").epochs == 2
    assert not caught


@pytest.mark.filterwarnings("error::UserWarning")
def test_options_that_add_up_do_not_warn():
    links = ["intra_node:latency=1", "inter_node:latency=2"]
    assert parse(["recommend", "--link", links[0], "--link", links[1]])[1].link == links
    assert from_flags("--clock.link+", links[0], "--clock.link+", links[1]).clock.link == links


@pytest.mark.parametrize(
    ("entries", "message"),
    [
        ("scales: [1000000000]", "scales must be an integer from 1 to 200,000"),
        ("scales: [2]\njobs: 1000000000", "jobs must be an integer from 1 to 10,000"),
        ("scales: [2]\noptions: {epochs: 1000000000}", "options: epochs must be an integer from 1 to 1,000,000"),
        (f"scales: [2]\nseeds: {list(range(10_001))}", "seeds has 10,001 items, more than the limit of 10,000"),
        (f"scales: {list(range(2, 102))}\nseeds: {list(range(2000))}", "200,000 runs, more than the limit of 10,000"),
    ],
    ids=["scale", "jobs", "epochs", "seeds", "runs"],
)
def test_an_experiment_beyond_the_limits_is_refused(entries, message):
    Path("a.yaml").write_text(f"folder: a\nimplementations: {{a: }}\n{entries}")
    with pytest.raises(ValueError, match=message):
        experiment_file.read(Path("a.yaml"))


@pytest.mark.parametrize("name", ["-a", "my run;x", "it's\n\x1b[2J\\", "größe\t\udcff"], ids=ascii)
def test_a_printed_path_is_one_word_without_control_characters(name):
    word = shell_path(name)
    assert word.isprintable()
    read = subprocess.check_output(["bash", "-c", f"printf %s {word}"])
    assert os.fsdecode(read) == ("./-a" if name == "-a" else name)


@pytest.mark.parametrize("value", ["* - phones", "*phones"])
def test_a_wildcard_at_the_start_needs_quotes(value):
    with pytest.raises(ValueError, match="line 1: .* put quotes around"):
        yaml_files.parse_mapping(f"tier: {value}", "a.yaml")
