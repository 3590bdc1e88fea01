"""Text as people keep it gives the data of the clean text."""

import bz2
import gzip
import json
import lzma
import shutil
import subprocess
import tracemalloc
from pathlib import Path

import pytest
from run_folders import write_experiment, write_run

from hvd_gossip.tasks import hold_out, load
from hvd_gossip.tasks.characters import characters
from hvd_gossip.tasks.corpus import read_corpus
from hvd_gossip.train import setup
from hvd_gossip.train.options import DataConfig, TrainConfig

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

DOCUMENTS = [f'„Gruß“ number {number} from the café,\n"quoted" for 5 €' for number in range(300)]
TEXT = "".join(f"{document}\n" for document in DOCUMENTS)
RECORDS = [{"id": number, "text": document} for number, document in enumerate(DOCUMENTS)]
LINES = "\n".join(map(json.dumps, RECORDS))
CLEAN = {"train": TEXT.encode()}


def write(folder: Path, files: dict[str, str | bytes]) -> Path:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder


@pytest.mark.parametrize(
    ("suffix", "pack"),
    [("", bytes), (".gz", gzip.compress), (".BZ2", bz2.compress), (".xz", lzma.compress), (".gz", bytes)],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize(("name", "text"), [("a.txt", TEXT), ("a.jsonl", LINES)], ids=["text", "lines"])
def test_compression_encoding_and_line_endings_change_nothing(tmp_path, name, text, encoding, suffix, pack):
    write(tmp_path, {name + suffix: pack(text.replace("\n", "\r\n").encode(encoding))})
    assert read_corpus(tmp_path).texts == CLEAN


@pytest.mark.skipif(not shutil.which("iconv"), reason="iconv is not installed")
@pytest.mark.parametrize(("text", "encoding"), [(TEXT, "1252"), ("zażółć gęślą\n", "1250"), ("привет, мир\n", "1251")])
def test_a_legacy_encoding_is_refused_with_the_command_that_converts_it(tmp_path, text, encoding):
    write(tmp_path, {"Anna's $text.txt": text.encode(f"cp{encoding}"), "readme.txt": "about"})
    with pytest.raises(ValueError, match="text.txt is not UTF-8 text") as caught:
        read_corpus(tmp_path)
    command = str(caught.value).split("`")[1].replace("ENCODING", f"WINDOWS-{encoding}")
    subprocess.run(command, shell=True, check=True)
    assert read_corpus(tmp_path).texts == {"train": f"{text}about\n".encode()}


@pytest.mark.parametrize("pack", [gzip.compress, bz2.compress, lzma.compress, bytes])
@pytest.mark.parametrize("name", ["a.txt.gz", "a.txt"])
def test_no_advice_recodes_compressed_bytes(tmp_path, name, pack):
    write(tmp_path, {name: pack("привет, мир\n".encode("cp1251"))})
    with pytest.raises(ValueError, match="is not UTF-8 text") as caught:
        read_corpus(tmp_path)
    assert ("unpack it first" in str(caught.value)) == (pack is not bytes)
    assert (" mv " in str(caught.value)) == (pack is bytes)


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize(
    "value",
    [RECORDS, DOCUMENTS, {"data": RECORDS}, {"text": DOCUMENTS}, {"text": dict(enumerate(DOCUMENTS))}, {"text": TEXT}],
)
def test_json_gives_its_field_text(tmp_path, value, indent):
    assert read_corpus(write(tmp_path, {"a.json": json.dumps(value, indent=indent)})).texts == CLEAN


def test_only_files_without_text_are_skipped(tmp_path):
    write(tmp_path, {"a.json": LINES + '\n\n{"text": null}', "info.json": '{"license": "MIT"}', "a.PNG": b"\x89\0"})
    with pytest.warns(UserWarning, match=r"skipping files without text: 2 \('a.PNG', 'info.json'\)"):
        assert read_corpus(tmp_path).texts == CLEAN
    (tmp_path / "b.txt").symlink_to("nowhere")
    with pytest.raises(ValueError, match="b.txt cannot be read"):
        read_corpus(tmp_path)


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"a.jsonl": LINES + '\n{"body": "b"}'}, "a.jsonl, record 301 has no string field 'text': {'body'"),
        ({"a.jsonl": LINES + '\n{"text": null, "id": 3}' * 30}, "'text' is null in 30 of 330 records"),
        ({"a.jsonl": LINES + '\n{"text": null, "body": ["b"]}'}, "record 301: 'text' is null, but 'body' holds text"),
        ({"a.json": LINES.replace('"text"', '"body"'), "b.txt": TEXT}, "a.json has no string field 'text'"),
        ({"a.txt": "no mark".encode("utf-16-le")}, "a.txt is not UTF-8 text.*UTF-16LE"),
        ({"a.txt": TEXT, "more.zip": b"PK\3\4\0"}, "more.zip is not UTF-8 text"),
        ({"a.txt": TEXT, "a.txt.gz": gzip.compress(TEXT.encode())}, "a.txt.gz is a copy of a.txt"),
        ({"train/a": TEXT, "train/b": "x", "test/c.gz": gzip.compress(b"x")}, "test/c.gz is held out.* train/b"),
        ({"train/a": TEXT, "train/b": "x", "test/c": "y", "dev/d": "x"}, "dev/d is held out.* train/b"),
        ({"a.txt": TEXT, "my_test.txt": "x"}, "whether my_test.txt is training or test data.* --data.test"),
        ({"train.txt": TEXT, "test.txt": "x", "more.txt": "y"}, "whether more.txt is training or test data"),
        ({"a.jsonl": LINES[:-5]}, r"a.jsonl, line 300, column \d+ is not valid JSON"),
        ({"a.json": "[" * 100_000}, "cannot be read as JSON"),
        ({"a.gz": gzip.compress(TEXT.encode())[:-20]}, "a.gz cannot be read: Compressed file ended"),
        ({"train.txt": TEXT, "test.txt": "short"}, "the test files in .* contain 6 bytes"),
        ({"config.yaml": TEXT, "about.json": "{}"}, "is a run folder"),
    ],
)
def test_bad_input_is_named(tmp_path, files, message):
    with pytest.raises(ValueError, match=message):
        load("characters", str(write(tmp_path, files)))


@pytest.mark.parametrize(
    "names",
    [
        ("train.txt", "valid.txt", "test.txt"),
        ("Train/a.txt", "val/a.txt", "TEST/train.txt"),
        ("data/training.txt", "data/dev.txt", "data/testing.txt"),
        ("wiki.train.raw", "wiki.valid.raw", "wiki.test.raw"),
        ("train-00000-of-00002.txt", "validation-00000-of-00001.txt", "test_1.txt"),
        ("train.txt", "dev_other.txt", "test_clean.txt"),
        ("training_data/train.txt", "training_data/devel.txt", "training_data/held-out.txt"),
    ],
)
def test_files_named_as_splits_are_those_splits(tmp_path, names):
    write(tmp_path, dict(zip(names, ("a", "b", "c"), strict=True)))
    assert read_corpus(tmp_path).texts == {"train": b"a\n", "validation": b"b\n", "test": b"c\n"}


@pytest.mark.parametrize(
    ("names", "test", "expected"),
    [
        ("latest.txt test.py the_last_train.txt train.py", [], {"train": "0123"}),
        ("test_1.txt test_2.txt", [], {"train": "01"}),
        ("a.txt test.txt", [], {"train": "0", "test": "1"}),
        ("my_test.txt train.txt", [], {"train": "1", "test": "0"}),
        ("test-clean.txt train-clean.txt train-other.txt", [], {"train": "12", "test": "0"}),
        ("test/a.txt train/acid_test.txt", [], {"train": "1", "test": "0"}),
        ("a.txt acid_test.txt b.txt", ["a"], {"train": "12", "test": "0"}),
        ("a.txt b.txt the_last_train.txt", ["a"], {"train": "12", "test": "0"}),
        ("more.txt train.txt", ["more.txt"], {"train": "1", "test": "0"}),
    ],
)
def test_every_file_is_in_one_split(tmp_path, names, test, expected):
    write(tmp_path, {name: str(number) for number, name in enumerate(names.split())})
    texts = read_corpus(tmp_path, test).texts
    assert {split: text.decode().replace("\n", "") for split, text in texts.items()} == expected


@pytest.mark.parametrize("names", ["all.txt test.txt train.txt", "all.txt test.txt a.train.txt a.char.test.txt"])
def test_choosing_the_test_set_gives_no_split_to_other_files(tmp_path, names):
    write(tmp_path, {name: name for name in names.split()})
    with pytest.raises(ValueError, match="whether all.txt is training or test data. Move it"):
        read_corpus(tmp_path, ["test.txt"])


def test_the_validation_files_serve_validation_or_else_testing(tmp_path):
    write(tmp_path, {"train.txt": TEXT, "valid.txt": "v" * 64})
    assert len(load("characters", str(tmp_path)).test) == 2
    write(tmp_path, {"test.txt": "t" * 96, "README": "about"})
    with pytest.warns(UserWarning, match=r"skipping documentation.*: 1 \('README'\)"):
        task = load("characters", str(tmp_path))
    validated = hold_out(task, 0.1, seed=1)
    assert (len(task.test), len(validated.test)) == (3, 2)
    assert len(task.train) == len(validated.train) == (len(CLEAN["train"]) - 1) // 32


def test_the_test_files_can_be_chosen(tmp_path):
    write(tmp_path, {"a.txt": TEXT, "b[1].txt": "b" * 64, "more/c.txt": "c" * 32})
    task = load("characters", str(tmp_path), test="b[1].txt, more")
    assert (len(task.test), task.summary.test) == (3, ("b[1].txt", "more"))


def test_results_are_never_data(tmp_path):
    write_run(tmp_path / "runs/one")
    write_run(write_experiment(tmp_path / "study") / "Ada-n4-s1")
    report = {f"report/{name}": "1" for name in ("summary.csv", "significance.csv", "runs.csv", "report.html")}
    starting = {"runs/two/.lock": "", "runs/two/config.yaml": "n: 2", "study/Ada-n4-s1.log": "epoch 1"}
    assert read_corpus(write(tmp_path, {"a.txt": TEXT, **report, **starting})).texts == CLEAN


def test_a_run_of_an_earlier_release_keeps_its_text(tmp_path):
    folder = write(tmp_path / "data", {"test.jsonl": LINES, "train.txt": TEXT, "z.gz": gzip.compress(b"z")})
    joined = write(tmp_path / "joined", {"all.txt": f"{LINES}\n{TEXT}"})
    run = write_run(tmp_path / "run", task="characters")
    config = TrainConfig(task="characters", run=str(run), data=DataConfig(folder=str(folder)))
    assert setup.load_task(config, 4).digest == characters(str(joined)).digest


def test_json_lines_are_not_held_in_memory(tmp_path):
    line = json.dumps({"text": "some words " * 10, "other": "x" * 2000}) + "\n"
    write(tmp_path, {"a.jsonl.gz": gzip.compress(line.encode() * 10_000, 1)})
    tracemalloc.start()
    try:
        read_corpus(tmp_path)
        assert tracemalloc.get_traced_memory()[1] < len(line) * 10_000 / 3
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("content", "cause"), [(b"", "contain 0 bytes"), (b"\xef\xf0", "b.txt is not UTF-8")])
def test_a_chosen_test_file_without_text_is_explained(tmp_path, content, cause):
    write(tmp_path, {"a.txt": TEXT, "held/b.txt": content})
    with pytest.raises(ValueError, match=cause):
        load("characters", str(tmp_path), test="held")
