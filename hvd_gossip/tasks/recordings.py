"""The recordings in a folder: each audio file, paired with its label file."""

from __future__ import annotations

import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.tasks.folder import check_few, names_below, refuse, warn_of
from hvd_gossip.tasks.phone_labels import LABEL_SUFFIXES, is_transcript

__all__ = ["Recording", "find_recordings"]

AUDIO_SUFFIXES = (".wav", ".flac", ".sph")
"""In order of preference."""
OTHER_AUDIO_SUFFIXES = (
    ".ogg", ".oga", ".opus", ".mp3", ".m4a", ".aac", ".wma", ".webm", ".aif", ".aiff", ".au", ".caf", ".wv1", ".wv2",
)  # fmt: skip
FORMAT_FOLDERS = frozenset((
    "wav", "wavs", "flac", "sph", "audio", "lab", "labs", "label", "labels", "phn", "textgrid", "textgrids",
    "alignments",
))  # fmt: skip
"""Folders that separate audio from labels, and do not stand for a speaker."""
BYPRODUCTS = re.compile(r"prompt-.+|(pm|phr|wrd)_?lab|recording|orig|wavn|wrd|phr|syl")
MICROPHONE = re.compile(r"_mic\d$")
"""VCTK has each utterance from two microphones, of which aligners often get only one."""
CONTENT_WORDS = re.compile(
    r"wav|flac|audio|sound|clip|record|speech|corpus|data|lab|align|grid|pho?n|annot|segment|transcri|mfa|maus|^out",
    re.IGNORECASE,
)
"""Words that show that a folder is named after what it holds, and not after a speaker."""

Name = tuple[str, ...]
Files = dict[Name, Path]
"""Files by the result of `utterance_name`."""


class Recording(NamedTuple):
    """The files of an utterance.

    Attributes:
        audio: the audio file, relative to the data folder.
        labels: the label file, relative to the data folder or absolute.
        place: the relative path that shows speaker and split. It is `audio`, unless only the labels are in folders.
        group: the folder of `place`, without parts such as wav and lab. It usually stands for a speaker.
    """

    audio: Path
    labels: Path
    place: Path
    group: Path


def find_recordings(folder: Path, label_folder: str | None = None) -> list[Recording]:
    """Pair each audio file in a folder or below it with the label file of the same name.

    Args:
        folder: the data folder.
        label_folder: the folder with the labels, relative to the data folder or to the working directory. By default,
            labels lie beside their recordings or in a parallel folder.

    Returns:
        The recordings in alphabetical order, or an empty list if there is no audio file.

    Raises:
        ValueError: more than a few recordings have no labels, some are in another format, it is unclear which labels
            to use, or a folder cannot be read.

    Warns:
        UserWarning: audio or label files are skipped.
    """
    paths = without_voice_byproducts(speech_files(folder))
    audio = by_utterance(folder, paths, AUDIO_SUFFIXES)
    others = [path for path in paths if path.suffix.lower() in OTHER_AUDIO_SUFFIXES]
    unconverted = [path for path in others if utterance_name(path) not in audio]
    refuse(folder, "recordings in an unsupported format", unconverted, "Convert them to WAV or FLAC.")
    if not audio:
        return []
    if label_folder is None:
        root = Path()
        labels = by_utterance(folder, paths, LABEL_SUFFIXES)
        pairs = pair_automatically(folder, audio, labels)
    else:
        root = find_label_folder(folder, label_folder)
        labels = by_utterance(root, speech_files(root), LABEL_SUFFIXES)
        labels = without_transcripts(root, labels) or labels
        pairs = pair_parallel(root, audio, labels)
    labeled = set(map(without_microphone, pairs))
    missing = [path for name, path in audio.items() if without_microphone(name) not in labeled]
    if not pairs:
        advice = advice_on_labels(missing[0], labels, label_folder)
        raise ValueError(f"{folder / missing[0]} has no label file, nor has any other recording. {advice}")
    crossed = [f"{audio[name]} with {labels[other]}" for name, other in pairs.items() if may_be_speakers(name, other)]
    what = "pairing files whose folders may be different speakers (if they are not, name the folders wav and lab)"
    warn_of(folder, what, crossed)
    check_few(folder, "recordings without labels", missing, len(audio))
    used = set(pairs.values())
    unused = [path for name, path in labels.items() if name not in used and name not in audio]
    advice = "" if label_folder else " (--data.labels chooses a folder)"
    warn_of(folder / root, f"skipping label files without a WAV, FLAC or SPHERE file{advice}", unused)

    has_label_folders = len({name[:-1] for name in pairs}) == 1 and len({name[:-1] for name in used}) > 1
    groups: dict[Name, Path] = {}
    recordings = []
    for name, label_name in sorted(pairs.items()):
        place = labels[label_name] if has_label_folders else audio[name]
        folders = (label_name if has_label_folders else name)[:-1]
        group = groups.setdefault(folders, Path(*folders))
        recordings.append(Recording(audio[name], root / labels[label_name], place, group))
    return recordings


def without_microphone(name: Name) -> Name:
    return (*name[:-1], MICROPHONE.sub("", name[-1]))


def advice_on_labels(audio: Path, labels: Files, label_folder: str | None) -> str:
    """Return what to do if no label file was found for any recording."""
    if labels:
        example = next(iter(labels.values()))
        return f"The names of the label files, such as {example}, differ. Give them the names and folders of the audio."
    advice = f"Add {audio.stem}.lab, .phn or .TextGrid (MLF, CTM and .txt files are not read)"
    if label_folder:
        return f"{advice} to {label_folder}, which has no such files."
    return f"{advice}, or pass the folder of the labels with --data.labels."


def may_be_speakers(audio: Name, labels: Name) -> bool:
    """Return whether each of two files is in a folder that the other is not in, and that could be a speaker's."""
    first, second = (
        {part for part in folder_names([name]) if not CONTENT_WORDS.search(part)} for name in (audio, labels)
    )
    return bool(first - second and second - first)


def find_label_folder(folder: Path, name: str) -> Path:
    """Return the absolute path of the folder that --data.labels names."""
    path = Path(name).expanduser()
    for candidate in (folder / path, path):
        if candidate.is_dir():
            return candidate.absolute()
    raise ValueError(f"--data.labels {name} is not a folder in {folder} or in the working directory. Check the path.")


def speech_files(folder: Path) -> list[Path]:
    """Return the relative paths of all audio and label files."""
    suffixes = {*AUDIO_SUFFIXES, *OTHER_AUDIO_SUFFIXES, *LABEL_SUFFIXES}
    try:
        return [path for path in map(Path, names_below(folder)) if path.suffix.lower() in suffixes]
    except OSError as error:
        raise ValueError(f"{error.filename} cannot be read: {error.strerror}") from error


def without_voice_byproducts(paths: list[Path]) -> list[Path]:
    """Skip the folders in which a Festival voice keeps other versions of the utterances in wav and lab."""
    parents = {path.parent for path in paths}
    voices = {parent.parent for parent in parents if parent.name == "wav" and parent.with_name("lab") in parents}
    return [path for path in paths if not (path.parent.parent in voices and BYPRODUCTS.fullmatch(path.parent.name))]


def by_utterance(folder: Path, paths: list[Path], suffixes: tuple[str, ...]) -> Files:
    """Return the file with the most preferred suffix for each utterance."""
    chosen: Files = {}
    skipped = []
    for suffix in suffixes:
        for path in paths:
            if path.suffix.lower() == suffix and chosen.setdefault(utterance_name(path), path) != path:
                skipped.append(path)
    skipped = [path for path in skipped if not is_transcript(folder / path)]
    advice = " (--data.labels chooses a folder)" if suffixes == LABEL_SUFFIXES else ""
    warn_of(folder, f"skipping files of utterances that already have a file of this kind{advice}", skipped)
    return chosen


def utterance_name(path: Path) -> Name:
    """Return the folders and the stem that the audio file and the label file of an utterance have in common.

    Example:
        >>> utterance_name(Path("anna/wav/a1.wav")), utterance_name(Path("anna/lab/a1.lab"))
        (('anna', 'a1'), ('anna', 'a1'))
    """
    folders = [part for part in path.parts[:-1] if part.lower() not in FORMAT_FOLDERS]
    stem = path.stem
    # Some copies of TIMIT keep a converted SA1.WAV.wav beside each SA1.WAV.
    if stem.lower().endswith(".wav"):
        stem = stem[: -len(".wav")]
    # macOS may store the accents in a name as separate characters.
    return tuple(unicodedata.normalize("NFC", part) for part in (*folders, stem))


def without_transcripts(folder: Path, labels: Files) -> Files:
    """Return the label files that have times."""
    return {name: path for name, path in labels.items() if not is_transcript(folder / path)}


def pair_automatically(folder: Path, audio: Files, labels: Files) -> dict[Name, Name]:
    """Return the name of the labels of each recording that has some, either beside it or in a parallel folder."""
    # If there are only transcripts, reading the first one explains what is missing.
    labels = without_transcripts(folder, labels) or labels
    beside = {name: name for name in audio if name in labels}
    if 2 * len(beside) >= len(audio):
        return beside
    # Labels in a folder with recordings belong to that folder, even if their own recording is gone.
    audio_folders = {name[:-1] for name in audio}
    elsewhere = {name: path for name, path in labels.items() if name[:-1] not in audio_folders}
    parallel = pair_parallel(folder, audio, elsewhere) if len(elsewhere) > len(beside) else {}
    if beside and len(parallel) > len(beside):
        raise ambiguity(folder, labels[next(iter(beside))], labels[next(iter(parallel.values()))])
    return beside or parallel


def pair_parallel(folder: Path, audio: Files, labels: Files) -> dict[Name, Name]:
    """Pair files whose paths are equal, apart from the folders that occur only with audio or only with labels.

    Raises:
        ValueError: several label files fit one recording, or several recordings fit one label file.
    """
    shared = folder_names(audio) & folder_names(labels)
    recordings = by_shared_parts(audio, shared)
    candidates = {key: names for key, names in by_shared_parts(labels, shared).items() if key in recordings}

    def own_folders(name: Name) -> Name:
        return tuple(part for part in name[:-1] if comparable(part) not in shared)

    trees = {own_folders(name) for names in candidates.values() for name in names}
    pairs = {}
    for key, names in candidates.items():
        # A further folder inside a tree of labels is a speaker without audio, whose file names may match by chance.
        fitting = [name for name in names if not is_nested(own_folders(name), trees)]
        if len(fitting) > 1:
            raise ambiguity(folder, labels[fitting[0]], labels[fitting[1]])
        if fitting and len(recordings[key]) > 1:
            first, second = (audio[name] for name in recordings[key][:2])
            raise ValueError(
                f"{folder / labels[fitting[0]]} could belong to {first} or {second}. Set --data.folder to one folder "
                "of recordings, and --data.labels to a folder with the same subfolders."
            )
        if fitting:
            pairs[recordings[key][0]] = fitting[0]
    return pairs


def ambiguity(folder: Path, first: Path, second: Path) -> ValueError:
    """Return the error for two label files of which either could be meant."""
    return ValueError(f"{folder} has labels in several places, such as {first} and {second}. Set --data.labels.")


def is_nested(tree: Name, trees: set[Name]) -> bool:
    """Return whether a folder lies inside another one of the trees."""
    return any(tree[:length] in trees for length in range(len(tree)))


def comparable(part: str) -> str:
    """Return the name of a folder without words for formats, so that train_wav and train_labels are equal."""
    return "_".join(word for word in re.split(r"[-_ .]", part.lower()) if word not in FORMAT_FOLDERS)


def folder_names(names: Iterable[Name]) -> set[str]:
    """Return the comparable names of all folders on the paths."""
    return {comparable(part) for name in names for part in name[:-1]} - {""}


def by_shared_parts(names: Iterable[Name], shared: set[str]) -> dict[Name, list[Name]]:
    """Group utterances by their stem and by the folders whose names are shared."""
    found = defaultdict(list)
    for name in names:
        # Roots such as corpus and corpus_alignments/corpus differ only by a repetition.
        folders = dict.fromkeys(part for part in map(comparable, name[:-1]) if part in shared)
        key = (*folders, name[-1])
        found[key].append(name)
    return found
