"""Every name of a release is there, and every call that its signature allowed still binds."""

from __future__ import annotations

import inspect
import json
import pkgutil
from importlib.util import find_spec
from pathlib import Path

import pytest

from hvd_gossip.algorithms import ALGORITHMS
from hvd_gossip.compat import api
from hvd_gossip.compat.aliases import find
from hvd_gossip.graphs import GRAPHS, old_names

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning")

FOLDER = Path(__file__).parents[1] / "released"
KEYWORDS = api.KEYWORDS | old_names.KEYWORDS


def check(path: str, thing, released: list | None) -> None:
    """Bind by today's names, so that `**old_keywords` hides nothing that the tables lack."""
    if released is None:
        return
    names = next((names for place, names in KEYWORDS.items() if find(place) is thing), {})
    parameters = [p for p in inspect.signature(thing).parameters.values() if p.name != "old_keywords"]
    today = inspect.Signature([p.replace(default=p.empty) if p.default is ... else p for p in parameters])
    old = [(names.get(name, name), kind, optional) for name, kind, optional in released if "VAR" not in kind]
    if any(name == "old_keywords" for name, _, _ in released):
        # Such a signature shows defaults for required arguments too, since they may be given under their old names.
        required = {name for name, p in today.parameters.items() if p.default is p.empty}
        old = [(name, kind, optional and name not in required) for name, kind, optional in old]
    leading = [None for _, kind, _ in old if kind == "POSITIONAL_ONLY"]
    named = {name: optional for name, kind, optional in old if kind != "POSITIONAL_ONLY"}
    try:
        today.bind(*leading, **named)
        today.bind(*leading, **{name: None for name, optional in named.items() if not optional})
    except TypeError as error:
        pytest.fail(f"{path}: {error}")
    order = [name for name, kind, _ in old if kind == "POSITIONAL_OR_KEYWORD"]
    now = [p.name for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD][: len(order)]
    position, _, moved = api.POSITIONS.get(path.rpartition(".")[2], (None, None, ""))
    assert order in (now, now[:position] + moved.split()), path


@pytest.mark.parametrize(
    "release", ["0c97a42", "502d5da", "d3c5e6e", "2d6ca6c", "095e0aa", "9260c89", "675540c", "6e1bc32"]
)
def test_released_calls_bind(release: str) -> None:
    released = json.loads((FOLDER / f"api_{release}.json").read_text())
    for path, arguments in released["api"].items():
        # A text stands for what had no object then either.
        if not isinstance(arguments, str) and (".lightning" not in path or find_spec("lightning")):
            check(path, pkgutil.resolve_name(path), arguments)
    for kind, table in {"graphs": GRAPHS, "algorithms": ALGORITHMS}.items():
        for name, arguments in released["specs"][kind].items():
            check(name, table[name], arguments)


def test_the_tables_name_what_exists() -> None:
    for place in (*api.NAMES.values(), *api.ATTRIBUTES, *old_names.NAMES.values(), *old_names.ATTRIBUTES):
        find(place)
    for place, names in KEYWORDS.items():
        assert {*names.values(), "old_keywords"} <= inspect.signature(find(place)).parameters.keys()
