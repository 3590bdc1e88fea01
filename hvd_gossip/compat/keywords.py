"""Functions and constructors that also take their arguments under old names."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from functools import wraps
from inspect import Parameter, Signature, signature
from types import ModuleType
from typing import Any

from hvd_gossip.compat.api import POSITIONS
from hvd_gossip.compat.warning import warn_renamed

__all__ = ["accept_keywords", "accept_options"]


def accept_keywords(module: ModuleType, path: str, names: Mapping[str, str]) -> None:
    """Let a function, class or `Class.method` of a module take old keywords, and say so in its signature."""
    name, _, method = path.partition(".")
    target = getattr(module, name)
    wrapper = wrap(target, names, method or "__init__")
    wrapper.__signature__ = widened(signature(wrapper), names)
    if not isinstance(target, type):
        setattr(module, name, wrapper)


def accept_options(table: dict[str, Any], options: Mapping[str, Mapping[str, str]]) -> None:
    """Let the factories of a table take old keywords; signatures stay, for help and errors list options from them."""
    for name in table.keys() & options.keys():
        wrapper = wrap(table[name], options[name])
        if not isinstance(table[name], type):
            table[name] = wrapper


def wrap(target: Any, names: Mapping[str, str], method: str = "__init__") -> Any:
    """Replace a function, or a method of a class, where it is defined: that is where pickle looks for it."""
    owner, name = (target, method) if isinstance(target, type) else (sys.modules[target.__module__], target.__name__)
    function = getattr(owner, name)
    wrapper = translating(function, names, target)
    if hasattr(function, "__wrapped__"):
        function.__qualname__ += ".__wrapped__"  # A table still holds this one.
    setattr(owner, name, wrapper)
    return wrapper


def translating(function: Callable[..., Any], names: Mapping[str, str], target: Any) -> Callable[..., Any]:
    """Return a function that calls this one with today's arguments."""
    label, fields = target.__name__, getattr(target, "__dataclass_fields__", {}).keys()
    position, kind, order = POSITIONS.get(label, (sys.maxsize, object, ""))
    position += 1  # after self

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if kwargs:
            # dataclasses.replace passes every field beside the one that changes.
            kwargs = renamed(label, kwargs, names, replaces=bool(fields) and fields <= kwargs.keys())
        if len(args) > position and isinstance(args[position], kind):
            moved = order.split()[: len(args) - position]
            warn_renamed(f"each positional argument of {label} from {moved[0]} on", "a keyword")
            return function(*args[:position], **dict(zip(moved, args[position:], strict=True)), **kwargs)
        return function(*args, **kwargs)

    return call


def renamed(label: str, kwargs: dict[str, Any], names: Mapping[str, str], replaces: bool) -> dict[str, Any]:
    """Return keyword arguments under today's names.

    Raises:
        TypeError: an argument is given under both of its names.
    """
    for old, new in names.items():
        if old in kwargs:
            if new in kwargs and not replaces:
                raise TypeError(f"{label} got both {new} and its old name {old}. Pass only {new}.")
            warn_renamed(f"{old} of {label}", new)
            kwargs[new] = kwargs.pop(old)
    return kwargs


def widened(today: Signature, names: Mapping[str, str]) -> Signature:
    """Return a signature that old calls bind to; `...` marks what is required, under one name or the other."""
    parameters, may_lack = [], False
    for parameter in today.parameters.values():
        may_lack = may_lack or parameter.name in names.values()
        is_marked = may_lack and parameter.default is parameter.empty
        parameters.append(parameter.replace(default=...) if is_marked else parameter)
    return today.replace(parameters=[*parameters, Parameter("old_keywords", Parameter.VAR_KEYWORD)])
