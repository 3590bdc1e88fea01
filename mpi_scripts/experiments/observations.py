"""Examine the three observations of DBench on the runs of an experiment, and print tables.

    hvd-gossip dbench mpi_scripts/experiments/observations_12_24.yaml       # and 48, 96: 126 runs in all
    python mpi_scripts/experiments/observations.py runs/observations*/*/

1. Decentralized training loses accuracy as it scales up. 2. Accuracy is correlated with the number of connections.
3. Accuracy is sensitive to the dispersion of parameter tensors across replicas.

Source: Xie et al., Scaling Up Data Parallelism in Decentralized Deep Learning (2025), arXiv:2509.12213.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np

from hvd_gossip.dbench import statistics
from hvd_gossip.dbench.differences import differences
from hvd_gossip.dbench.report import connections, groups, significance, summary
from hvd_gossip.dbench.report.groups import ReportData
from hvd_gossip.dbench.runs import experiment_name


def print_metrics(data: ReportData) -> None:
    """Print what each implementation reaches at each scale with its best learning rate."""
    print("n     implementation   lr         averaged model   mean of replicas   Gini       neighbors")
    for n in data.scales:
        for group in data.groups_at(n):
            gini = np.mean([connections.gini(run) for run in group.runs])
            neighbors = np.mean([connections.neighbors(run) for run in group.runs])
            lr = groups.learning_rate(group.runs[0])
            metrics = f"{summary.mean_and_deviation(group):16} {summary.mean_and_deviation(group, '_mean'):18}"
            print(f"{n:<5} {group.implementation:16} {lr:<10g} {metrics} {gini:<10.4f} {neighbors:.2f}")


def print_scaling(data: ReportData) -> None:
    """Print the difference between the largest and the smallest scale, by seeds, with its interval."""
    first, last = data.scales[0], data.scales[-1]
    print(f"\nfrom n = {first} to n = {last}: difference of the averaged model, 95 % interval")
    smallest = {group.implementation: group for group in data.groups_at(first)}
    for group in data.groups_at(last):
        pair = group.metrics_by_seed(), smallest[group.implementation].metrics_by_seed()
        estimate, low, high = differences([pair])[0].test.interval
        print(f"{group.implementation:16} {estimate:+.2f} ({low:+.2f} to {high:+.2f})")


def print_significance(data: ReportData) -> None:
    """Print the differences from the centralized implementation, and whether they are significant."""
    rows = significance.table(data)
    print(f"\n{significance.explanation(data, rows)}")
    for row in rows:
        interval = row["paired interval"] or row["Welch's interval"]
        difference = f"{row['difference']} ({interval}), p {row['p']}: {row['significant']}"
        print(f"{row['n']:<5} {row['implementation']:16} {difference}")


def print_correlations(data: ReportData) -> None:
    """Print Kendall's tau of the metric with neighbors, spectral gap and dispersion, over decentralized runs."""
    print("\nKendall's tau of the averaged model's metric, decentralized runs, 95 % bootstrap interval")
    for n in data.scales:
        runs = [run for group in data.groups_at(n) if not group.centralized for run in group.runs]
        metrics = [run.final_metric() for run in runs]
        texts = []
        for name, (value, _) in connections.QUANTITIES.items():
            estimate, low, high = statistics.correlation([value(run) for run in runs], metrics)
            texts.append(f"{name} {estimate:+.2f} ({low:+.2f} to {high:+.2f})")
        print(f"n = {n:<4} {'; '.join(texts)}")


def print_learning_rates(data: ReportData) -> None:
    """Print the metric of the averaged model at all learning rates that were tried with the first seed."""
    runs = [*data.runs, *data.untuned]
    seed = min(run.config["seed"] for run in runs)
    print(f"\nseed {seed}, by learning rate of one replica")
    for n in data.scales:
        for name in dict.fromkeys(group.implementation for group in data.groups):
            tried = [
                run for run in runs if (run.config["n"], run.config["seed"], experiment_name(run)) == (n, seed, name)
            ]
            tried.sort(key=groups.learning_rate)
            texts = [f"{groups.learning_rate(run):g}: {run.final_metric():.2f}" for run in tried]
            print(f"{n:<5} {name:16} " + "  ".join(texts))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="+", type=Path, help="run folders")
    report_data = groups.load(parser.parse_args().runs)
    for print_part in (print_metrics, print_scaling, print_significance, print_correlations, print_learning_rates):
        print_part(report_data)
