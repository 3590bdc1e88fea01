"""Measure the peak memory of loading a speech corpus and of training on it. Linux only.

    python mpi_scripts/benchmarks/speech_memory.py --hours 1.6 16

Each split consists of links to one generated recording, or of Kaldi indexes that point to one matrix. Each step runs in
a new process, whose /proc/PID/status is read every 5 ms. Anonymous memory (RssAnon and RssShmem) is what the process
needs. Mapped pages (RssFile) include libraries; they are shared by all ranks of a node, and the kernel can drop them.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import kaldiio
import numpy as np
import soundfile

SECONDS = 12
SAMPLE_RATE = 16_000
SPEAKER_UTTERANCES = 24
PHONES = 40


def write_recordings(folder: Path, numbers: range, generator: np.random.Generator) -> None:
    """Write recordings of noise with ten phones per second."""
    soundfile.write(folder / ".noise.wav", generator.normal(0, 0.1, SECONDS * SAMPLE_RATE), SAMPLE_RATE)
    labels = "".join(f"{i / 10} {(i + 1) / 10} p{i % PHONES}\n" for i in range(10 * SECONDS))
    for number in numbers:
        speaker = folder / f"{folder.name}{number // SPEAKER_UTTERANCES:04}"
        speaker.mkdir(exist_ok=True)
        (speaker / f"{number}.wav").symlink_to("../.noise.wav")
        (speaker / f"{number}.lab").write_text(labels)


def write_kaldi(folder: Path, numbers: range, generator: np.random.Generator) -> None:
    """Write Kaldi files with 40 features per frame."""
    frames = 100 * SECONDS
    tables = {
        "feats": generator.normal(size=(frames, 40)).astype(np.float32),
        "ali": np.arange(frames, dtype=np.int32) // 10 % PHONES,
    }
    for name, array in tables.items():
        kaldiio.save_ark(str(folder / f"{name}.ark"), {"u": array})
        (folder / f"{name}.scp").write_text("".join(f"u{i} {name}.ark:2\n" for i in numbers))
    (folder / "utt2spk").write_text("".join(f"u{i} {folder.name}{i // SPEAKER_UTTERANCES}\n" for i in numbers))


def measure(arguments: list[str], root: Path) -> str:
    """Run Python with some arguments, and return its peak memory and its time as text."""
    environment = {**os.environ, "XDG_CACHE_HOME": str(root / "cache")}
    begin = time.monotonic()
    anonymous = 0
    mapped = 0
    with subprocess.Popen([sys.executable, *arguments], env=environment, cwd=root) as process:
        while process.poll() is None:
            status = Path(f"/proc/{process.pid}/status").read_text()
            sizes = {name: int(size) * 1024 for name, size in re.findall(r"Rss(\w+):\s+(\d+)", status)}
            anonymous = max(anonymous, sizes.get("Anon", 0) + sizes.get("Shmem", 0))
            mapped = max(mapped, sizes.get("File", 0))
            time.sleep(0.005)
    if process.returncode:
        raise SystemExit(f"{arguments} failed with status {process.returncode}")
    return f"{anonymous / 1e6:,.0f} MB anonymous, {mapped / 1e6:,.0f} MB mapped, {time.monotonic() - begin:.0f} s"


def main() -> None:
    """Print the memory of the first load, of a later load, and of one epoch with evaluation on one rank."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hours", type=float, nargs="+", default=[1.6, 16], help="sizes of the corpus")
    parser.add_argument("--kaldi", action="store_true", help="use Kaldi files instead of recordings")
    options = parser.parse_args()
    write = write_kaldi if options.kaldi else write_recordings
    load = ["-c", "from hvd_gossip.tasks import load; load('acoustic', 'data')"]
    train = ["-m", "hvd_gossip", "train", "--task", "acoustic", "--data.folder", "data", "--model", "tdnn"]
    train += ["--epochs", "1", "--data.batch_size", "128", "--lr.warmup_epochs", "0", "--progress", "none"]
    for hours in options.hours:
        with tempfile.TemporaryDirectory() as name:
            root = Path(name)
            count = round(hours * 3600 / SECONDS)
            # The splits must differ, since a copy of test data in the training set is refused.
            generator = np.random.default_rng(0)
            for split, numbers in (("test", range(count // 10)), ("train", range(count // 10, count))):
                (root / "data" / split).mkdir(parents=True)
                write(root / "data" / split, numbers, generator)
            for step, arguments in (("first load", load), ("later load", load), ("training rank", train)):
                print(f"{hours:g} hours, {step}: {measure(arguments, root)}", flush=True)


if __name__ == "__main__":
    main()
