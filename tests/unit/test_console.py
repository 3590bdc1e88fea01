"""Tables are complete on screens of any width."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from hvd_gossip.utils.tables import print_table, terminal_table

ROWS = [("ring", "0.05075", "two neighbors each"), ("one_peer_exponential", "0.20160", "one neighbor in a round")]


@pytest.mark.parametrize("width", [40, 50, 60, 80, 180])
def test_nothing_of_a_table_is_cut_off(width: int) -> None:
    rows = [dict(zip(("graph", "spectral gap", "reason"), row, strict=True)) for row in ROWS]
    table = terminal_table(rows, "graphs of 16 replicas", wrapped=["reason"])
    file = io.StringIO()
    print_table(table, Console(width=width, file=file))
    text = file.getvalue()
    assert max(map(len, text.splitlines())) <= width
    assert "…" not in text
    for word in " ".join(("graphs of 16 replicas graph spectral gap reason", *(" ".join(row) for row in ROWS))).split():
        assert word in text


def test_a_table_that_is_too_wide_has_as_many_rows_side_by_side_as_fit() -> None:
    rows = [{f"heading {column}": f"row {row}" for column in range(10)} for row in range(12)]
    file = io.StringIO()
    print_table(terminal_table(rows), Console(width=62, file=file))
    assert [line.count("row") for line in file.getvalue().splitlines() if "heading 0" in line] == [7, 5]


@pytest.mark.parametrize("width", [35, 180])
@pytest.mark.parametrize("name", ["a[ring].edges", "[/b]", "a:star:b", "a\x1b[2J", "caf\udce9"])
def test_names_are_shown_as_they_are(name: str, width: int) -> None:
    table, file = terminal_table([{f"{name}{column}": name for column in range(3)}], name, name), io.StringIO()
    print_table(table, Console(width=width, file=file))
    assert file.getvalue().count(ascii(name)[1:-1]) == 8
