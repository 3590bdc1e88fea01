"""Benchmarks: sizes, medians, ratios, theory and the plot."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from hvd_gossip.bench import output, run
from hvd_gossip.bench.measure import Result, Timing
from hvd_gossip.bench.options import BenchConfig
from hvd_gossip.bench.run import check


@pytest.mark.parametrize(
    ("text", "count"), [("4", 1), ("4KB", 1000), ("1 MB", 250_000), ("1MiB", 262_144), ("2.5e3kb", 625_000)]
)
def test_sizes_are_bytes_of_single_precision(text: str, count: int) -> None:
    assert run.parse_size(text) == count


@pytest.mark.parametrize("text", ["", "3", "-4KB", "4TBs", "KB", "1..2MB", "nan"])
def test_what_is_no_size_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="must be at least 4 bytes"):
        run.parse_size(text)


def test_resnet50_has_the_shapes_of_the_paper() -> None:
    shapes = run.resnet50_shapes()
    assert len(shapes) == 161
    assert sum(shape.numel() for shape in shapes) == 25_557_032
    assert sum(len(shape) == 4 for shape in shapes) == 53


def test_ratios_are_taken_turn_by_turn() -> None:
    """A machine that slows down for all alike changes no ratio."""
    baseline = Timing("MPI allreduce", [1.0, 10.0, 2.0])
    assert Timing("gossip", [0.5, 5.0, 1.0]).ratio(baseline) == 0.5
    assert baseline.median == 2.0
    assert Timing("gossip", [1.0, 2.0, 3.0, 4.0, 5.0]).quartiles() == (2.0, 4.0)
    assert Timing("gossip", [1.0]).quartiles() == (1.0, 1.0)


def results() -> list[Result]:
    def timings(factor: float) -> list[Timing]:
        return [
            Timing("memory copy", [0.1 * factor] * 5),
            Timing("Horovod allreduce", [1.0 * factor] * 5),
            Timing("gossip ring, messages", [0.4 * factor] * 5, bytes=2e6 * factor, messages=34, neighbors=2),
        ]

    return [
        Result("1 MB", 1_000_000, timings(1)),
        Result("10 MB", 10_000_000, timings(10)),
        Result("step", None, timings(3)),
    ]


def test_the_baseline_is_horovod_where_it_is_installed() -> None:
    assert results()[0].baseline.name == "Horovod allreduce"
    assert (
        Result("", 1, [Timing("no communication", [1.0]), Timing("gossip", [1.0])]).baseline.name == "no communication"
    )


def test_theory_counts_bytes_and_neighbors() -> None:
    config, result = BenchConfig(bandwidth=1e7, latency=0.005), results()[0]
    assert output.theoretical_seconds(config, result.timings[2]) == pytest.approx(2e6 / 1e7 + 2 * 0.005)
    assert output.theoretical_seconds(config, result.timings[0]) is None
    assert output.theoretical_seconds(BenchConfig(), result.timings[2]) is None


def test_the_table_has_milliseconds_and_ratios() -> None:
    table = output.table(BenchConfig(), results()[0], 4)
    assert "1 MB, 4 ranks, 5 turns" in str(table.title)
    cells = [list(map(str, column.cells)) for column in table.columns]
    assert cells[1] == ["100", "1000", "400"]
    assert cells[3] == ["0.100", "1.000", "0.400"]


def test_the_plot_is_drawn(tmp_path: Path) -> None:
    assert output.draw(results(), 4, tmp_path / "a.png").read_bytes().startswith(b"\x89PNG")
    assert output.draw(results()[2:], 4, tmp_path / "b.png").read_bytes().startswith(b"\x89PNG")


def test_exchanges_have_titles_and_shapes() -> None:
    exchanges = check(BenchConfig(sizes=["4KB"], shapes=["resnet50"]), 4)
    assert [title for title, _ in exchanges] == ["4 KB", "resnet50's parameters"]
    assert exchanges[0][1] == [torch.Size([1000])]


def test_parameters_cannot_be_exchanged_in_four_bits() -> None:
    with pytest.raises(ValueError, match="int4"):
        check(BenchConfig(compressions=["int4"]), 2)
