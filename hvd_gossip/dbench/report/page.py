"""The page of the report: one HTML file with all plots and tables, and PNG and CSV files beside it."""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined

from hvd_gossip import __version__
from hvd_gossip.dbench.report import (
    claims,
    connections,
    curves,
    dispersion,
    final_scores,
    scaling,
    single_plots,
    summary,
    time_to_target,
    times,
)
from hvd_gossip.dbench.report.groups import VARYING_OPTIONS, ReportData
from hvd_gossip.dbench.report.panel import Panel
from hvd_gossip.dbench.report.table_files import has_numbers, latex_table, write_csv
from hvd_gossip.train import config as configuration
from hvd_gossip.utils.plotting import to_image
from hvd_gossip.utils.tables import Rows, lines

__all__ = ["PAGE", "write"]

COMPARISONS = (
    scaling.plot_differences,
    scaling.plot_metric,
    curves.plot_costs,
    curves.plot_epochs,
    curves.plot_own_quantities,
    scaling.plot_time,
)
TRENDS = (
    connections.plot,
    connections.plot_epochs,
    dispersion.plot_averaging,
    dispersion.plot_depth,
    dispersion.plot_ranks,
)
"""The evidence on the papers' trends, which means little unless D-PSGD has run on several graphs."""
DETAILS = (dispersion.plot, curves.plot_feedback, curves.plot_neighbors, times.plot_step, times.plot_pace)
PAGE = "report.html"
ABSOLUTE_FOLDERS = re.compile(r"(?<![^\s=('\[])~?(/[^\s/]+)+/(?=[^\s/])")
"""The folders of an absolute path within a text."""


def write(
    data: ReportData, folder: Path, format: str = "png", progress: Callable[[str], None] = lambda text: None
) -> Path:
    """Write `report.html` with its plots and tables as PNG, CSV and LaTeX files, and return the path of the page.

    Args:
        data: the runs.
        folder: the folder for all files, which is created if it is missing.
        format: "svg" or "pdf" for each figure in such a file too, and for each of its plots alone.
        progress: called with a line for each plot before it is rendered.

    Raises:
        ValueError: the folder cannot be written.
    """
    tables = {
        "summary": summary.numbers(data),
        "significance": final_scores.numbers(data),
        "runs": summary.run_rows(data),
    }
    scores = f"The mean test score of the averaged model. {final_scores.explanation(data)}"
    printed = {
        "results": (final_scores.table(data), scores),
        "summary": (summary.table(data), "Means over seeds, with standard deviations in parentheses."),
        "time_to_target": (summary.ranking(data), " ".join(time_to_target.sentences(data))),
    }
    images: dict[str, bytes] = {}
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, rows in tables.items():
            write_csv(folder / f"{name}.csv", rows)
        for name, (rows, caption) in printed.items():
            (folder / f"{name}.tex").write_text(latex_table(rows, caption), encoding="utf-8")
        panels = draw_panels(data)
        for panel in panels:
            write_csv(folder / f"{panel.name}.csv", panel.rows)
            if not panel.figure:
                # An earlier report in this folder may have had the figure.
                for suffix in {"png", format}:
                    (folder / f"{panel.name}.{suffix}").unlink(missing_ok=True)
                if format != "png":
                    single_plots.write(panel, folder, format)
        panels = [panel for panel in panels if panel.figure]
        for number, panel in enumerate(panels, start=1):
            assert panel.figure
            progress(f"plot {number}/{len(panels)}: {panel.title}")
            images[panel.name] = to_image(panel.figure, dpi=110, margin=0.1)
            (folder / f"{panel.name}.png").write_bytes(images[panel.name])
            if format != "png":
                (folder / f"{panel.name}.{format}").write_bytes(to_image(panel.figure, format, margin=0.1))
                single_plots.write(panel, folder, format)
        (folder / PAGE).write_text(render(data, panels, images), encoding="utf-8", errors="backslashreplace")
    except OSError as error:
        raise ValueError(f"the report cannot be written to {folder}: {error}") from error
    return folder / PAGE


def draw_panels(data: ReportData) -> list[Panel]:
    """Return the panels in the order of the page. With a user's own methods, their comparison precedes the claims."""
    panels = [plot(data) for plot in COMPARISONS]
    has_own_methods = any(run.config.get("extension") for run in data.runs)
    panels.insert(len(panels) if has_own_methods else 1, claims.plot(data))
    trends = [plot(data) for plot in TRENDS]
    if not claims.can_show_trends(data):
        trends = [Panel.empty(panel.name, panel.rows) for panel in trends]
    return panels + trends + [plot(data) for plot in DETAILS]


def render(data: ReportData, panels: list[Panel], images: dict[str, bytes]) -> str:
    """Return the HTML text of the page, with the images inside it."""
    environment = Environment(
        loader=PackageLoader("hvd_gossip.dbench.report", "."), autoescape=True, undefined=StrictUndefined,
        trim_blocks=True, lstrip_blocks=True,
    )  # fmt: skip
    common, differing = configurations(data)
    answers, shared = claims.with_shared_conditions(claims.answers(data))
    encoded = {name: base64.b64encode(image).decode() for name, image in images.items()}
    root = os.path.commonpath([run.folder.absolute().parent for run in (*data.runs, *data.untuned)])

    def without_paths(value: Any) -> str:
        # A page is passed on to others, who should not see how its author's disk is laid out.
        return ABSOLUTE_FOLDERS.sub("", str(value).replace(f"{root}/", ""))

    environment.filters["without_paths"] = without_paths
    return environment.get_template("page.html.j2").render(
        lines=lines,
        has_numbers=has_numbers,
        title=without_paths(title(data)),
        facts=facts(data),
        answer=final_scores.sentences(data),
        results=final_scores.table(data),
        explanation=final_scores.explanation(data),
        claims=answers,
        shared_conditions=shared,
        times=time_to_target.sentences(data),
        ranking=summary.ranking(data),
        missing=data.missing,
        summary=summary.table(data),
        panels=[(panel, encoded.get(panel.name)) for panel in panels],
        decisions=curves.decisions(data),
        common=common,
        differing=[{name: without_paths(value) for name, value in row.items()} for row in differing],
        untuned=len(data.untuned),
        version=__version__,
    )


def title(data: ReportData) -> str:
    """Return the task, the model if all runs share it, and the numbers of replicas."""
    task = data.first_run.info["task"]["name"]
    model, *others = {run.config.get("model") for run in data.runs}
    subject = f"{model} on {task}" if model and not others else task
    return f"{subject}: {', '.join(f'{n:,}' for n in data.scales)} replicas"


def facts(data: ReportData) -> dict[str, str]:
    """Return what the page says about task, machine and versions, by name."""
    task, runs = data.first_run.info["task"], data.runs
    samples = f"{task['samples']:,}" if "samples" in task else "unknown number of"

    def values(name: str) -> str:
        return "; ".join(sorted({str(run.info.get(name, "not recorded")) for run in runs}))

    versions = [run.info.get("versions", {}) for run in runs]
    return {
        "task": f"{task['name']} ({samples} training samples; {task.get('source', '')})",
        "runs": f"{len(runs)} runs of {len({group.implementation for group in data.groups})} implementations",
        "parameters": ", ".join(f"{count:,}" for count in sorted({run.info.get("parameters", 0) for run in runs})),
        "trained by": ", ".join(sorted({"simulation" if run.info.get("simulated") else "ranks" for run in runs})),
        "machine": values("machine"),
        "dates": values("started"),
        **{
            name: ", ".join(sorted({str(of_run.get(name, "none")) for of_run in versions}))
            for name in dict.fromkeys(name for of_run in versions for name in of_run)
        },
    }


def configurations(data: ReportData) -> tuple[dict[str, Any], Rows]:
    """Return the options that all runs share, and a row for each group with those that differ."""
    options = [configuration.flat(group.runs[0].config) for group in data.groups]
    names = [name for name in options[0] if name not in VARYING_OPTIONS]
    differing = [name for name in names if len({str(values.get(name)) for values in options}) > 1]
    common = {name: options[0][name] for name in names if name not in differing}
    rows: Rows = [
        {"implementation": group.implementation, "n": group.n, **{name: values.get(name) for name in differing}}
        for group, values in zip(data.groups, options, strict=True)
    ]
    for row, group in zip(rows, data.groups, strict=True):
        if not group.runs[0].has_graph and "graph" in row:
            row["graph"] = "none"
    return common, rows if differing else []
