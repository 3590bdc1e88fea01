"""Text as people keep it gives the data of the clean text."""

import bz2
import gzip
import json
import lzma
import tracemalloc
from pathlib import Path

import pytest
from run_folders import write_experiment, write_run

from hvd_gossip.tasks import hold_out, load
from hvd_gossip.tasks.characters import characters
from hvd_gossip.tasks.corpus import read_corpus
from hvd_gossip.tasks.splits import name_splits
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
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize(("name", "text"), [("a.txt", TEXT), ("a.jsonl", LINES)], ids=["text", "lines"])
def test_compression_encoding_and_line_endings_change_nothing(tmp_path, name, text, encoding, suffix, pack):
    write(tmp_path, {name + suffix: pack(text.replace("\n", "\r\n").encode(encoding))})
    assert read_corpus(tmp_path).texts == CLEAN


@pytest.mark.parametrize(
    "content", [TEXT.encode("cp1252"), TEXT.encode().replace("é".encode(), b"\xe9", 1)], ids=["all", "one byte"]
)
def test_windows_1252_is_read_with_a_note(tmp_path, content):
    with pytest.warns(UserWarning, match=r"read as Windows-1252: 1 \('a.txt'\)"):
        assert read_corpus(write(tmp_path, {"a.txt": content})).texts == CLEAN


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize(
    "value",
    [RECORDS, DOCUMENTS, {"data": RECORDS}, {"text": DOCUMENTS}, {"text": dict(enumerate(DOCUMENTS))}, {"text": TEXT}],
)
def test_json_gives_its_field_text(tmp_path, value, indent):
    assert read_corpus(write(tmp_path, {"a.json": json.dumps(value, indent=indent)})).texts == CLEAN


def test_metadata_and_records_without_text_are_left_out_with_a_warning(tmp_path):
    write(tmp_path, {"a.json": LINES + '\n\n{"text": null}', "info.json": '{"license": "MIT"}'})
    with pytest.warns(UserWarning) as caught:
        assert read_corpus(tmp_path).texts == CLEAN
    assert "1 of 301 records" in str(caught[0].message)
    assert "fields found: 'license'" in str(caught[1].message)


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"a.jsonl": '{"id": 1, "body": "b"}', "b.txt": TEXT}, "fields found: 'id', 'body'"),
        ({"a.json": '[{"body": "b"}]'}, "fields found: 'body'"),
        ({"a.jsonl": LINES[:-5]}, r"a.jsonl, line 300, column \d+ is not valid JSON"),
        ({"a.json": "[" * 100_000}, "cannot be read as JSON"),
        ({"a.gz": gzip.compress(TEXT.encode())[:-20]}, "a.gz cannot be read: Compressed file ended"),
        ({"a.txt": ("привет, мир\n" * 9).encode("cp1251")}, "Save the file as UTF-8"),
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


def test_programs_and_titles_are_no_splits():
    names = ["train.py", "test.py", "test_models.txt", "the_last_train.txt", "dev/notes.md", "latest.txt"]
    assert set(name_splits(list(map(Path, names))).values()) == {None}


def test_the_validation_files_serve_validation_or_else_testing(tmp_path):
    write(tmp_path, {"train.txt": TEXT, "valid.txt": "v" * 64})
    assert len(load("characters", str(tmp_path)).test) == 2
    write(tmp_path, {"test.txt": "t" * 96, "README": "about"})
    with pytest.warns(UserWarning, match=r"skipping files that are not named train, valid or test: 1 \('README'\)"):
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
    with pytest.warns(UserWarning, match=r"named like test data.*'test.jsonl'"):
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


def test_a_test_file_that_is_also_trained_on_is_named(tmp_path):
    files = {"train/a.txt": TEXT, "train/b.txt": "same", "test/c.txt.gz": gzip.compress(b"same"), "test/d.txt": "other"}
    with pytest.warns(UserWarning, match=r"also in the training set .*: 1 \('test/c.txt.gz'\)"):
        read_corpus(write(tmp_path, files))


@pytest.mark.parametrize("name", ["held/b.txt", "b", "held"])
@pytest.mark.parametrize(("content", "cause"), [(b"", "is empty"), ("привет".encode("cp1251"), "is not text in UTF-8")])
def test_a_chosen_test_file_without_text_is_explained(tmp_path, name, content, cause):
    write(tmp_path, {"a.txt": TEXT, "held/b.txt": content})
    with pytest.raises(ValueError, match=rf"has no text to test on: .*b\.txt {cause}"):
        read_corpus(tmp_path, [name])
