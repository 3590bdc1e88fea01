"""Files of times give the seconds of their clean twin, or a message with the line."""

from __future__ import annotations

from pathlib import Path

import pytest

from hvd_gossip.sim.compute_times import ComputeTimes, read_times


@pytest.mark.parametrize(
    "text",
    [
        "\ufeff0.1\r\n0.2\r\n\r\n",
        "seconds\n0.1\n0.2 # slow",
        "step time (s)\n0,1\n0,2",
        ",seconds\n0,0.1\n1,0.2",
        '"0.1";\n"0,2";',
        "0.1 0.2",
    ],
)
def test_files_of_other_programs(tmp_path: Path, text: str) -> None:
    (tmp_path / "times").write_text(text, encoding="utf-8")
    assert read_times(str(tmp_path / "times")).tolist() == [0.1, 0.2]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("seconds", "the file has no times"),
        ("seconds\n0.1s\n0.2", "line 2 is '0.1s', expected a finite number"),
        ("My run\nseconds\nN/A\nN/A\n0.2", "line 3 is 'N/A', expected a finite number"),
        ("0.1\n0", "line 2 is '0'"),
        ("nan\n0.1", "line 1 is 'nan'"),
        ("O.1\n0.1", "line 1 is 'O.1'"),
        ("1 0.1\n2 0.2", "line 1 .* require a header"),
        ("1,5", "line 1 .* require a header"),
        ("seconds\n1,250", "line 2"),
        ("time_ms\n100", "line 1 .* expected times in seconds"),
        ("steps/s\n10", "line 1 .* expected times in seconds"),
    ],
)
def test_mistakes_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, message: str) -> None:
    monkeypatch.chdir(tmp_path)
    Path("007").write_text(text)
    with pytest.raises(ValueError, match=f"path=007': {message}"):
        ComputeTimes(2, "trace:path=007")


def test_a_column_of_another_name_gives_a_warning(tmp_path: Path) -> None:
    (tmp_path / "times").write_text("Dauer\n2")
    with pytest.warns(UserWarning, match="line 1: 'Dauer' is read as seconds"):
        assert read_times(str(tmp_path / "times")).tolist() == [2]
