"""What a report prints: ties, intervals, runs that are not comparable, progress, and the contents of the page."""

import json
import re

import pytest
from run_folders import change_records, write_experiment, write_run

from hvd_gossip.cli.main import main
from hvd_gossip.dbench import compare, execute, modelled_time, runs
from hvd_gossip.dbench.report import claims, final_scores, groups, page, summary, time_to_target


def study(folder, seconds):
    """Write runs with the seconds of an epoch, by graph and seed, and return the answer."""
    for graph, by_seed in seconds.items():
        for seed, value in enumerate(by_seed):
            run = write_run(folder / f"{graph}{seed}", replicas=None, graph=graph, seed=seed)
            change_records(run, seconds=(value, value))
    return time_to_target.sentences(groups.load([folder]))[0]


@pytest.mark.parametrize("times", [((1, 2, 3), (1.2, 1.9, 3.1)), ((2, 2), (2, 2)), ((1,), (2,))])
def test_a_tie_has_no_winner(tmp_path, times):
    answer = study(tmp_path, dict(zip(("ring", "torus"), times, strict=True)))
    assert answer.endswith(
        "cannot separate 'dpsgd, ring' and 'dpsgd, torus' in the time to accuracy 85 % (the target of the task)."
    )
    assert "soonest" not in answer


def test_a_tie_counts_the_seeds_of_all_its_members(tmp_path):
    assert ", 1 to 3 seeds cannot separate " in study(tmp_path, {"ring": (1, 2, 3), "torus": (2,)})


@pytest.mark.parametrize(
    ("metric", "best", "close", "far"), [("accuracy", (0.9, 0.91), 0.895, 0.6), ("perplexity", (30, 29), 30.5, 60)]
)
def test_a_single_seed_that_ends_far_behind_is_not_tied(tmp_path, capsys, metric, best, close, far):
    for graph, finals in {"complete": best, "torus": [close], "ring": [far]}.items():
        for seed, final in enumerate(finals):
            write_run(tmp_path / f"{graph}{seed}", (final,), None, metric, target=best[0], graph=graph, seed=seed)
    main(["recommend", "--runs", str(tmp_path)])
    answer, methods = capsys.readouterr().out.split("no clear winner")
    assert ", although 'dpsgd, torus' missed the target. " in answer
    assert "Missed the target: 'dpsgd, ring'." in answer
    assert "--graph torus" in methods and "--graph ring" not in methods


def test_a_tie_names_a_member_that_missed_the_target_with_one_seed(tmp_path):
    for graph, finals in {"complete": (0.86, 0.9), "ring": (0.84, 0.9)}.items():
        for seed, final in enumerate(finals):
            write_run(tmp_path / f"{graph}{seed}", (final,), None, graph=graph, seed=seed)
    answer = time_to_target.sentences(groups.load([tmp_path]))[0]
    assert ", although 'dpsgd, ring' missed the target with at least one seed." in answer


def plant(folder, finals, metric="accuracy", **options):
    """Write runs with their final metrics by graph and seed, and return the data of their report."""
    for graph, by_seed in finals.items():
        method = {"algorithm": graph} if graph == "allreduce" else {"graph": graph}
        for seed, final in enumerate(by_seed):
            write_run(folder / f"{graph}{seed}", (final,), None, metric, seed=seed, **method, **options)
    return groups.load([folder])


def test_unfinished_runs_that_are_far_behind_are_not_tied(tmp_path):
    data = plant(tmp_path, {"complete": (0.9, 0.91), "ring": (0.6, 0.61)}, epochs=5)
    assert "Not finished: 'dpsgd, ring'" in time_to_target.sentences(data)[0]


def test_the_report_opens_with_the_best_score_and_the_clear_differences(tmp_path):
    data = plant(tmp_path, {"allreduce": (0.9, 0.902), "torus": (0.899, 0.901), "ring": (0.72, 0.722)})
    assert final_scores.sentences(data) == [
        "With 4 replicas, allreduce (horovod) has the best final accuracy, 90.10 %, but the seeds cannot separate it "
        "from 'dpsgd, torus'. Clearly worse than allreduce (horovod), by 18.00 points: 'dpsgd, ring'. All take 10 "
        "steps. They share one learning rate, and the records show no tuning."
    ]
    assert [(row["difference"], row["verdict"]) for row in final_scores.table(data)] == [
        ("", "baseline"),
        ("-0.10 ± 0.59", "inconclusive"),
        ("-18.00 ± 0.59", "worse"),
    ]


def test_a_lower_perplexity_is_better(tmp_path):
    data = plant(tmp_path, {"allreduce": (30, 30.2), "ring": (20, 20.2)}, "perplexity")
    (text,) = final_scores.sentences(data)
    assert "'dpsgd, ring' has the best final perplexity, 20.1, and is clearly ahead of all others" in text
    assert "Clearly better than allreduce (horovod), by 10: 'dpsgd, ring'." in text


@pytest.mark.parametrize(
    ("unstable", "verdict"),
    [((0.33, 0.36), "worse"), ((0.31, 0.34, 0.38), "worse"), ((0.15, 0.53), "inconclusive, but worse with every seed")],
)
def test_a_method_that_ends_fifty_points_behind_is_called_worse(tmp_path, unstable, verdict):
    steady = {"allreduce": (0.85, 0.853), "torus": (0.83, 0.834), "star": (0.8, 0.803)}
    rows = final_scores.table(plant(tmp_path, steady | {"ring": unstable}))
    assert [row["verdict"] for row in rows[2:]] == ["worse", verdict]


def test_the_baseline_can_be_chosen(tmp_path, capsys):
    plant(tmp_path, {"allreduce": (0.9, 0.902), "ring": (0.72, 0.722)})
    main(["report", str(tmp_path), "--baseline", "dpsgd, ring"])
    assert "Clearly better than 'dpsgd, ring', by 18.00 points: allreduce (horovod)." in capsys.readouterr().out
    with pytest.raises(SystemExit):
        main(["report", str(tmp_path), "--baseline", "torus"])
    assert "--baseline must be one of 'allreduce (horovod)', 'dpsgd, ring', but got 'torus'" in capsys.readouterr().err


def test_a_verdict_names_what_else_differs_and_what_was_tuned(tmp_path):
    folder = write_experiment(tmp_path / "runs")
    for rate in (0.1, 0.2):
        write_run(folder / f"Ada-n4-s1-lr{rate}-tuning", lr={"base": rate}, data={"validation": 0.1})
    write_run(folder / "Ada-n4-s1-lr0.1", lr={"base": 0.1}, data={"batch_size": 8})
    write_run(folder / "D_ring-n4-s1", (0.5,), lr={"base": 0.1}, data={"batch_size": 32}, model="mlp")
    assert final_scores.sentences(groups.load([folder]))[0].endswith(
        "With one seed each, any difference may be due to chance. These runs also differ in steps (10 to 20), batch "
        "size (8 to 32) and model (D_ring). The learning rate was tuned on validation data only for Ada."
    )


def test_recommend_lists_all_methods_of_a_tie(tmp_path, capsys):
    study(tmp_path, {"ring": (1, 2, 3), "torus": (1.2, 1.9, 3.1)})
    main(["recommend", "--runs", str(tmp_path)])
    shown = capsys.readouterr().out
    assert "best for" not in shown
    _, methods = shown.split("no clear winner for 4 replicas")
    assert "--graph ring" in methods and "--graph torus" in methods


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"algorithm": "dpsgd", "compression": "none"}, "--graph ring --algorithm dpsgd"),
        ({"algorithm": "dpsgd", "fit_to_link": True}, "--graph ring --algorithm dpsgd --fit_to_link true"),
        ({"algorithm": "gossip", "graph": "auto", "compression": "none"}, "--algorithm gossip --compression none"),
    ],
)
def test_recommend_names_the_method_that_has_won(tmp_path, capsys, config, expected):
    write_run(tmp_path / "winner", **config)
    write_run(tmp_path / "loser", (0.1, 0.2), graph="torus")
    for seed, (good, bad) in enumerate(((0.91, 0.21), (0.92, 0.19)), start=7):
        write_run(tmp_path / f"winner{seed}", (0.8, good), seed=seed, **config)
        write_run(tmp_path / f"loser{seed}", (0.1, bad), seed=seed, graph="torus")
    main(["recommend", "--runs", str(tmp_path)])
    assert capsys.readouterr().out.endswith(f"best for 4 replicas: add {expected} to hvd-gossip train\n")


def test_a_clear_lead_has_one(tmp_path):
    answer = study(tmp_path, {"ring": (5, 10.1, 15), "torus": (1, 2, 3.01)})
    assert answer.startswith("With 4 replicas, 'dpsgd, torus' reaches accuracy 85 % (the target of the task) soonest")
    assert answer.endswith("Clearly slower: 'dpsgd, ring'.")


def test_the_answer_stays_short_with_many_implementations(tmp_path):
    answer = study(tmp_path, {f"ring_lattice:k={k}": (1, 2) for k in range(2, 20, 2)})
    assert "2 seeds cannot separate 9 implementations in the time" in answer


def test_several_tasks_are_named_with_their_metrics(tmp_path):
    write_run(tmp_path / "a")
    write_run(tmp_path / "b", (30, 20), metric="perplexity", task="characters")
    columns = {str(c.header): list(map(str, c.cells)) for c in compare.table(runs.read_all([tmp_path])[0]).columns}
    assert (columns["task"], columns["metric"]) == (["digits", "characters"], ["accuracy (%)", "perplexity"])


@pytest.mark.parametrize(
    ("second", "options", "text"),
    [
        ({"samples": 120, "digest": None}, {}, "120 samples in"),
        ({"digest": "b"}, {}, "100 other samples in"),
        ({"digest": None}, {}, None),
        ({"samples": 50}, {"data": {"fraction": 0.5}}, None),
    ],
)
def test_runs_whose_data_differ_are_named(tmp_path, second, options, text):
    for folder, task in ((write_run(tmp_path / "a"), {}), (write_run(tmp_path / "b", seed=2, **options), second)):
        about = json.loads((folder / "about.json").read_text())
        about["task"] |= {"digest": "a", **task}
        (folder / "about.json").write_text(json.dumps(about))
    notes = execute.data_notes(tmp_path)
    assert [note.endswith(f"{text} {tmp_path / 'b'}") for note in notes] == [True] * bool(text)
    assert set(notes) <= set(groups.load([tmp_path]).missing)


def test_the_bytes_between_nodes_are_shown_where_they_are_recorded(tmp_path):
    data = plant(tmp_path, {"allreduce": (0.9,), "ada": (0.8,)})
    assert "between nodes" not in final_scores.table(data)[0]
    assert final_scores.explanation(data).endswith("The records do not tell how many cross between nodes.")

    change_records(tmp_path / "ada0", inter_node_bytes_per_step=[2e4])
    data = groups.load([tmp_path])
    assert [row["between nodes"] for row in final_scores.table(data)] == ["", "20.0 kB"]
    assert final_scores.explanation(data).endswith("The records of allreduce (horovod) do not tell the latter.")

    change_records(tmp_path / "allreduce0", inter_node_bytes_per_step=[1e5])
    data = groups.load([tmp_path])
    assert "at 0.2 times the bytes between nodes" in claims.answers(data)[0].evidence
    assert [row["bytes between nodes"] for row in summary.run_rows(data)] == [2e4, 1e5]
    # The records say nothing about the nodes of another machine.
    for clock, known in (({"ranks_per_node": 2}, False), ({"link": "inter_node:bandwidth=1e9"}, True)):
        timed, _ = modelled_time.on_machine(data.runs, clock)
        assert ("between nodes" in final_scores.table(groups.gather(timed))[0]) == known


def test_names_stay_whole_and_stay_text_on_the_page(tmp_path):
    write_run(tmp_path / "run", task="CIFAR-10/100", graph="<b>mine", seed=1)
    text = page.render(groups.load([tmp_path]), [], {})
    assert "<h1>CIFAR-10/100: 4 replicas</h1>" in text
    assert '<td>dpsgd, &lt;b&gt;mine</td><td class="number">1</td>' in text and "<b>" not in text


@pytest.mark.slow
def test_the_page_shows_progress_and_links_every_section(tmp_path, capsys):
    main(["report", str(write_run(tmp_path / "run", replicas=None)), "--out", str(tmp_path / "out")])
    plots = len(list(tmp_path.glob("out/*.png")))
    assert len(re.findall(r"^plot \d+/\d+: ", capsys.readouterr().err, re.MULTILINE)) == plots
    text = (tmp_path / "out" / page.PAGE).read_text()
    assert ["contents", *re.findall(r'href="#(\w+)"', text)] == re.findall(r'<h2(?: id="(\w+)")?', text)
