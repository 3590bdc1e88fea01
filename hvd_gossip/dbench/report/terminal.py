"""The beginning of the report on a terminal."""

from __future__ import annotations

from itertools import groupby

from hvd_gossip.dbench.report import claims, final_scores, summary, time_to_target
from hvd_gossip.dbench.report.groups import ReportData
from hvd_gossip.utils.tables import print_table, terminal_table
from hvd_gossip.utils.terminal import printable

__all__ = ["print_answer"]


def print_answer(data: ReportData) -> None:
    """Print the final scores, the papers' claims and the time to accuracy, in the order of the page."""
    print(*map(printable, final_scores.sentences(data)), sep="\n")
    if len(data.runs) > 1 or data.failed:
        print_table(terminal_table(final_scores.table(data), wrapped=["verdict"]))
        print(printable(final_scores.explanation(data)), end="\n\n")
    answers, shared = claims.with_shared_conditions(claims.answers(data))
    for paper, found in groupby(answers, key=lambda claim: claim.paper):
        print(f"Claims of {paper}:")
        print(*(printable(f"- {claim.headline}. {claim.text}") for claim in found), sep="\n", end="\n\n")
    if shared:
        print(printable(shared), end="\n\n")
    print(*map(printable, time_to_target.sentences(data)), sep="\n")
    # With one seed each, the command prints a table of single runs instead.
    if len(data.runs) > len(data.groups):
        print_table(terminal_table(summary.ranking(data)))
