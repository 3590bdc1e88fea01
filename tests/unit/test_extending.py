"""The names that a user adds, and a task in a file: `hvd-gossip simulate` trains with all of them at once."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from code_blocks import examples
from extending import run

from hvd_gossip.algorithms import ALGORITHMS, algorithm
from hvd_gossip.cli.main import main
from hvd_gossip.compression import COMPRESSORS
from hvd_gossip.graphs import GRAPHS
from hvd_gossip.train.records import log


@pytest.mark.slow
def test_names_of_a_user_work_on_the_command_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for table, name in ((ALGORITHMS, "half_gossip"), (COMPRESSORS, "int8"), (GRAPHS, "ring_and_mean")):
        # What the example adds is taken back after the test.
        monkeypatch.setitem(table, name, None)  # type: ignore[arg-type]
    variables = run("An algorithm") | run("A schedule") | run("A compressor")
    run("Names for the command line", variables)
    assert isinstance(algorithm("choco:compressor=int8").compressor, variables["Int8"])  # type: ignore[attr-defined]
    (tmp_path / "line.py").write_text(examples("own_model.rst")[0])
    options = ["--algorithm", "half_gossip", "--graph", "ring_and_mean:period=3", "--task", str(tmp_path / "line.py")]
    main(["simulate", "-n", "4", "--progress", "none", "--run", str(tmp_path / "run"), *options])
    assert log.read(tmp_path / "run" / "metrics.jsonl")[-1]["error"] < 0.01


def test_the_compressor_is_a_contraction() -> None:
    int8 = run("A compressor")["Int8"]()
    for dtype in (torch.float32, torch.bfloat16, torch.float64):
        x = torch.randn(999, generator=torch.Generator().manual_seed(1)).to(dtype)
        decoded = int8.decode(int8.encode(x, 0), torch.empty_like(x), 0)
        assert (x - decoded).norm() < 0.02 * x.norm()
    assert not int8.decode(int8.encode(torch.zeros(3), 0), torch.empty(3), 0).any()
