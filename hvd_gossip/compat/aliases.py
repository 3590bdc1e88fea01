"""Applies the tables of `api` to a module.

All of it happens at run time, so type checkers see today's names alone.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from importlib import import_module
from importlib.machinery import ModuleSpec
from operator import attrgetter
from types import ModuleType
from typing import Any

from hvd_gossip.compat import api, attributes, keywords
from hvd_gossip.compat.spellings import SPEC_NAMES, SPEC_OPTIONS
from hvd_gossip.compat.warning import warn_renamed

__all__ = ["TableWithOldKeys", "keep_old_names"]

ROOT = "hvd_gossip"
MODULES: dict[str, str] = {}
"""Moved modules by their full names. A package adds its entries when it is imported, which is before its modules."""


def keep_old_names(name: str, tables: ModuleType = api) -> None:
    """Make the old names of a module work. The module calls this function in its last line.

    Args:
        name: the full name of the module.
        tables: a module with tables like those of `api`.
    """
    module = sys.modules[name]
    short = name.partition(".")[2]
    MODULES.update({f"{ROOT}.{old}": f"{ROOT}.{new}" for old, new in tables.MODULES.items()})
    vars(module)["__getattr__"] = name_lookup(module, tables)
    if name == ROOT:
        sys.meta_path.insert(0, ModuleFinder())
    if short in tables.FACTORIES:
        keywords.accept_options(getattr(module, tables.FACTORIES[short]), SPEC_OPTIONS)
    for place, names in entries(tables.KEYWORDS, short):
        keywords.accept_keywords(module, place.partition(":")[2], names)
    for place, names in entries(tables.ATTRIBUTES, short):
        attributes.add_aliases(find(place), names, api.FLAGS.get(place, {}))
    for place, names in entries(tables.FUNCTIONS, short):
        for old, new in names.items():
            setattr(find(place), old, as_method(old, new))


def entries(table: Mapping[str, dict[str, str]], module: str) -> Iterator[tuple[str, dict[str, str]]]:
    """Return the entries of a table that belong to a module."""
    return ((place, names) for place, names in table.items() if place.startswith(f"{module}:"))


def find(place: str) -> Any:
    """Return the object at `module:attribute`."""
    module, _, path = place.partition(":")
    return attrgetter(path)(import_module(f"{ROOT}.{module}"))


def dotted(place: str) -> str:
    """Return a place as a program writes it."""
    return f"{ROOT}.{place.replace(':', '.')}"


def name_lookup(module: ModuleType, tables: ModuleType) -> Callable[[str], Any]:
    """Return a `__getattr__` for a module that knows its old names and then asks the module's own."""
    fallback = vars(module).get("__getattr__")

    def look_up(name: str) -> Any:
        old = f"{module.__name__}.{name}"
        if old in MODULES:
            return import_module(old)
        if new := tables.NAMES.get(f"{module.__name__.partition('.')[2]}:{name}"):
            warn_renamed(old, dotted(getattr(tables, "SUCCESSORS", {}).get(new, new)))
            return find(new)
        if fallback:
            return fallback(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    return look_up


def as_method(old: str, place: str) -> Callable[..., Any]:
    """Return a method that calls the function at a place."""

    def method(*args: Any, **kwargs: Any) -> Any:
        warn_renamed(f"the method {old}", f"the function {dotted(place)}")
        return find(place)(*args, **kwargs)

    method.__name__ = old
    return method


class ModuleFinder:
    """Imports a module that has moved, or one inside of it, as the very module that it is now."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        old = name if name in MODULES else name.rpartition(".")[0]
        # importlib.abc.Loader is no base class because it takes longer to import than this package.
        return ModuleSpec(name, self, loader_state=old) if old in MODULES else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: Any) -> None:
        old = module.__spec__.loader_state
        warn_renamed(old, MODULES[old])
        sys.modules[module.__name__] = import_module(module.__name__.replace(old, MODULES[old]))


class TableWithOldKeys(dict[str, Any]):
    """A dictionary that finds its entries under their old keys too, and lists today's alone."""

    def __missing__(self, key: str) -> Any:
        if key not in self:
            raise KeyError(key)
        warn_renamed(key, SPEC_NAMES[key])
        return self[SPEC_NAMES[key]]

    def __contains__(self, key: Any) -> bool:
        return super().__contains__(key) or super().__contains__(SPEC_NAMES.get(key))

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default  # noqa: SIM401
