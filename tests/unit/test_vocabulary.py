"""The package uses the words of MPI, PyTorch, Horovod, BlueFog and networkx; private ones do not come back."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SUFFIXES = {".py", ".rst", ".sh", ".yaml", ".toml", ".c", ".h", ".j2", ".def"}
OLD_WORDS = {
    "stall context, stall reporter": r"\b(whom=|Whom|RollCall|roll_call|watchdog)\b|STALL_END_SECONDS",
    "run_collectively, check_same, is_collective": r"\b(raise_together|agree_each|agree_on)\b|\.(together|agree)\(",
    "bind, double buffer": r"\b(Settling|SettledVectors|settled?_\w+|Eager)\b|\.settle\(",
    "set_round, start_mix, wait_ready, cancel": r"\bmixer\.(begin|start|arrived|forget|mean|mean_of)\(",
    "LocalOptimizer and its fields": r"\blocal\.(step|rate|moments)\b",
    "capabilities of an algorithm": r"\b(mixes_(first|last)|rounds_wire|between_ranks|averages_model)\b",
    "names of algorithms": r"\b(global_average_every|partial_mixing|PartialMixing)\b|push_sum:overlap",
    "period and base": r":(h|tau|every|of)=|,(tau|every|of)=",
    "schedules": r"\b(Varying\(|looked_at|examine\()|\.whole\(\)",
    "spec strings": r"import specification|specification\.|\.choose\(\"",
    "receives from, in-neighbors, out-neighbors": r"\b(hears?|heard|hearers?)\b",
    "post_and_start, complete, wait": r"\bquiesce\b",
    "operation signature": r"\bAsked\b",
    "barrier_at_exit, register_cleanup": r"\b(leave_together|world\.own)\b",
    "NeighborExchange, PointToPointAverage": r"\bclass (Messages|PointToPoint)\b",
    "compression, allreduce_backend, lr": r"--(wire|allreduce|rate)\b(?!_)|--wire-bytes|--ranks-per-node|--dry-run",
    "American spelling": r"(?i)\b(\w*neighbour\w*|colour\w*|centred?|behaviour\w*|labelled|modelling|cancelling)\b",
}


def sources() -> list[Path]:
    """Return the texts of the project that people read or run."""
    folders = ("hvd_gossip", "tests", "docs", "mpi_scripts", "containers")
    files = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.suffix in SUFFIXES]
    return [*files, *ROOT.glob("*.rst"), *ROOT.glob("*.py"), *ROOT.glob("*.toml")]


@pytest.mark.parametrize("words", OLD_WORDS)
def test_old_words_are_gone(words: str) -> None:
    pattern = re.compile(OLD_WORDS[words])
    found = [
        f"{path.relative_to(ROOT)}:{number}: {line.strip()}"
        for path in sources()
        if path != Path(__file__) and not re.search("compat[/_]|released|upgrading", str(path.relative_to(ROOT)))
        for number, line in enumerate(path.read_text().splitlines(), start=1)
        if pattern.search(line)
    ]
    assert found == [], f"expected {words}"


@pytest.mark.parametrize(
    "name", ["averaging.kernel", "comm.neighbor_mixer", "comm.watchdog", "train.loop", "specification"]
)
def test_nothing_is_left_at_the_old_places(name: str) -> None:
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"hvd_gossip.{name}")
