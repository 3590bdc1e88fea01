"""Old names of attributes and methods, for callers and for subclasses that define them.

They are descriptors beside today's names, which therefore cost what they did. A subclass that defines any of today's
names was written for today, and the old words are its own.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

from hvd_gossip.compat.api import OVERLAP_METHODS
from hvd_gossip.compat.warning import warn_renamed

__all__ = ["add_aliases", "keep_old_start"]

Method = TypeVar("Method", bound=Callable[..., Any])


def keep_old_start(start: Method) -> Method:
    """Let a mixer's `start` ignore plain buffers: they were a hint that a call of `mix` would follow."""

    @functools.wraps(start)
    def method(mixer: Any, *args: Any, **kwargs: Any) -> Any:
        if "average" in kwargs or (args and hasattr(args[0], "is_global")):
            return start(mixer, *args, **kwargs)
        warn_renamed("start(buffers) of a mixer", "start(Average(buffers)), which returns a Work")
        return False

    return cast("Method", method)


class Alias:
    """The old name of a method or property; an instance may keep something else under it."""

    def __init__(self, base: type, old: str, new: str) -> None:
        self.base, self.old, self.new, self.advice = base, old, new, new

    def warn(self) -> None:
        warn_renamed(f"{self.old} of {self.base.__name__}", self.advice)

    def read(self, instance: Any, owner: type) -> Any:
        if self.new in OVERLAP_METHODS.values() and not hasattr(owner, self.new):
            return lambda *args, **kwargs: False
        return inherited(instance, owner, self.new)

    def __get__(self, instance: Any, owner: type) -> Any:
        if instance is not None:
            self.warn()
            return self.read(instance, owner)
        if self.old in inspect.get_annotations(owner):
            raise AttributeError(self.old)  # A dataclass would take the alias for the default of its own field.
        # Tools list the members of classes: they get no warning, and no docstring to put into the manual.
        value = self.read(None, owner)
        if isinstance(value, property):
            return property(lambda instance: value.__get__(instance))
        return (lambda *args, **kwargs: value(*args, **kwargs)) if inspect.isfunction(value) else value


class WritableAlias(Alias):
    """The old name of a plain attribute."""

    def __set__(self, instance: Any, value: Any) -> None:
        self.warn()
        setattr(instance, self.new, value)


class Flag(Alias):
    """The old name of `group.field` or `not group.field`, where the group is a frozen dataclass."""

    def __init__(self, base: type, old: str, new: str) -> None:
        group, self.field = new.removeprefix("not ").split(".")
        super().__init__(base, old, group)
        self.advice, self.is_negated = new, new.startswith("not ")

    def read(self, instance: Any, owner: type) -> bool:
        return getattr(inherited(instance, owner, self.new), self.field) != self.is_negated

    def written(self, group: Any, value: Any) -> Any:
        return dataclasses.replace(group, **{self.field: bool(value) != self.is_negated})

    def __get__(self, instance: Any, owner: type) -> Any:
        own = getattr(instance, "__dict__", {})
        return own[self.old] if self.old in own else super().__get__(instance, owner)

    def __set__(self, instance: Any, value: Any) -> None:
        vars(instance)[self.old] = value
        if isinstance(value, bool) and not uses_new_names(type(instance), self.base):
            self.warn()
            vars(instance)[self.new] = self.written(inherited(instance, type(instance), self.new), value)


class Override:
    """Today's name in a subclass that has defined the old one."""

    def __init__(self, aliases: list[Any]) -> None:
        self.aliases, self.new = aliases, aliases[0].new

    def __get__(self, instance: Any, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self.aliases[0].old)


class FlagOverride(Override):
    """A group in a subclass that has defined flags of it."""

    def __get__(self, instance: Any, owner: type) -> Any:
        group = inherited(instance, owner, self.new)
        for flag in self.aliases:
            group = flag.written(group, getattr(owner if instance is None else instance, flag.old))
        return group

    def __set__(self, instance: Any, value: Any) -> None:
        vars(instance)[self.new] = value


def inherited(instance: Any, owner: type, name: str) -> Any:
    """Return an attribute as it is without any `Override`, which would send `super().old()` back to its caller."""
    if name in getattr(instance, "__dict__", ()):
        return vars(instance)[name]
    for members in map(vars, owner.__mro__):
        if name in members and not isinstance(value := members[name], Override):
            return value.__get__(instance, owner) if hasattr(value, "__get__") else value
    raise AttributeError(f"{owner.__name__!r} object has no attribute {name!r}")


def add_aliases(base: Any, names: Mapping[str, str], flags: Mapping[str, str]) -> None:
    """Give a class its old names, and make its future subclasses count that define them."""
    fields = getattr(base, "__dataclass_fields__", ())
    for old, new in names.items():
        is_method = new not in fields and hasattr(getattr(base, new, None), "__get__")
        setattr(base, old, (Alias if is_method or old in OVERLAP_METHODS else WritableAlias)(base, old, new))
    for old, new in flags.items():
        setattr(base, old, Flag(base, old, new))

    def init_subclass(subclass: Any, /, **options: Any) -> None:
        super(base, subclass).__init_subclass__(**options)
        if is_users(subclass) and not uses_new_names(subclass, base):
            add_overrides(subclass, base)

    def unpickle(instance: Any, state: dict[str, Any]) -> None:
        vars(instance).update({names.get(name, name): value for name, value in state.items()})

    base.__init_subclass__ = classmethod(init_subclass)
    if any(new in fields for new in names.values()):
        base.__setstate__ = unpickle


def aliases_of(base: type) -> list[Alias]:
    """Return the old names that a class was given."""
    return [member for member in vars(base).values() if isinstance(member, Alias)]


def is_users(kind: type) -> bool:
    """Return whether a class was written outside of this package."""
    return not kind.__module__.startswith("hvd_gossip.")


def uses_new_names(subclass: type, base: type) -> bool:
    """Return whether the user's part of a subclass defines a name that the old release did not have."""
    new = {alias.new for alias in aliases_of(base)}
    members = (member for kind in filter(is_users, subclass.__mro__) for member in vars(kind).items())
    return any(name in new and not isinstance(value, Override) for name, value in members)


def add_overrides(subclass: type, base: type) -> None:
    """Lead today's names to what a subclass defines under the old ones."""
    defined = [alias for alias in aliases_of(base) if overrides(inspect.getattr_static(subclass, alias.old), alias)]
    for alias in defined:
        alias.warn()
        kind = FlagOverride if isinstance(alias, Flag) else Override
        setattr(subclass, alias.new, kind([other for other in defined if other.new == alias.new]))


def overrides(member: Any, alias: Alias) -> bool:
    """Return whether a member can stand for the old one of its name, as `rounds = 3` cannot for a method."""
    original = getattr(alias.base, alias.new, None)
    if isinstance(member, Alias):
        return False
    if not inspect.isfunction(original):
        return not inspect.isfunction(member)
    try:
        inspect.signature(member.__get__(object())).bind(*list(inspect.signature(original).parameters)[1:])
    except (AttributeError, TypeError):
        return False
    return True
