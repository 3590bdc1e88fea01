"""Sphinx settings for the manual: `sphinx-build -W docs FOLDER`. Add `-t online` to link to other projects."""

from __future__ import annotations

import inspect
import os
import re
import sys
from pathlib import Path
from typing import Any

from docutils import nodes
from sphinx.application import Sphinx

sys.path.insert(0, str(Path(__file__).parent / "_extensions"))

import hvd_gossip

project = "hvd_gossip"
author = "The authors of hvd_gossip"
project_copyright = author
version = release = hvd_gossip.__version__

extensions = [
    "commands",
    "compatibility",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosectionlabel",
    "sphinx.ext.intersphinx",
    "sphinx.ext.mathjax",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
    "sphinx_copybutton",
]
autosectionlabel_prefix_document = True
suppress_warnings = ["autosectionlabel.changes"]  # every release has the same headings
default_role = "py:obj"
highlight_language = "text"  # most examples are commands and their output
smartquotes_action = "D"  # dashes alone: quoted values stay as they are typed
copybutton_exclude = ".linenos, .gp, .go"  # prompts and output of examples

add_module_names = False
autodoc_inherit_docstrings = False
autodoc_member_order = "bysource"
autodoc_mock_imports = ["accelerate", "lightning", "torchmetrics", "transformers"]  # extras, which take long to import
autodoc_preserve_defaults = True
napoleon_numpy_docstring = False
napoleon_custom_sections = [("Attributes", "params_style")]
python_maximum_signature_line_length = 100
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

# Links to other projects need their inventories from the internet, so only a published build has them.
if "online" in tags or os.environ.get("READTHEDOCS") == "True":  # noqa: F821 (Sphinx defines `tags`)
    intersphinx_mapping = {
        "python": ("https://docs.python.org/3", None),
        "torch": ("https://docs.pytorch.org/docs/stable", None),
        "numpy": ("https://numpy.org/doc/stable", None),
        "networkx": ("https://networkx.org/documentation/stable", None),
        "mpi4py": ("https://mpi4py.readthedocs.io/en/stable", None),
    }
    intersphinx_timeout = 30

html_theme = "furo"
html_title = "hvd_gossip"
html_static_path = ["_static"]
html_css_files = ["figures.css"]

PAGES = {"CHANGES": "changes", "CONTRIBUTING": "contributing", "README": "index", "containers/README": "containers"}
"""The pages that include files from outside of this folder, or take their place."""


def link_pages(app: Sphinx, path: Path, parent: str, content: list[str]) -> None:
    """Turn links between files, which code hosts follow, into links between pages."""

    def link(match: re.Match[str]) -> str:
        name = match[2].removeprefix("../").removeprefix("docs/")
        return f":doc:`{match[1]} </{PAGES.get(name, name)}>`"

    content[0] = re.sub(r"`([^`<]+?)\s+<(?!http)([^`>]+)\.rst>`__?", link, content[0])


def describe_page(app: Sphinx, page: str, template: str, context: dict[str, Any], document: nodes.document) -> None:
    """Give search engines and previews of links the title and the first paragraph of a page."""
    paragraph = next(iter(document.findall(nodes.paragraph)), None) if document else None
    if paragraph is not None:
        text = app.builder.templates.environment.filters["e"](" ".join(paragraph.astext().split())[:300])
        context["metatags"] += (
            f'<meta name="description" content="{text}">\n<meta property="og:description" content="{text}">\n'
            f'<meta property="og:title" content="{context["title"]}">\n'
        )


def shorten_signature(
    app: Sphinx, kind: str, name: str, value: Any, options: Any, signature: str | None, returns: str | None
) -> tuple[str | None, str | None]:
    """Give protocols no signature, and classes with functions as defaults one without types and defaults."""
    if kind == "class" and getattr(value, "_is_protocol", False):
        return "", returns
    if kind == "class" and "<" in (signature or ""):
        return f"({', '.join(inspect.signature(value).parameters)})", returns
    return signature, returns


def skip_unnamed_member(app: Sphinx, kind: str, name: str, value: Any, skip: bool, options: Any) -> bool | None:
    """Show only those members of a class that its page names, also inside `automodule`."""
    is_named = isinstance(options.members, list) and name in options.members
    return True if kind == "class" and not is_named else None


def hide_old_keywords(app: Sphinx, value: Any, is_bound: bool) -> None:
    """Show signatures as the source has them."""
    if "old_keywords" in str(getattr(value, "__signature__", "")):
        value.__signature__ = inspect.signature(value.__wrapped__)


def setup(app: Sphinx) -> None:
    """Connect the functions above."""
    app.connect("autodoc-before-process-signature", hide_old_keywords, priority=100)
    app.connect("autodoc-process-signature", shorten_signature)
    app.connect("autodoc-skip-member", skip_unnamed_member)
    app.connect("include-read", link_pages)
    app.connect("html-page-context", describe_page)
