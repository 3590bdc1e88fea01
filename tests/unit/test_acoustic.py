"""The acoustic task: the ceiling of drawn speech, windows, and Kaldi's files."""

from __future__ import annotations

import itertools
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from best_classifier import bayes_accuracy, posteriors
from torch import nn

from hvd_gossip.tasks import Task, kaldi, load
from hvd_gossip.tasks.acoustic import SPEECH
from hvd_gossip.tasks.hmm import HiddenMarkovModel, phone_model, stationary_distribution
from hvd_gossip.tasks.kaldi_tables import read_archive
from hvd_gossip.tasks.mapped_arrays import ArrayStore
from hvd_gossip.tasks.speech import PADDING, cut_windows, frame_accuracy
from hvd_gossip.tasks.stored_speech import Utterance, WindowWriter
from hvd_gossip.tasks.text import cross_entropy


def read_utterances(folder):
    return list(kaldi.read_utterances(folder, ArrayStore()))


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))


def tiny_model(seed: int) -> HiddenMarkovModel:
    """A model of three states without structure."""
    generator = np.random.default_rng(seed)
    transitions = generator.dirichlet(np.ones(3), 3)
    initial = stationary_distribution(transitions)
    return HiddenMarkovModel(initial, transitions, generator.normal(size=(3, 2)), np.array([0.7, 1.3]))


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("length", [1, 2, 5])
def test_forward_backward_agrees_with_the_sum_over_all_paths(seed: int, length: int) -> None:
    model = tiny_model(seed)
    frames, _ = model.draw(4, length, np.random.default_rng(seed))
    expected = np.zeros((4, length, 3))
    for path in itertools.product(range(3), repeat=length):
        prior = model.initial[path[0]] * np.prod([model.transitions[i, j] for i, j in itertools.pairwise(path)])
        offsets = (frames - model.means[list(path)]) / model.deviation
        joint = prior * np.exp(-(offsets**2).sum(axis=(1, 2)) / 2)
        for time, state in enumerate(path):
            expected[:, time, state] += joint
    expected /= expected.sum(axis=2, keepdims=True)
    np.testing.assert_allclose(posteriors(model, frames), expected, atol=1e-9)


def test_drawn_speech_follows_the_model() -> None:
    model = phone_model(phones=3, features=4, distance=1.0, seed=3)
    np.testing.assert_allclose(model.transitions.sum(axis=1), 1)
    np.testing.assert_allclose(model.initial @ model.transitions, model.initial, atol=1e-12)
    frames, states = model.draw(20_000, 6, np.random.default_rng(0))
    for time in (0, 5):
        frequencies = np.bincount(states[:, time], minlength=9) / len(states)
        np.testing.assert_allclose(frequencies, model.initial, atol=5 * 0.5 / len(states) ** 0.5)
    assert (model.transitions[states[:, :-1], states[:, 1:]] > 0).all()
    np.testing.assert_allclose(frames.mean(axis=(0, 1)), 0, atol=0.03)
    np.testing.assert_allclose(frames.std(axis=(0, 1)), 1, atol=0.03)


def test_a_longer_window_raises_the_ceiling_and_the_best_classifier_reaches_it() -> None:
    frames, states = SPEECH.draw(2000, 21, np.random.default_rng(5))
    ceilings = [bayes_accuracy(SPEECH, frames[:, 10 - k : 11 + k]) for k in (0, 2, 10)]
    assert ceilings == sorted(ceilings)
    accuracy = (posteriors(SPEECH, frames).argmax(axis=2) == states).mean(axis=1)
    assert abs(accuracy.mean() - ceilings[-1]) < 4 * accuracy.std() / len(accuracy) ** 0.5


@pytest.mark.exhaustive
def test_a_trained_classifier_comes_near_the_ceiling_and_not_above() -> None:
    """A network that sees the whole window at once, on other speech of the same model."""
    torch.manual_seed(0)
    model = phone_model(phones=2, features=6, distance=1.0, seed=0)
    frames, states = model.draw(12_000, 5, np.random.default_rng(0))
    inputs, labels = torch.from_numpy(frames), torch.from_numpy(states)
    network = nn.Sequential(nn.Flatten(), nn.Linear(30, 128), nn.ReLU(), nn.Linear(128, 30), nn.Unflatten(1, (5, 6)))
    optimizer = torch.optim.Adam(network.parameters(), 3e-3)
    for batch in torch.arange(10_000).repeat(8).split(100):
        optimizer.zero_grad()
        cross_entropy(network(inputs[batch]), labels[batch]).backward()
        optimizer.step()
    test, truth = inputs[10_000:], labels[10_000:]
    scores = frame_accuracy(truth).per_sample(network(test), truth)
    ceiling, noise = bayes_accuracy(model, test.numpy()), float(scores.std()) / len(scores) ** 0.5
    assert ceiling - 0.03 < float(scores.mean()) < ceiling + 4 * noise


def test_the_bundled_speech_is_the_same_every_time() -> None:
    one, other = load("acoustic"), load("acoustic")
    assert torch.equal(one.train.inputs, other.train.inputs)
    assert torch.equal(one.test.labels, other.test.labels)
    assert (len(one.train), len(one.test), one.model) == (40_000, 4000, "blstm_small")
    assert one.train.inputs.shape[1:] == (21, 13)
    assert one.labels is not None
    assert len(one.labels) == len(one.train)
    assert one.target is not None
    assert one.target < round(bayes_accuracy(SPEECH, one.test.inputs.numpy()), 3) == 0.908


@pytest.mark.parametrize("length", [0, 1, 20, 21, 22, 63, 100])
def test_every_frame_is_in_exactly_one_window(length: int) -> None:
    features = np.arange(2.0 * length).reshape(length, 2)
    windows = cut_windows(features, np.arange(length))
    used = windows.labels != PADDING
    assert windows.inputs.shape == (-(-length // 21), 21, 2)
    assert windows.labels[used].tolist() == list(range(length))
    np.testing.assert_array_equal(windows.inputs[used].numpy(), features)
    assert not windows.inputs[~used].any()


def test_loss_and_metric_are_those_of_all_frames_without_padding() -> None:
    torch.manual_seed(0)
    labels = torch.randint(0, 4, (9, 21))
    labels[2, 5:], labels[7, 1:] = PADDING, PADDING
    outputs, used = torch.randn(9, 21, 4), labels != PADDING
    torch.testing.assert_close(cross_entropy(outputs, labels), nn.functional.cross_entropy(outputs[used], labels[used]))
    metric = frame_accuracy(labels)
    accuracy = (outputs[used].argmax(dim=1) == labels[used]).double().mean()
    assert metric.finish(float(metric.per_sample(outputs, labels).double().mean())) == pytest.approx(float(accuracy))


Arrays = dict[str, np.ndarray]


def made_up(seed: int, count: int = 5) -> tuple[Arrays, Arrays]:
    """Features and labels of utterances of different lengths."""
    generator = np.random.default_rng(seed)
    lengths = generator.integers(10, 60, count)
    features = {f"utt{i}": generator.normal(i, 1 + i, (n, 4)).astype(np.float32) for i, n in enumerate(lengths)}
    return features, {name: generator.integers(0, 7, len(x)).astype(np.int32) for name, x in features.items()}


def write(folder: Path, features: Arrays, labels: Arrays, kind: str = "scp", **options: object) -> None:
    """Write a folder with kaldiio: an .ark file with its .scp, or an .ark file alone."""
    kaldiio = pytest.importorskip("kaldiio")
    folder.mkdir(parents=True, exist_ok=True)
    for name, arrays in (("feats", features), ("ali", labels)):
        index = str(folder / f"{name}.scp") if kind == "scp" else None
        kaldiio.save_ark(str(folder / f"{name}.ark"), arrays, scp=index, **options)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for seed, name in enumerate(("train", "test")):
        write(tmp_path / name, *made_up(seed))
    return tmp_path


@pytest.mark.parametrize("kind", ["scp", "ark"])
@pytest.mark.parametrize("text", [False, True])
def test_what_kaldiio_writes_is_read_back(tmp_path: Path, kind: str, text: bool) -> None:
    features, labels = made_up(0)
    write(tmp_path, features, labels, kind, text=text)
    utterances = read_utterances(tmp_path)
    assert len(utterances) == len(features)
    for utterance, name in zip(utterances, features, strict=True):
        np.testing.assert_allclose(utterance.features, features[name], rtol=1e-6 if text else 0)
        np.testing.assert_array_equal(utterance.labels, labels[name])
        assert utterance.speaker == name


def test_an_index_is_found_after_its_folder_has_moved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    features, labels = made_up(0)
    monkeypatch.chdir(tmp_path)
    write(Path(), features, labels)
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    assert len(read_utterances(tmp_path)) == len(features)


def test_a_kaldi_folder_becomes_a_task(folder: Path) -> None:
    task = load("acoustic", str(folder))
    features, labels = made_up(0)
    frames = task.train.labels != PADDING
    assert task.train.labels[frames].tolist() == np.concatenate(list(labels.values())).tolist()
    np.testing.assert_array_equal(task.train.inputs[frames], np.concatenate(list(features.values())))
    assert (task.model, task.models["blstm_small"]()(task.train.inputs).shape[2]) == ("blstm", 7)
    assert task.labels is not None
    assert task.labels.tolist() == [i for i, x in enumerate(features.values()) for _ in range(-(-len(x) // 21))]


def test_features_are_normalized_for_each_speaker() -> None:
    features, labels = made_up(0, 6)
    for array in features.values():
        array[:, 3] = 0.1
    speakers = ["ann", "bob", "ann", "eve", "bob", "ann"]
    store = ArrayStore()
    writer = WindowWriter(store, "train")
    for name, speaker in zip(features, speakers, strict=True):
        writer.add(Utterance(features[name], labels[name], speaker))
    writer.normalize_speakers()
    writer.store_ids("speakers", speakers)
    inputs, targets, ids = (
        store.arrays[name].tensor().numpy() for name in ("train_inputs", "train_labels", "speakers")
    )
    assert not inputs[targets == PADDING].any()
    for speaker in range(3):
        frames = inputs[(ids == speaker)[:, None] & (targets != PADDING)].astype(np.float64)
        np.testing.assert_allclose(frames.mean(axis=0), 0, atol=1e-6)
        np.testing.assert_allclose(frames.std(axis=0), [1, 1, 1, 0], atol=1e-6)


def test_utt2spk_switches_the_normalization_on(folder: Path) -> None:
    (folder / "train" / "utt2spk").write_text("".join(f"utt{i} {'ab'[i % 2]}\n" for i in range(5)))
    with pytest.raises(ValueError, match="only one of train and test has utt2spk"):
        load("acoustic", str(folder))
    (folder / "test" / "utt2spk").write_text("".join(f"utt{i} c\n" for i in range(5)))
    task: Task = load("acoustic", str(folder))
    for windows in (task.train, task.test):
        frames = windows.inputs[windows.labels != PADDING].double()
        torch.testing.assert_close(frames.mean(dim=0), torch.zeros(4).double(), atol=1e-5, rtol=0)
        torch.testing.assert_close(frames.square().mean(dim=0), torch.ones(4).double(), atol=1e-5, rtol=0)
    assert task.labels is not None
    assert set(task.labels.tolist()) == {0, 1}


def test_a_few_utterances_may_lack_an_alignment(tmp_path: Path, monkeypatch) -> None:
    features, labels = made_up(0)
    del labels["utt1"]
    write(tmp_path, features, labels)
    with pytest.raises(ValueError, match=r"without an alignment: 1 \('utt1'\). At most 5% of the 5"):
        read_utterances(tmp_path)
    monkeypatch.setattr("hvd_gossip.tasks.folder.MAX_SKIPPED", 0.2)
    with pytest.warns(UserWarning, match=r"without an alignment: 1 \('utt1'\)"):
        assert [u.speaker for u in read_utterances(tmp_path)] == ["utt0", "utt2", "utt3", "utt4"]
    write(tmp_path, features, {"other": labels["utt0"]})
    with pytest.raises(ValueError, match="no utterance of feats has an alignment in ali"):
        read_utterances(tmp_path)


@pytest.mark.parametrize("name", ["feats", "ali"])
def test_a_missing_file_is_named(folder: Path, name: str) -> None:
    for suffix in ("scp", "ark"):
        (folder / "test" / f"{name}.{suffix}").unlink()
    with pytest.raises(ValueError, match=rf"test/{name}\.scp is missing, and so is {name}\.ark"):
        load("acoustic", str(folder))


def test_another_kaldi_folder_can_be_the_test_set(folder):
    expected = load("acoustic", str(folder)).digest
    write(folder / "eval92", *made_up(1))
    write(folder / "test", *made_up(2))
    task = load("acoustic", str(folder), test="eval92")
    assert (task.digest, task.summary.test) == (expected, ("eval92",))
    assert load("acoustic", str(folder)).digest != expected
    with pytest.raises(ValueError, match="one folder other than train"):
        load("acoustic", str(folder), test="train")


def test_test_utterances_that_are_also_trained_on_are_refused(folder):
    features, labels = made_up(1)
    trained_features, trained_labels = made_up(0)
    features["again"] = trained_features["utt2"]
    labels["again"] = trained_labels["utt2"]
    write(folder / "test", features, labels)
    with pytest.raises(ValueError, match="again is held out, but the training set has a copy of it, utt2"):
        load("acoustic", str(folder))


def test_cached_kaldi_files_repeat_their_warnings(folder):
    features, labels = made_up(0)
    del features["utt1"]
    write(folder / "train", features, labels)
    for _ in range(2):
        with pytest.warns(UserWarning, match="alignments without features: 1"):
            load("acoustic", str(folder))


def test_a_missing_subfolder_is_named(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="train is missing. Task 'acoustic' expects"):
        load("acoustic", str(tmp_path))


def test_files_that_do_not_belong_together_are_refused(tmp_path: Path) -> None:
    features, labels = made_up(0)
    frames = len(features["utt3"])
    write(tmp_path, features, {**labels, "utt3": labels["utt3"][1:]})
    with pytest.raises(ValueError, match=f"utterance utt3 has {frames} frames of features, but {frames - 1} labels"):
        read_utterances(tmp_path)
    write(tmp_path, {**features, "utt3": features["utt3"][:, :2]}, labels)
    with pytest.raises(ValueError, match="utterance utt3 has 2 features per frame, but others have 4"):
        read_utterances(tmp_path)
    write(tmp_path, features, {**labels, "utt3": labels["utt3"] - 9})
    with pytest.raises(ValueError, match="utterance utt3 has the label -"):
        read_utterances(tmp_path)
    write(tmp_path, features, features)
    with pytest.raises(ValueError, match="needs a vector of integers"):
        read_utterances(tmp_path)


def test_speakers_have_to_be_complete(tmp_path: Path) -> None:
    write(tmp_path, *made_up(0))
    (tmp_path / "utt2spk").write_text("utt0 ann\n")
    with pytest.raises(ValueError, match="utterance utt1 has no speaker in utt2spk"):
        read_utterances(tmp_path)
    (tmp_path / "utt2spk").write_text("utt0\n")
    with pytest.raises(ValueError, match="expected UTTERANCE SPEAKER, but got 'utt0'"):
        read_utterances(tmp_path)


@pytest.mark.parametrize("index", ["utt0 cat feats.ark |", "utt0 feats.ark", "utt0", "utt0 nowhere.ark:5"])
def test_a_damaged_index_is_refused_by_name(tmp_path: Path, index: str) -> None:
    write(tmp_path, *made_up(0))
    (tmp_path / "feats.scp").write_text(f"{index}\n")
    with pytest.raises(ValueError, match=r"feats\.scp is damaged or not in Kaldi format: "):
        read_utterances(tmp_path)


def test_a_damaged_archive_is_refused_and_runs_no_code(tmp_path: Path) -> None:
    features, labels = made_up(0)
    write(tmp_path, features, labels, "ark", write_function="pickle")
    with pytest.raises(ValueError, match=r"ali\.ark is damaged or not in Kaldi format: it contains a pickled object"):
        read_utterances(tmp_path)
    write(tmp_path, features, labels, "ark")
    path = tmp_path / "feats.ark"
    path.write_bytes(path.read_bytes()[:-7])
    with pytest.raises(ValueError, match=r"feats\.ark is damaged"):
        read_utterances(tmp_path)


def test_a_missing_library_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "kaldiio", None)
    with pytest.raises(ValueError, match=r"requires kaldiio. Run: pip install kaldiio"):
        next(read_archive(tmp_path, "feats"))


@pytest.mark.parametrize("kind", ["scp", "ark"])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_tables_of_text_are_read_as_editors_save_them(tmp_path: Path, kind: str, encoding: str) -> None:
    write(tmp_path, *made_up(0), kind, text=kind == "ark")
    (tmp_path / "utt2spk").write_text("".join(f"utt{i} zoë\n" for i in range(5)), "utf-8")
    clean = read_utterances(tmp_path)
    for path in (tmp_path / "utt2spk", *tmp_path.glob(f"*.{kind}")):
        path.write_bytes(path.read_text("utf-8").replace(" ", "\t").replace("\n", " \r\n\r\n").encode(encoding))
    np.testing.assert_equal(read_utterances(tmp_path), clean)


def test_ranges_include_both_ends(tmp_path: Path) -> None:
    features, labels = made_up(0, 1)
    write(tmp_path, features, labels)
    index, whole = tmp_path / "feats.scp", features["utt0"]
    index.write_text(f"a feats.ark:5[2:8]\nb feats.ark:5[:,1:2]\nc feats.ark:5[3:{len(whole)},0:0]\n")
    expected = {"a": whole[2:9], "b": whole[:, 1:3], "c": whole[3:, :1]}
    np.testing.assert_equal(dict(read_archive(tmp_path, "feats")), expected)
    index.write_text("\na feats.ark:5[0:999]\n")
    with pytest.raises(ValueError, match=r"got the range \[0:999\].*line 2"):
        read_utterances(tmp_path)


def test_speech_that_no_model_can_learn_is_refused(folder: Path) -> None:
    features, labels = made_up(0)
    write(folder / "test", {name: x[:, :3] for name, x in features.items()}, labels)
    with pytest.raises(ValueError, match="test has 3 features per frame, but train has 4"):
        load("acoustic", str(folder))
    features["utt2"][7, 1] = np.nan
    write(folder, features, labels)
    with pytest.raises(ValueError, match="utterance utt2 has nan in frame 7"):
        read_utterances(folder)
    write(folder, features, {**labels, "utt0": labels["utt0"] + 10**9})
    with pytest.raises(ValueError, match="the limit is 1,048,576 classes"):
        read_utterances(folder)
