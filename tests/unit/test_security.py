"""On a machine with many users: what others can read, plant, or make the package execute."""

from __future__ import annotations

import json
import os
import pickle
import shlex
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import yaml
from run_folders import write_run

from hvd_gossip.cli import main as cli
from hvd_gossip.comm.transport.shared_memory import map_all, map_file
from hvd_gossip.dbench import experiment
from hvd_gossip.tasks.cifar10 import read_batch
from hvd_gossip.tasks.imagenet import center_crop
from hvd_gossip.tasks.kaldi_tables import read_archive
from hvd_gossip.train import norms
from hvd_gossip.train.records.run_folder import claim
from hvd_gossip.utils.files import digest

ROOT = Path(__file__).parents[2]
NOBODY = 65534
WORDS = [
    "my run",
    "it's",
    '"q"',
    "$(touch executed)",
    "`touch executed`",
    ";touch executed",
    "a\nb",
    "-x",
    "",
    "*",
    "\\",
]
"""Arguments that a shell would change or execute if they were not quoted."""
needs_root = pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")


class Hostile:
    """An object whose unpickling creates a folder."""

    def __init__(self, mark: Path) -> None:
        self.mark = str(mark)

    def __reduce__(self) -> tuple:
        return os.mkdir, (self.mark,)


@pytest.fixture
def mark(tmp_path: Path) -> Iterator[Path]:
    """A path that exists only if hostile content was executed, which fails the test."""
    yield tmp_path / "executed"
    assert not (tmp_path / "executed").exists()


@pytest.fixture
def refusal(capsys: pytest.CaptureFixture) -> Callable[..., str]:
    """Run a command that must end with status 2 and one line, which is returned."""

    def call(*arguments: object) -> str:
        with pytest.raises(SystemExit) as caught:
            cli.main([str(argument) for argument in arguments])
        shown = capsys.readouterr().err
        assert (caught.value.code, shown.count("\n")) == (2, 1), shown
        return shown

    return call


def nobody_can(*command: object) -> bool:
    """Return whether a command succeeds for another user."""
    words = [str(word) for word in command]
    return subprocess.run(words, user=NOBODY, group=NOBODY, extra_groups=[], capture_output=True).returncode == 0


class Node:
    """A node with one rank, which looks at the file while it has a name."""

    def __init__(self) -> None:
        self.files: list[Path] = []

    def Get_rank(self) -> int:
        return 0

    def allgather(self, value: Any) -> list[Any]:
        if isinstance(value, tuple):
            self.files.append(Path(value[0]))
            assert stat.S_IMODE(self.files[-1].stat().st_mode) == 0o600
            assert os.getuid() != 0 or not nobody_can("cat", value[0])
        return [value]


def test_shared_memory_is_private_and_soon_has_no_name() -> None:
    node, mask = Node(), os.umask(0)
    try:
        memories = [map_all(node, 4096) for _ in range(2)]  # type: ignore[arg-type]
    finally:
        os.umask(mask)
    assert len(memories) == len({file.name for file in node.files}) == 2
    assert not any(file.exists() for file in node.files)


@needs_root
def test_open_files_are_closed_to_other_users() -> None:
    memory = map_all(Node(), 4096)  # type: ignore[arg-type]
    assert nobody_can("ls", "/proc/self/fd") and not nobody_can("ls", f"/proc/{os.getpid()}/fd")
    assert memory


def test_a_planted_link_is_not_mapped(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(bytes(4096))
    (tmp_path / "link").symlink_to(tmp_path / "file")
    assert map_file(str(tmp_path / "file"), 4096)
    with pytest.raises(OSError, match="symbolic links"):
        map_file(str(tmp_path / "link"), 4096)


@needs_root
def test_a_file_of_another_user_is_not_mapped(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(bytes(4096))
    os.chown(tmp_path / "file", NOBODY, NOBODY)
    with pytest.raises(PermissionError, match="belongs to another user"):
        map_file(str(tmp_path / "file"), 4096)


@pytest.mark.parametrize("name", [".lock", ".config.yaml.tmp"])
def test_links_planted_in_a_run_folder_lead_to_no_other_file(tmp_path: Path, name: str) -> None:
    (tmp_path / "precious").write_text("mine")
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / name).symlink_to(tmp_path / "precious")
    try:
        claim(tmp_path / "run", {"n": 2}).close()
    except ValueError as error:
        assert "cannot be used" in str(error)
    assert (tmp_path / "precious").read_text() == "mine"


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("mask", [0o027, 0o077])
@pytest.mark.usefixtures("blank_plots")
def test_all_files_of_runs_and_reports_follow_the_umask(tmp_path: Path, mask: int) -> None:
    run, old = tmp_path / "new" / "run", os.umask(mask)
    try:
        cli.main(["simulate", "-n=2", "--epochs=1", "--merge=true", "--progress=none", f"--run={run}"])
        cli.main(
            ["report", str(run), f"--out={tmp_path / 'new' / 'report'}", f"--plot={tmp_path / 'new' / 'plot.png'}"]
        )
    finally:
        os.umask(old)
    paths = list((tmp_path / "new").rglob("*"))
    modes = {path: stat.S_IMODE(path.stat().st_mode) for path in paths}
    assert {path.suffix for path in paths} >= {".pt", ".h5", ".json", ".jsonl", ".yaml", ".png", ".csv", ".html"}
    assert any("tfevents" in path.name for path in paths)
    assert {
        path: oct(mode) for path, mode in modes.items() if mode != (0o777 if path.is_dir() else 0o666) & ~mask
    } == {}


@pytest.mark.parametrize("save", [torch.save, pickle.dump], ids=["torch", "pickle"])
def test_a_hostile_checkpoint_is_refused(tmp_path: Path, mark: Path, refusal: Callable[..., str], save: Any) -> None:
    place = tmp_path / "old" / "checkpoints" / "epoch_00001"
    place.mkdir(parents=True)
    with (place / "rank_00000.pt").open("wb") as file:
        save({"replicas": Hostile(mark)}, file)
    digests = [digest((place / "rank_00000.pt").read_bytes())]
    manifest = {"format": 2, "epoch": 1, "step": 0, "size": 1, "digests": digests, "config": {}}
    (place / "manifest.json").write_text(json.dumps(manifest))
    shown = refusal("simulate", "-n=2", f"--init_from={tmp_path / 'old'}", f"--run={tmp_path / 'new'}")
    assert "rank_00000.pt is not a valid checkpoint: only tensors and plain values" in shown


def test_hostile_norms_are_refused(tmp_path: Path, mark: Path) -> None:
    (tmp_path / "epoch_00001.h5").write_bytes(pickle.dumps(Hostile(mark)))
    with pytest.raises(ValueError, match=r"epoch_00001\.h5 is damaged"):
        norms.read(tmp_path)


class Addresses:
    """An array whose bytes numpy takes for addresses of objects, which ends the process at best."""

    def __reduce__(self) -> tuple:
        return np.ndarray, ((3072,), "O", b"A" * 8 * 3072)


@pytest.mark.parametrize("kind", ["pickle", "addresses"])
def test_hostile_images_in_a_pickle_are_refused(tmp_path: Path, mark: Path, kind: str) -> None:
    data = Hostile(mark) if kind == "pickle" else Addresses()
    (tmp_path / "batch").write_bytes(pickle.dumps({b"data": data, b"labels": [0]}, protocol=2))
    with pytest.raises(ValueError, match="is not a batch of CIFAR-10"):
        read_batch(tmp_path / "batch")


def test_a_photograph_cannot_start_ghostscript(tmp_path: Path, mark: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    image = pytest.importorskip("PIL.Image", reason="Pillow is not installed")
    (tmp_path / "gs").write_text(f"#!/bin/sh\nmkdir -p {shlex.quote(str(mark))}\n")
    (tmp_path / "gs").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    path = tmp_path / "photograph.jpg"
    path.write_bytes(b"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 8 8\n%%EndComments\nshowpage\n%%EOF\n")
    with pytest.raises(ValueError, match="is not a readable image"):
        center_crop(path, 224)
    assert not mark.exists()
    with pytest.raises((OSError, subprocess.SubprocessError)), image.open(path) as file:
        file.load()
    mark.rmdir()  # Pillow alone does start it


@pytest.mark.parametrize("kind", ["PKL", "NPY"])
def test_hostile_speech_is_refused(tmp_path: Path, mark: Path, kind: str) -> None:
    pytest.importorskip("kaldiio", reason="kaldiio is not installed")
    from kaldiio import save_ark

    content = np.array([Hostile(mark)], dtype=object)
    save_ark(str(tmp_path / "feats.ark"), {"a": content}, write_function={"PKL": "pickle", "NPY": "numpy"}[kind])
    with pytest.raises(ValueError, match=r"feats\.ark is damaged"):
        list(read_archive(tmp_path, "feats"))


def yaml_files(folder: Path, mark: Path) -> dict[str, str]:
    """Contents that an unsafe loader would execute; to import `planted` creates the mark."""
    (folder / "planted.py").write_text(f"import os\nos.mkdir({str(mark)!r})\n")
    call = f"!!python/object/apply:os.mkdir [{json.dumps(str(mark))}]"
    popen = f"{{class_path: planted.Any, init_args: {{args: [mkdir, {json.dumps(str(mark))}]}}}}"
    return {"tag": f"task: {call}\n", "class": f"data: {popen}\n", "key": f"? {call}\n: 1\n"}


@pytest.mark.parametrize("kind", ["tag", "class", "key"])
def test_hostile_yaml_is_refused(
    tmp_path: Path, mark: Path, refusal: Callable[..., str], monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """As options, as an experiment, as its options, and as the configuration of a run."""
    monkeypatch.syspath_prepend(tmp_path)
    text, file = yaml_files(tmp_path, mark)[kind], tmp_path / "file.yaml"
    file.write_text(text)
    refusal("simulate", "-n=2", f"--config={file}")
    refusal("dbench", file)
    body = {"folder": str(tmp_path / "runs"), "implementations": {"a": {}}, "scales": [2], "seeds": [1]}
    file.write_text(yaml.safe_dump(body) + "options:\n" + "".join(f"  {line}\n" for line in text.splitlines()))
    refusal("dbench", "--dry_run", file)
    run = write_run(tmp_path / "runs" / "a-n2-s1")
    (run / "config.yaml").write_text(text)
    file.write_text(yaml.safe_dump(body))
    refusal("report", run)
    if kind != "class":
        refusal("dbench", "--dry_run", file)


def read_words(text: bytes) -> list[str]:
    """Return words that end in zeros."""
    return text.decode().split("\0")[:-1]


def read_by_shell(line: str, folder: Path) -> list[str]:
    """Return the words of a command line as a shell reads them."""
    return read_words(subprocess.run(["bash", "-c", f"printf '%s\\0' {line}"], cwd=folder, capture_output=True).stdout)


def test_a_dry_run_prints_what_a_shell_reads_back(
    tmp_path: Path, mark: Path, capsys: pytest.CaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    cli.main(["launch", "-n=2", "--launcher=mpirun", "--dry_run", "train", *WORDS])
    assert read_by_shell(capsys.readouterr().out, tmp_path)[-len(WORDS) :] == WORDS


@pytest.mark.parametrize("word", [word for word in WORDS if word])
def test_an_experiment_passes_its_options_on_unchanged(tmp_path: Path, mark: Path, word: str) -> None:
    body = experiment.Experiment(word, {"a": {"data": {"folder": word}}}, [2], launch="launcher {n} {options}")
    (spec, *_) = experiment.run_specs(body)
    command = experiment.command(body, spec)
    assert spec.config().run == str(spec.folder) and spec.config().data.folder == word
    assert {str(spec.folder), word} <= {piece for text in command for piece in (text, text.partition("=")[2])}
    assert read_by_shell(shlex.join(command), tmp_path) == command


@pytest.fixture
def stubs(tmp_path: Path) -> dict[str, str]:
    """An environment in which launchers and tools write their arguments to `words`, each with a zero at its end."""
    (tmp_path / "bin").mkdir()
    for name in ("srun", "mpirun", "jsrun", "flux", "horovodrun", "hvd-gossip", "apptainer"):
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\nprintf '%s\\0' \"$@\" >>{tmp_path}/words\n")
        (tmp_path / "bin" / name).chmod(0o755)
    (tmp_path / "bin" / "activate").write_text(f"export VIRTUAL_ENV={tmp_path}\n")
    (tmp_path / "nodes").write_text("node1\n")
    variables = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "HVD_GOSSIP_VENV": str(tmp_path)}
    return {**variables, "PBS_NODEFILE": str(tmp_path / "nodes"), "HVD_GOSSIP_X": "a\nb $(touch executed)"}


@pytest.mark.parametrize("script", sorted((ROOT / "mpi_scripts" / "launchers").glob("[!c]*.sh")), ids=lambda x: x.stem)
def test_batch_scripts_pass_arguments_on_unchanged(
    tmp_path: Path, mark: Path, stubs: dict[str, str], script: Path
) -> None:
    (tmp_path / "mpi_scripts").symlink_to(ROOT / "mpi_scripts")
    subprocess.run(["bash", script, "program", *WORDS], env=stubs, cwd=tmp_path, check=True, capture_output=True)
    words = read_words((tmp_path / "words").read_bytes())
    assert words[-len(WORDS) - 1 :] == ["program", *WORDS]
    assert "env" not in words or f"HVD_GOSSIP_X={stubs['HVD_GOSSIP_X']}" in words


@pytest.mark.parametrize("word", [word for word in WORDS if word])
def test_the_quick_start_uses_the_folder_that_it_is_given(
    tmp_path: Path, mark: Path, stubs: dict[str, str], word: str
) -> None:
    (tmp_path / "scripts").mkdir()
    for name in ("quickstart.sh", "env.sh"):
        (tmp_path / "scripts" / name).symlink_to(ROOT / "mpi_scripts" / name)
    (tmp_path / "scripts" / "setup.sh").touch()
    (tmp_path / word / "ada").mkdir(parents=True)
    (tmp_path / word / "mine").mkdir()
    command = ["bash", "scripts/quickstart.sh", *WORDS]
    subprocess.run(command, env={**stubs, "HVD_GOSSIP_RUNS": word}, cwd=tmp_path, check=True, capture_output=True)
    assert [path.name for path in (tmp_path / word).iterdir()] == ["mine"]
    words = read_words((tmp_path / "words").read_bytes())
    assert f"--run={word}/ada" in words and words[-3:] == [f"{word}/{x}" for x in ("allreduce", "ada", "random_ring")]
    assert words.count(WORDS[3]) == 4  # the trial of Horovod, and three runs


def test_arguments_of_a_container_are_not_executed(tmp_path: Path, mark: Path, stubs: dict[str, str]) -> None:
    """Neither by the script that builds it, nor by the definition, which has them between quotes."""
    value = 'a b "$(touch executed)";`touch executed`'
    build = ["bash", ROOT / "containers" / "build.sh", "--output", "-x $(touch executed)", f"torch={value}"]
    subprocess.run(build, env=stubs, cwd=tmp_path, check=True, capture_output=True)
    words = read_words((tmp_path / "words").read_bytes())
    assert f"--build-arg=torch={value}" in words and str(tmp_path / "-x $(touch executed)") in words
    assert subprocess.run([*build[:2], "torch=it's"], env=stubs, cwd=tmp_path, capture_output=True).returncode == 1
    post = (ROOT / "containers" / "hvd_gossip.def").read_text().split("%post\n")[1].split("    bash ")[0]
    script = post.replace("{{ torch }}", value) + 'printf "%s" "$HVD_GOSSIP_TORCH"'
    assert subprocess.run(["sh", "-c", script], cwd=tmp_path, capture_output=True, text=True).stdout == value


def test_the_path_of_a_base_environment_is_not_executed(tmp_path: Path, mark: Path) -> None:
    base = tmp_path / "');import os;os.mkdir('executed');('"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", base], check=True)
    settings = {"HVD_GOSSIP_BASE": str(base), "HVD_GOSSIP_VENV": str(tmp_path / "venv"), "HVD_GOSSIP_MPI": "openmpi"}
    command = ["bash", ROOT / "mpi_scripts" / "setup.sh"]
    done = subprocess.run(command, env={"PATH": os.environ["PATH"], **settings}, cwd=tmp_path, capture_output=True)
    assert b"No module named pip" in done.stderr
    command = [tmp_path / "venv" / "bin" / "python", "-c", "import sys; print(sys.path)"]
    assert repr(str(base))[1:-1] in subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout


def test_settings_of_mpi_are_not_read_from_a_folder_open_to_all(tmp_path: Path, stubs: dict[str, str]) -> None:
    """Open MPI loads libraries that files below HOME name."""
    command = ["bash", "-c", f'. {shlex.quote(str(ROOT))}/mpi_scripts/env.sh; printf "%s" "$HOME"']
    assert subprocess.run(command, env=stubs, capture_output=True, text=True).stdout == str(tmp_path)


class Tags(HTMLParser):
    """The tags of a page, and its text."""

    def __init__(self) -> None:
        super().__init__()
        self.tags: set[str] = set()
        self.text = ""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        assert not any(name.startswith("on") for name, _ in attrs)
        self.tags.add(tag)

    def handle_data(self, data: str) -> None:
        self.text += data


@pytest.mark.slow
@pytest.mark.usefixtures("blank_plots")
def test_the_report_shows_names_and_values_as_text(tmp_path: Path) -> None:
    script = "<script>alert(1)<script>"
    runs = [write_run(tmp_path / name, graph=f"{name}<img onerror=x>", model=script) for name in (script, "b")]
    about = json.loads((runs[0] / "about.json").read_text())
    about["task"] |= {"name": script, "source": f'"{script}'}
    (runs[0] / "about.json").write_text(json.dumps(about | {"machine": script, "versions": {script: script}}))
    missing = tmp_path / f"missing{script}"
    cli.main(["report", *map(str, runs), str(missing), f"--out={tmp_path / 'out'}"])
    page = Tags()
    page.feed((tmp_path / "out" / "report.html").read_text())
    assert page.tags & {"script"} == set() and page.text.count(script) >= 6
    assert f"{script}<img onerror=x>" in page.text and missing.name in page.text
