"""The run folder: it belongs to one configuration, and one job at a time uses it."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import IO, Any

import yaml

from hvd_gossip.train import config as configuration
from hvd_gossip.train.checkpoint import check_format
from hvd_gossip.utils.files import write
from hvd_gossip.utils.yaml_files import read_mapping, values_of

__all__ = ["claim", "read_config"]

CONFIG = "config.yaml"
LOCK = ".lock"


def claim(folder: Path, values: dict[str, Any]) -> IO[str]:
    """Create the run folder, lock it, and save the configuration in it.

    Args:
        folder: the run folder; its parents are made too.
        values: the nested configuration of this run.

    Returns:
        The locked file; the lock lasts until it is closed or the process ends.

    Raises:
        ValueError: the folder cannot be made, is in use, or holds something else; it is left as it was.
    """
    path = folder / CONFIG
    if path.exists():
        check_same_run(path, values)
    elif folder.exists() and not folder.is_dir():
        raise ValueError(f"run folder {folder} is a file: choose another folder by --run")
    elif folder.is_dir() and any(not entry.name.startswith(".") for entry in folder.iterdir()):
        raise ValueError(f"{folder} is not empty and holds no run: choose another folder by --run")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        held = lock(folder)
        if not path.exists():
            write(path, yaml.safe_dump(values, sort_keys=False).encode())
    except OSError as error:
        raise ValueError(f"run folder {folder} cannot be used: {error}") from error
    return held


def lock(folder: Path) -> IO[str]:
    """Lock the folder against other jobs, where its file system has locks.

    Raises:
        ValueError: another job holds it.
    """
    # A link that somebody else has put there must not lead to another file.
    held = os.fdopen(os.open(folder / LOCK, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o666), "w")
    try:
        fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        held.close()
        raise ValueError(
            f"{folder} is in use by another job: wait for it, or choose another folder by --run"
        ) from error
    except OSError:
        # Some parallel file systems are mounted without locks.
        return held
    return held


def check_same_run(path: Path, new: dict[str, Any]) -> None:
    """Check that a run folder belongs to this configuration.

    Raises:
        ValueError: it does not; says what differs.
    """
    old = configuration.flat(read_config(path))
    if unknown := sorted(old.keys() - configuration.flat(new).keys() - set(configuration.RESUMABLE_OPTIONS)):
        raise ValueError(
            f"{path} has options that this release does not know ({', '.join(unknown)}): if a newer release has "
            "written it, upgrade hvd_gossip"
        )
    if different := configuration.differences(old, configuration.flat(new)):
        if old.get("n") != new["n"] and len(different) == 1:
            raise ValueError(
                f"{path.parent} is a run of {old.get('n')} replicas, got {new['n']}: start as many again, or add "
                f"--elastic true to go on with {new['n']}"
            )
        raise ValueError(
            f"{path.parent} holds another run ({'; '.join(different)}): choose another folder by --run; to go on from "
            f"its models, add --init_from {path.parent}, and --keep_epochs true if its epochs count"
        )


def read_config(path: Path) -> dict[str, Any]:
    """Return the nested configuration in the file of a run folder, with today's options.

    Raises:
        ValueError: the run is of a newer format, or the file is damaged.
    """
    check_format(path.parent / "checkpoints")
    try:
        values = values_of(read_mapping(path))
    except ValueError as error:
        raise ValueError(f"{path} is damaged ({error}): restore it, or choose another run folder") from error
    return configuration.unflatten(configuration.stored(configuration.flat(values)))
