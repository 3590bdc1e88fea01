"""The LaTeX tables of a report compile with any name, and fit the line."""

import shutil
import subprocess

import pytest
from run_folders import change_records, write_run

from hvd_gossip.dbench.report import groups, page
from hvd_gossip.dbench.report.table_files import latex_table, latex_text

DOCUMENT = r"""\documentclass{article}
\usepackage{booktabs,graphicx}
\begin{document}
%s
\end{document}
"""


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("λ=0.1 Ω", r"$\lambda$=0.1 $\Omega$"),
        ("größe", "größe"),
        ("环", r"\textbackslash{}u73af"),
        ("a\n\\input{b}", r"a \textbackslash{}input\{b\}"),
        ("--target", "-{}-target"),
    ],
)
def test_text_stays_text(text, expected):
    assert latex_text(text) == expected


@pytest.mark.skipif(not shutil.which("pdflatex"), reason="pdflatex is not installed")
@pytest.mark.usefixtures("blank_plots")
def test_the_tables_compile_and_fit_the_line(tmp_path):
    for number, graph in enumerate(["ring", "γ_mine:a=1%," + "long" * 30]):
        for seed in (1, 2):
            run = write_run(tmp_path / "runs" / f"{number}{seed}", (0.8, 0.9 + seed / 100), graph=graph, seed=seed)
            change_records(run, inter_node_bytes_per_step=(1e5, 1e5))
    page.write(groups.load([tmp_path / "runs"]), tmp_path)
    letters = [{"[name]": "".join(map(chr, range(start, start + 32)))} for start in range(0, 0x500, 32)]
    (tmp_path / "letters.tex").write_text(latex_table(letters[:20], "") + "\n" + latex_table(letters[20:], ""), "utf-8")
    tables = "\n".join(rf"\begin{{table}}\input{{{path.name}}}\end{{table}}" for path in tmp_path.glob("*.tex"))
    (tmp_path / "paper.tex").write_text(DOCUMENT % tables)
    job = subprocess.run(["pdflatex", "-halt-on-error", "paper"], cwd=tmp_path, capture_output=True, check=False)
    log = (tmp_path / "paper.log").read_text(errors="replace")
    assert job.returncode == 0, log
    assert r"Overfull \hbox" not in log and "Missing character" not in log
