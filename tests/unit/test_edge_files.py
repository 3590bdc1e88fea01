"""Files of edges give the graph of their clean twin, or a message with the line."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

from hvd_gossip import graphs
from hvd_gossip.utils import number_tables


def dense(graph: nx.Graph) -> np.ndarray:
    return graphs.from_networkx(graph).matrix().toarray()


def read(spec: str, n: int) -> np.ndarray:
    return graphs.schedule(spec, n)(0).matrix().toarray()


@pytest.fixture
def write_edges(tmp_path: Path) -> Any:
    """Write a file of these lines, and return its spec string."""

    def write(*lines: str) -> str:
        (tmp_path / "my graph.edges").write_text("\n".join(lines))
        return f"file:{tmp_path / 'my graph.edges'}"

    return write


@pytest.mark.parametrize(
    "lines",
    [
        ("0 1", "1 2"),
        ("# a path", "0,1", "", "1, 2  # the end"),
        ("0\t1", "2 1"),
        ("Path of 3 nodes", "Exported 2024-01-02,,", "", "source,target", "0,1", "1,2"),
        ("My graph", "source\ttarget", "0\t1", "1\t2"),
        ("% sym unweighted", "% 2 3 3", "0 1 % first", "// more", "1 2 // second", "; the end", "-- really"),
        ("source,target,weight", "0,1,", "1,2,"),
        ("0 1", "1 2", "2 1", "2 2"),
    ],
)
def test_a_file_has_one_edge_per_line(write_edges: Any, lines: tuple[str, ...]) -> None:
    np.testing.assert_allclose(graphs.schedule(write_edges(*lines), 3)(0).matrix().toarray(), dense(nx.path_graph(3)))


def test_a_third_column_is_the_weight(write_edges: Any) -> None:
    topology = graphs.schedule(write_edges("0 1 0.25"), 2)(0)
    np.testing.assert_allclose(topology.matrix().toarray(), [[0.75, 0.25], [0.25, 0.75]])


def test_options_of_a_file(write_edges: Any) -> None:
    path = write_edges("0 1", "1 2", "2 0").removeprefix("file:")
    topology = graphs.schedule(f"file:path={path},directed=true", 3)(0)
    np.testing.assert_allclose(topology.matrix().toarray(), dense(nx.DiGraph([(0, 1), (1, 2), (2, 0)])))
    lazy = graphs.schedule(f"file:path={path},weights=lazy", 3)(0)
    np.testing.assert_allclose(lazy.matrix().toarray(), (dense(nx.cycle_graph(3)) + np.eye(3)) / 2)


def test_an_edge_written_in_both_directions_is_one_edge(write_edges: Any) -> None:
    """Each line stands for both directions, so the second one adds nothing."""
    topology = graphs.schedule(write_edges("0 1 0.25", "1 0 0.25"), 2)(0)
    np.testing.assert_allclose(topology.matrix().toarray(), [[0.75, 0.25], [0.25, 0.75]])


@pytest.mark.parametrize("line", ["1 0 0.5", "0 1 0.5"])
def test_an_edge_with_two_weights_is_refused(write_edges: Any, line: str) -> None:
    with pytest.raises(ValueError, match="weight"):
        graphs.schedule(write_edges("0 1 0.25", line), 2)


def test_weights_on_some_lines_alone_are_refused(write_edges: Any) -> None:
    with pytest.raises(ValueError, match="an edge has no weight"):
        graphs.schedule(write_edges("0 1 0.25", "1 2"), 3)


@pytest.mark.parametrize(
    ("lines", "n", "message"),
    [
        (("0 1", "1"), 2, "line 2 is '1', expected SOURCE DESTINATION [WEIGHT]"),
        (("O 1", "0 1"), 2, "line 1 is 'O 1'"),
        (("0 1", "source target", "1 0"), 2, "line 2 is 'source target'"),
        (("0 1 25 %",), 2, "line 1 is '0 1 25 %'"),
        (("0 one",), 2, "line 1 is '0 one', expected SOURCE DESTINATION [WEIGHT]"),
        (("0 1 0.5 x",), 2, "line 1 is '0 1 0.5 x', expected SOURCE DESTINATION [WEIGHT]"),
        (("0 0.5",), 2, "line 1 is '0 0.5', expected SOURCE DESTINATION [WEIGHT] with integer ranks"),
        (("0 1 nan",), 2, "line 1 is '0 1 nan', expected a weight that is a finite number of at least 0"),
        (("0 1 -0.5",), 2, "line 1 is '0 1 -0.5', expected a weight"),
        (("1 2", "2 3", "never read"), 3, "line 2 is '2 3', but rank 3 does not exist. Ranks are numbered from 0"),
        (("0 1", "-1 1"), 3, "rank -1 does not exist"),
        (("1 2",), 3, "rank 0 is not connected, because it appears in no line"),
        (("0 1", "2 3"), 4, "is not connected: replicas 0 and 2 never exchange information"),
        ((",0,1", "0,0,1"), 2, "line 2 is '0,0,1', expected SOURCE DESTINATION [WEIGHT] in the same columns"),
        (("0,1", "#REF!,1"), 2, "line 2 is '#REF!,1'"),
        (("source,target,weight", "0,1,", "1,2,0.5"), 3, "an edge has no weight (line 2)"),
        (("id,a,b", "0,0,1"), 2, "line 1 is 'id,a,b'"),
        (("source,target", "0,0,1"), 2, "expected only the columns that line 1 names"),
        (("0 1 {'weight': sqrt(0.25)}",), 2, "line 1 is"),
        (("0 1 " + "{" * 5000,), 2, "line 1 is"),
        (("0 " * 6000,), 2, "line 1 is longer than the limit"),
        (
            ("0 1 0.25", "1 0 0.5"),
            2,
            "0.25 (line 1) and 0.5 (line 2). Each line is an undirected edge. Set directed=true",
        ),
        ((), 2, "the file has no edges"),
        (("0 1 0.9", "1 2 0.9"), 3, "incoming weights of replica 1 sum to 1.8, expected at most 1 (lines 1, 2)"),
    ],
)
def test_invalid_files_are_refused(write_edges: Any, lines: tuple[str, ...], n: int, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        graphs.schedule(write_edges(*lines), n)


def test_a_missing_or_binary_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "binary").write_bytes(b"\xff\xfe\x00")
    for name in ("nowhere", "binary"):
        with pytest.raises(ValueError, match=r"cannot be read|is not UTF-8 text"):
            graphs.schedule(f"file:{tmp_path / name}", 2)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("header", "line"),
    [
        ("", "{0:.18e} {1:.18e} 2.5e-01"),
        ("", '"{0}","{1}","0,25",,'),
        ("", "{0},{1} 0.25"),
        ("", "{0}\t{1}\t0,25"),
        ("sep=;", "{0};{1};0,25\r\n;;"),
        ("", "{0} {1} {{'weight': np.float64(0.25)}}"),
        ("", "{0} {1} {{'Weight': 0.25}}"),
        (",source,target,weight", "7,{0},{1},0.25"),
        ("\tSource node\tTarget node\tWeight", "7\t{0}\t{1}\t0.25"),
        ('"Weight" "To" "From"', "0.25 {1} {0}"),
    ],
)
def test_files_of_other_programs(tmp_path: Path, encoding: str, header: str, line: str) -> None:
    (tmp_path / "a").write_text("\r\n".join([header, *(line.format(i, (i + 1) % 3) for i in range(3))]), encoding)
    assert (4 * read(f"file:{tmp_path}/a,directed=true", 3)).tolist() == [[3, 0, 1], [1, 3, 0], [0, 1, 3]]


@pytest.mark.parametrize(
    "name", ["64", "1.10", "007", "true", "ring,n5", "a (1)", "(a)(b)", "a)", "~a", "a.gz", "a.bz2"]
)
def test_any_name_is_a_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.chdir(tmp_path)
    nx.write_edgelist(nx.cycle_graph(5), name)
    for spec in ("file:{}", "file:{},directed=false", "file:directed=false,path={}"):
        np.testing.assert_array_equal(read(spec.format(name), 5), dense(nx.cycle_graph(5)))


def test_a_path_that_looks_like_options_needs_parentheses(tmp_path: Path) -> None:
    (tmp_path / "pair,k=1").write_text("0 1")
    with pytest.raises(ValueError, match=re.escape("write file:path=(PATH)")):
        read(f"file:{tmp_path}/pair,k=1", 2)
    assert read(f"file:path=({tmp_path}/pair,k=1)", 2)[0, 1] == 0.5


def test_columns_that_are_not_read_are_named(write_edges: Any) -> None:
    with pytest.warns(UserWarning, match="line 1: ignoring the columns 'Id'"):
        assert read(write_edges("Source,Target,Id", "0,1,0"), 2)[0, 1] == 0.5


def test_a_directed_file_is_told_its_option(write_edges: Any) -> None:
    graph = graphs.exponential(8)
    spec = write_edges(*nx.generate_edgelist(graph.to_networkx()))
    with pytest.raises(ValueError, match=r"\)\. Each line is an undirected edge\. Set directed=true"):
        read(spec, 8)
    with pytest.warns(UserWarning, match="directed=true"):
        read(f"{spec},weights=metropolis", 8)
    np.testing.assert_array_equal(read(f"{spec},directed=true", 8), graph.matrix().toarray())


@pytest.mark.parametrize("weight", ["0.17", "0.167", "0.166667", "0.1666666716337204"])
def test_rounded_weights_are_their_fraction(write_edges: Any, weight: str) -> None:
    spec = write_edges(*(f"{i} {j} {weight}" for i in range(7) for j in range(i)))
    np.testing.assert_array_equal(read(spec, 7), (1 - np.eye(7)) / 6)


def test_weights_that_fit_are_kept_to_the_bit(write_edges: Any) -> None:
    """Checkpoints hold their fingerprint."""
    assert read(write_edges("0 1 0.333333", "1 2 0.333333"), 3)[1].tolist() == [0.333333, 1 - 0.666666, 0.333333]


@pytest.mark.parametrize("limit", ["MAX_BYTES", "MAX_LINES"])
def test_limits_come_before_any_line(write_edges: Any, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(number_tables, limit, 10)
    with pytest.raises(ValueError, match="exceeds the limit"):
        read(write_edges(*["0 9"] * 20), 2)


def test_attributes_that_are_not_read_are_named(write_edges: Any) -> None:
    with pytest.warns(UserWarning, match="line 1: ignoring the attributes 'color', 'w'"):
        assert read(write_edges("0 1 {'color': '#f00', 'w': 3, 'weight': 0.25}"), 2)[0, 1] == 0.25


@pytest.mark.parametrize("graph", [nx.path_graph(5), nx.cycle_graph(5), nx.complete_graph(5)])
@pytest.mark.parametrize(("header", "weight"), [("", ""), (",0,1", ""), ("", ",0.1")])
def test_the_index_of_pandas_is_named(write_edges: Any, graph: nx.Graph, header: str, weight: str) -> None:
    with pytest.raises(ValueError, match=r"line 2 .*index=False$"):
        read(write_edges(header, *(f"{k},{i},{j}{weight}" for k, (i, j) in enumerate(graph.edges))), 5)


def test_a_rule_does_not_hide_an_index(write_edges: Any) -> None:
    with pytest.warns(UserWarning, match="line 1 .*index=False"):
        read(write_edges("0,0,1", "1,0,2", "2,1,2") + ",weights=metropolis", 3)
