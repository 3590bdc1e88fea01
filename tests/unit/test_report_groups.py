"""Groups of runs in a report: names, learning rates, spectral gaps and significant differences."""

from __future__ import annotations

import io
import json
from pathlib import Path

import numpy as np
import pytest
from rich.console import Console
from run_folders import change_records, write_experiment, write_run

from hvd_gossip.dbench import compare, tuning
from hvd_gossip.dbench.report import connections, curves, final_scores, groups, summary, time_to_target
from hvd_gossip.dbench.runs import read
from hvd_gossip.graphs import complete, ring_lattice, spectral_gap


def test_a_record_without_an_expected_metric_is_damaged(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"epoch 2 is damaged: accuracy missing"):
        read(write_run(tmp_path / "run", (0.5, None, 0.9)))


def test_a_run_given_twice_counts_once(tmp_path: Path) -> None:
    """Its path again, a copy, and another run has the same options and seed do not count as another seed."""
    run = write_run(tmp_path / "a")
    copy, less = write_run(tmp_path / "b"), write_run(tmp_path / "c", values=(0.1,), epochs=2)
    data = groups.load([less, run, run, copy, write_run(tmp_path / "d", seed=2)])
    assert [[run.folder.name for run in group.runs] for group in data.groups] == [["a", "d"]]
    messages = [text for text in data.missing if "has the same options and seed" in text]
    assert [text.split()[2] for text in messages] == [str(copy), str(less)]


def test_the_gap_of_ada_feedback_is_that_of_the_degree_it_chose(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "a", values=(0.5,) * 3, graph="ada_feedback:target=1,k0=12", n=24)
    for k in (4, 12, 23):
        run = read(change_records(folder, neighbors_per_step=(23, k, 2)))
        expected = ring_lattice(24, k) if k < 23 else complete(24)
        assert connections.spectral_gap(run) == pytest.approx(spectral_gap(expected))


@pytest.mark.parametrize("algorithm", ["local_sgd", "diloco", "delayed:average=global"])
def test_an_unused_graph_is_neither_named_nor_plotted(tmp_path: Path, algorithm: str) -> None:
    folder = write_run(tmp_path / "a", algorithm=algorithm, graph="ring")
    run = read(change_records(folder, neighbors_per_step=(0, 0)))
    assert run.label == algorithm
    assert np.isnan([connections.spectral_gap(run), connections.neighbors(run)]).all()


def test_unfinished_runs_are_marked_and_not_compared(tmp_path: Path) -> None:
    runs = [write_run(tmp_path / f"c{seed}", algorithm="allreduce", seed=seed) for seed in (1, 2)]
    runs += [write_run(tmp_path / f"r{seed}", values=(0.5,) * seed, seed=seed, epochs=2) for seed in (1, 2)]
    data = groups.load(runs)
    assert {row["seeds"] for row in summary.table(data)} == {"2", "2 (1 unfinished)"}
    assert final_scores.numbers(data) == []
    assert final_scores.sentences(data)[0].endswith("Not finished, and not compared: 'dpsgd, ring'.")


def test_the_gap_is_that_of_the_graph_used(tmp_path: Path) -> None:
    """Closed forms: 1 for complete graphs, `(2/3) (1 - cos(2 pi/n))` for a ring, one of groups where there are any."""
    runs = {
        "complete": write_run(tmp_path / "a", graph="complete", n=8),
        "ring of 8": write_run(tmp_path / "b", graph="ring", n=8),
        "ring of 4 groups": write_run(tmp_path / "c", graph="ring", n=8, group_size="2"),
        "allreduce": write_run(tmp_path / "d", graph="ring", n=8, algorithm="allreduce"),
    }
    gaps = {name: connections.spectral_gap(read(folder)) for name, folder in runs.items()}
    rings = {n: 2 / 3 * (1 - np.cos(2 * np.pi / n)) for n in (4, 8)}
    expected = {"complete": 1, "ring of 8": rings[8], "ring of 4 groups": rings[4], "allreduce": 1}
    assert gaps == pytest.approx(expected, abs=1e-9)


def test_a_falling_metric_reaches_its_target_from_above(tmp_path: Path) -> None:
    runs = [write_run(tmp_path / f"s{s}", values=(90.0, 40.0), metric="perplexity", target=50, seed=s) for s in (1, 2)]
    runs.append(write_run(tmp_path / "s3", values=(90.0, 60.0), metric="perplexity", target=50, seed=3))
    (line,) = summary.table(groups.gather(list(map(read, runs)), target=50))
    assert line["epochs to 50"] == "2 (2 of 3 seeds)"
    assert line["perplexity, averaged model"] == "46.67 (11.55)"


def test_the_answer_and_the_summary_have_the_same_target(tmp_path: Path) -> None:
    finals = (0.96, 0.97, 0.98)
    runs = [write_run(tmp_path / str(s), values=(0.5, final), target=0.97, seed=s) for s, final in enumerate(finals)]
    data = groups.load(runs)
    assert "accuracy 94 % (2 standard deviations worse than the worst seed of" in time_to_target.sentences(data)[0]
    for (line,) in (summary.table(data), summary.numbers(data)):
        assert float(line["epochs to 94 %"]) == 2
        assert not any("97" in name for name in line)


def test_runs_of_an_experiment_have_its_names_and_those_on_validation_samples_are_no_results(tmp_path: Path) -> None:
    folder = write_experiment(tmp_path / "experiment")
    tried, runs = [], []
    for name, best in (("D_ring", 0.2), ("Ada", 0.1)):
        for rate in (0.1, 0.2, 0.4):
            options = {"lr": {"base": rate}, "data": {"validation": 0.1}}
            tried.append(write_run(folder / f"{name}-n4-s1-lr{rate}-tuning", (1.0,), **options))
        for seed in (1, 2):
            runs.append(write_run(folder / f"{name}-n4-s{seed}-lr{best}", (0.9,), seed=seed, lr={"base": best}))
    data = groups.load(sorted([*tried, *runs]))
    assert [(group.implementation, group.final_metrics()) for group in data.groups] == [
        ("D_ring", [90.0, 90.0]),
        ("Ada", [90.0, 90.0]),
    ]
    assert [groups.learning_rate(run) for group in data.groups for run in group.runs] == [0.2, 0.2, 0.1, 0.1]
    assert sorted(run.folder for run in data.untuned) == sorted(tried)
    with pytest.raises(ValueError, match="Found 6 runs that tune the learning rate, but no final runs"):
        groups.load(tried)


def test_scales_share_the_warning_about_the_boundary_of_a_grid() -> None:
    rising = {tuning.Choice(0.1): 1.0, tuning.Choice(0.2): 2.0}
    (note,) = tuning.edge_notes(
        {("ring", 8): rising, ("ring", 16): rising, ("torus", 8): rising | {tuning.Choice(0.4): 1.0}}
    )
    assert note.startswith("ring at n = 8, 16: the best learning rate, 0.2, is the highest that was tried. Add 0.4 ")


def test_other_implementations_are_named_by_the_options_that_differ(tmp_path: Path) -> None:
    runs = [
        write_run(tmp_path / "a"),
        write_run(tmp_path / "b", compression="bf16"),
        write_run(tmp_path / "c", algorithm="allreduce"),
        write_run(tmp_path / "d", seed=2),
    ]
    data = groups.load(runs)
    seeds = {group.implementation: len(group.runs) for group in data.groups}
    assert seeds == {
        "dpsgd, ring (compression=none)": 2,
        "dpsgd, ring (compression=bf16)": 1,
        "allreduce (horovod) (compression=none)": 1,
    }


def test_significant_differences_are_marked(tmp_path: Path) -> None:
    accuracies = {
        "allreduce": (0.90, 0.94, 0.91, 0.92),
        "ring": (0.80, 0.841, 0.81, 0.821),
        "torus": (0.91, 0.90, 0.92, 0.94),
    }
    runs = [
        write_run(tmp_path / f"{name}{seed}", (value,), seed=seed, **options)
        for name, values in accuracies.items()
        for seed, value in enumerate(values)
        for options in [{"algorithm": name} if name == "allreduce" else {"graph": name}]
    ]
    data = groups.load(runs)
    ring, torus = final_scores.numbers(data)
    assert (ring["implementation"], ring["significant"], ring["test"]) == ("dpsgd, ring", "yes", "paired")
    assert (torus["implementation"], torus["significant"]) == ("dpsgd, torus", "no")
    assert (ring["difference"], torus["difference"]) == pytest.approx((-9.95, 0))
    assert "Differences are from allreduce (horovod)" in final_scores.explanation(data)


def test_nothing_to_report_and_several_tasks_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="no run can be read: there is no folder"):
        groups.load([tmp_path / "nothing"])
    runs = [write_run(tmp_path / "a"), write_run(tmp_path / "b", task="python_topics", metric="perplexity")]
    with pytest.raises(ValueError, match="covers one task, but got runs of digits, python_topics"):
        groups.load(runs)


def test_each_change_of_ada_feedback_is_listed(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "a", values=(0.5,) * 4, graph="ada_feedback:target=0.1")
    lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    for line, k in zip(lines, (4, 4, 2, 2), strict=True):
        line |= {"next_neighbors": k, "measured": 0.1 * k, "reason": f"because of {k}"}
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    decisions = curves.decisions(groups.load([folder]))
    assert [(row["after epoch"], row["neighbors"], row["reason"]) for row in decisions] == [
        (1, 4, "because of 4"),
        (3, 2, "because of 2"),
    ]


def test_bytes_are_the_mean_over_all_steps(tmp_path: Path) -> None:
    """A graph that thins out sends less in its last epoch than before."""
    folder = change_records(write_run(tmp_path / "a", values=(0.5,) * 3), bytes_per_step=(6e6, 2e6, 1e6))
    data = groups.load([folder])
    assert [row["bytes per step and replica"] for row in summary.table(data)] == ["3.00 MB"]
    console = Console(file=io.StringIO(), width=200)
    console.print(compare.table([read(folder)]))
    assert "3.00 MB" in console.file.getvalue()  # type: ignore[attr-defined]
