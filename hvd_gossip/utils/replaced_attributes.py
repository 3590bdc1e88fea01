"""Temporary changes to the objects of a framework."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

__all__ = ["replacing"]


@contextmanager
def replacing(owner: object, name: str, value: object) -> Iterator[None]:
    """Give an object another value for an attribute or a method inside this context."""
    attributes = vars(owner)
    before = {name: attributes[name]} if name in attributes else {}
    attributes[name] = value
    try:
        yield
    finally:
        del attributes[name]
        attributes.update(before)
