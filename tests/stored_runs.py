"""The runs that releases have left unfinished, and what has to be true once they have been resumed."""

import json
import shutil
from pathlib import Path

import pytest

from hvd_gossip.train.records import log

RELEASED = Path(__file__).with_name("released")


def expectations(release):
    return json.loads((RELEASED / f"stored_{release}/expected.json").read_text())


def copy_of(release, folder):
    return shutil.copytree(RELEASED / f"stored_{release}", folder / release)


def records_of(run):
    return log.read(run / "metrics.jsonl")


def options_of(release, name):
    """Return the options that resume a stored run, after the changelog's upgrade step."""
    options = expectations(release)["runs"][name]["options"]
    options = options.replace("adaptive_groups:bits=auto,delay=true", "gossip:delay=true --compression int4")
    return [*options.replace("adaptive_groups", "gossip").split(), "--run", name]


def check_resumed(release, run, out):
    """Check that a run has kept its stored records, and has ended as it did in its release."""
    expected = expectations(release)["runs"][run.name]
    stored = records_of(RELEASED / f"stored_{release}" / run.name)
    resumed = records_of(run)
    last = resumed[-1]
    assert f"{len(stored)} of {last['epoch']} epochs are already done" in out
    assert resumed[: len(stored)] == stored
    # Other processors round differently.
    tolerance = 0.01 if expected.get("resumed_is_exact", True) else 0.05
    if run.name == "augmented":
        # Other random numbers in the user's augmentation would stay within the usual tolerance.
        tolerance = 1e-4
    tolerances = dict.fromkeys(["epoch", "step", "train_loss", "loss", last["metric"]], tolerance)
    if "int4" in options_of(release, run.name):
        # With 4 bits, another last bit changes the rounding of later steps, and so the class of up to 7 test samples.
        tolerances["accuracy"] = 0.02
    for entry, allowed in tolerances.items():
        assert last[entry] == pytest.approx(expected["resumed_last_record"][entry], abs=allowed), entry
    return last
