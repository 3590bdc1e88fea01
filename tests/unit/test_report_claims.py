"""The report's answers to the claims of both papers, on runs with planted results."""

from itertools import pairwise

import numpy as np
import pytest
import scipy.stats
from run_folders import change_records, write_run

from hvd_gossip.cli.main import main
from hvd_gossip.dbench.report import claims, connections, final_scores, groups, page, scaling
from hvd_gossip.utils import plotting

NEIGHBORS = {"ring": 2, "torus": 4, "ada": 8, "allreduce": 16, "random_ring": 2, "exponential": 5}
FIRST_PAPER = ("ring", "torus", "ada", "allreduce")


def plant(folder, results, n=17, seeds=2, noise=0.01, metric="accuracy", **config):
    """Write runs whose seeds lie around the results. The dispersion halves when the neighbors double."""
    for name, result in results.items():
        method = {"algorithm": name} if name == "allreduce" else {"graph": name}
        for seed in range(seeds):
            value = result + noise * (2 * seed - seeds + 1)
            value = value / 100 if metric == "accuracy" else 200 - value
            run = folder / f"{name}-{n}-{seed}-{'-'.join(config)}"
            write_run(run, [value], None, metric, n=n, seed=seed, **method, **config)
            k = NEIGHBORS[name]
            sent = 2 if name == "allreduce" else k
            change_records(run, neighbors_per_step=[k], bytes_per_step=[sent], dispersion=[{"gini": 0.1 / k}])


def answers(folder, paper=claims.DBENCH):
    return [claim for claim in claims.answers(groups.load([folder])) if claim.paper == paper]


@pytest.mark.parametrize(("metric", "sign"), [("accuracy", 1), ("perplexity", -1)])
def test_planted_effects_are_found(tmp_path, metric, sign):
    plant(tmp_path, dict.fromkeys(FIRST_PAPER, 90), n=10, metric=metric)
    plant(tmp_path, {"ring": 80, "torus": 82, "ada": 84, "allreduce": 86}, metric=metric)
    found = answers(tmp_path)
    assert [claim.verdict for claim in found] == ["reproduced"] * 3 + ["not reproduced"]
    assert [sign * claim.effect.value for claim in found] == pytest.approx([-8, 2, -2, -2])
    assert "Of 6 pairs of implementations, 6 are clearly in the claimed order" in found[1].evidence
    assert "at 4.0 times the bytes" in found[3].evidence
    assert all("All take 10 steps" in claim.text for claim in found)


def test_opposite_effects_get_opposite_verdicts(tmp_path):
    plant(tmp_path, dict.fromkeys(FIRST_PAPER, 70), n=10)
    plant(tmp_path, {"ring": 86, "torus": 84, "ada": 82, "allreduce": 80})
    assert [claim.verdict for claim in answers(tmp_path)] == ["not reproduced"] * 3 + ["reproduced"]


@pytest.mark.parametrize("seeds", [{"seeds": 1}, {"noise": 0}, {"noise": 5}])
def test_nothing_follows_from_an_unknown_or_large_spread(tmp_path, seeds):
    plant(tmp_path, {"ring": 80, "torus": 82, "ada": 84, "allreduce": 86}, **seeds)
    assert [claim.verdict for claim in answers(tmp_path)] == ["inconclusive"] * 3


@pytest.mark.parametrize("algorithm", ["delayed", "dpsgd:correct_momentum=true"])
def test_an_unstable_method_outside_the_claims_changes_no_verdict(tmp_path, algorithm):
    plant(tmp_path, {"ring": 80, "torus": 82, "ada": 84, "allreduce": 86})
    expected = answers(tmp_path)
    plant(tmp_path, {"ring": 60}, noise=10, algorithm=algorithm)
    for claim, before in zip(answers(tmp_path), expected, strict=True):
        assert (claim.verdict, claim.effect.value) == (before.verdict, before.effect.value)
        # There is one more implementation to allow for.
        assert claim.effect.half_width < 1.1 * before.effect.half_width


@pytest.mark.parametrize(("order", "count"), [("atc", 1), ("awc", 2)])
def test_the_complete_graph_repeats_allreduce_only_if_it_averages_last(tmp_path, order, count):
    plant(tmp_path, {"allreduce": 86})
    run = write_run(tmp_path / order, [0.8], None, n=17, graph="complete", algorithm=f"dpsgd:order={order}")
    change_records(run, neighbors_per_step=[16])
    assert len(connections.distinct(groups.load([tmp_path]).groups)) == count


def test_a_single_replica_says_nothing_about_ada(tmp_path):
    plant(tmp_path, {"ada": 86, "allreduce": 86}, n=1)
    for run in tmp_path.iterdir():
        change_records(run, bytes_per_step=[0])
    assert answers(tmp_path) == []


def test_one_outlier_makes_no_trend(tmp_path):
    plant(tmp_path, {"ring": 10, "torus": 86, "ada": 85, "allreduce": 84})
    claim = answers(tmp_path)[0]
    assert claim.verdict == "inconclusive"
    assert "The effect rests on 'dpsgd, ring'; without it, it is -1.00 ± " in claim.evidence


def test_the_interval_of_a_trend_includes_the_lack_of_fit(tmp_path):
    finals = {"ring": 60, "torus": 80, "ada": 84, "allreduce": 85}
    plant(tmp_path, finals)
    claim = answers(tmp_path)[0]
    line = scipy.stats.linregress([1, 2, 3, 4], list(finals.values()))
    assert (claim.effect.value, claim.effect.half_width) == pytest.approx((line.slope, 4.3027 * line.stderr), rel=1e-4)
    assert claim.verdict == "partly reproduced"


def test_a_loss_with_scale_that_rests_on_one_graph_is_inconclusive(tmp_path):
    plant(tmp_path, {"ring": 90, "torus": 90}, n=10)
    plant(tmp_path, {"ring": 60, "torus": 90})
    (claim,) = answers(tmp_path)
    assert claim.verdict == "inconclusive" and "rests on 'dpsgd, ring'" in claim.evidence


@pytest.mark.parametrize(
    ("allreduce", "steps", "outcome"),
    [
        (90, 10, "reproduced"),
        (90, 5, "reproduced, but the larger scale takes only 50 % of the steps"),
        (80, 10, "reproduced, but allreduce loses as much"),
        (75, 5, "reproduced, but allreduce loses as much, and the larger scale takes only 50 % of the steps"),
    ],
)
def test_a_loss_with_scale_names_what_else_explains_it(tmp_path, allreduce, steps, outcome):
    plant(tmp_path, {"ring": 90, "allreduce": 90}, n=10)
    plant(tmp_path, {"ring": 80, "allreduce": allreduce}, n=20)
    for run in tmp_path.glob("*-20-*"):
        change_records(run, step=[steps])
    (claim,) = answers(tmp_path)
    assert claim.headline == f"More replicas give a worse model: {outcome}"


def test_what_the_verdicts_share_is_said_once(tmp_path):
    plant(tmp_path, dict.fromkeys(FIRST_PAPER, 90), n=10)
    plant(tmp_path, {"ring": 80, "torus": 82, "ada": 84, "allreduce": 86})
    for run in tmp_path.glob("*-10-*"):
        change_records(run, step=[20])
    found, shared = claims.with_shared_conditions(answers(tmp_path))
    assert [claim.conditions for claim in found] == [["These runs also differ in steps (10 to 20)."], [], [], []]
    assert "unless it says otherwise: " in shared and "All take 10 steps." in shared and "no tuning" in shared


def test_the_second_paper_has_three_claims(tmp_path):
    plant(tmp_path, {"ring": 70, "random_ring": 82, "exponential": 80.5, "allreduce": 86})
    plant(tmp_path, {"ring": 85.9}, algorithm="delay_by_one")
    plant(tmp_path, {"torus": 50}, algorithm="delayed:average=global")
    found = {claim.statement: claim for claim in answers(tmp_path, claims.SPECTRAL_GAP)}
    assert {statement: claim.verdict for statement, claim in found.items()} == {
        "A random ring beats a fixed one": "reproduced",
        "A larger spectral gap gives a better model": "reproduced",
        "Delay-by-one loses no accuracy": "reproduced",
        "Delay-by-one with stale gradients loses no accuracy": "not reproduced",
    }
    assert found["A random ring beats a fixed one"].effect.value == pytest.approx(12)


def test_a_claim_has_the_interval_of_the_table(tmp_path):
    plant(tmp_path, {"ring": 80, "torus": 82, "ada": 84, "allreduce": 86}, noise=0.3)
    (row,) = (row for row in final_scores.numbers(groups.load([tmp_path])) if "ada" in row["implementation"])
    assert answers(tmp_path)[-1].effect.interval == (row["difference"], row["low"], row["high"])


def test_a_method_that_diverges_does_not_match_allreduce(tmp_path):
    plant(tmp_path, {"ada": 86, "allreduce": 86})
    change_records(tmp_path / "ada-17-0-", accuracy=[None], diverged=[True])
    (claim,) = answers(tmp_path)
    assert claim.verdict == "not reproduced" and "diverged" in claim.evidence


@pytest.mark.parametrize("other", [{"algorithm": "delayed"}, {"model": "mlp"}, {"epochs": 2}])
def test_other_algorithms_models_and_unfinished_runs_are_no_evidence(tmp_path, other):
    plant(tmp_path, {"ring": 80, "allreduce": 86})
    plant(tmp_path, {"torus": 82}, **other)
    assert answers(tmp_path) == []


def test_the_terminal_and_the_page_show_the_claims(tmp_path, capsys):
    plant(tmp_path, {"ada": 84, "allreduce": 86}, noise=0.1)
    main(["report", str(tmp_path)])
    assert "- Ada matches centralized training: not reproduced. With 17 replicas" in capsys.readouterr().out
    data = groups.load([tmp_path])
    assert "by -2.00 ± 0.61 points." in page.render(data, [claims.plot(data)], {})
    assert connections.plot(data).figure.axes[0].get_xscale() == "log"


def test_the_noisiest_point_has_a_bar_at_its_true_scale(tmp_path):
    plant(tmp_path, {"ring": 50}, noise=30)
    plant(tmp_path, {"ring": 55}, n=34)
    (axis,) = scaling.plot_metric(groups.load([tmp_path])).figure.axes
    np.testing.assert_allclose(axis.collections[0].get_segments()[0], [[17, 20], [17, 80]])
    assert [list(line.get_xdata()) for line in axis.lines] == [[17, 34]]


@pytest.mark.parametrize(("ring", "answer"), [(70, "no"), (85.5, "inconclusive"), (85.9, "yes"), (90, "no")])
def test_a_difference_beyond_the_margin_is_not_equivalent(tmp_path, ring, answer):
    plant(tmp_path, {"allreduce": 86}, seeds=4)
    plant(tmp_path, {"ring": ring}, seeds=4, noise=0.03)
    (row,) = final_scores.numbers(groups.load([tmp_path]))
    assert row["equivalent"] == answer


def test_the_points_of_many_implementations_look_different(tmp_path):
    for k in range(2, 24, 2):
        write_run(tmp_path / str(k), [0.8], None, n=32, graph=f"ring_lattice:k={k}")
    _, axes = plotting.grid(1, 1)
    claims.draw_trend(axes[0, 0], groups.load([tmp_path]).groups, connections.NEIGHBORS)
    assert len({line.get_color() for line in axes[0, 0].lines}) == 11


@pytest.mark.parametrize("ratio", [1.35, 2.5, 4, 8, 30])
def test_the_labels_of_small_dispersions_do_not_overlap(ratio):
    figure, axes = plotting.grid(1, 1)
    axis = axes[0, 0]
    axis.semilogx([0.0021, 0.0021 * ratio], [80, 85])
    plotting.label_axis(axis, "accuracy", connections.GINI)
    figure.draw_without_rendering()
    low, high = axis.get_xlim()
    boxes = [label.get_window_extent() for label in axis.get_xticklabels() if low <= label.get_position()[0] <= high]
    assert len(boxes) >= 2
    assert all(left.x1 < right.x0 for left, right in pairwise(boxes))
