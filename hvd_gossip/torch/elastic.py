"""Horovod's names for elastic training; each call says what takes its place here."""

from __future__ import annotations

from typing import Any, NoReturn

__all__ = ["ElasticSampler", "TorchState", "run"]


def refuse(name: str) -> NoReturn:
    """Raise an error that says what to do instead.

    Raises:
        NotImplementedError: always.
    """
    raise NotImplementedError(
        f"hvd.elastic.{name} requires Horovod's own launcher and is not supported. For fault tolerance, call "
        'hvd.init(on_failure="continue"), or replace dead ranks with hvd-gossip train --on_failure replace.'
    )


def run(func: Any) -> NoReturn:
    """Refuse Horovod's decorator of a training function that starts again when ranks come or go."""
    refuse("run")


class TorchState:
    """Refuses to be Horovod's copy of a model and an optimizer, from which ranks start again."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        refuse("TorchState")


class ElasticSampler:
    """Refuses to be Horovod's sampler that deals the samples anew when ranks come or go."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        refuse("ElasticSampler")
