"""versions.json: the versions of an experiment's extension that are equivalent for each of its implementations.

A run records checksums of whole files. This file tells which of them differ only in code that the run does not use.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.utils.files import digest, write

__all__ = ["Version", "checksum_of", "read", "save"]

FILE = "versions.json"
FORMAT = 1


class Version(NamedTuple):
    """The code with which an implementation is trained.

    Attributes:
        code: The checksum of the statements that it uses.
        extensions: The `checksum_of` each version of the extension that has these statements.
    """

    code: str
    extensions: list[str]


def checksum_of(files: Mapping[str, str]) -> str:
    """Return one checksum for the checksums of several files."""
    return digest(json.dumps(files, sort_keys=True).encode())


def read(folder: Path) -> dict[str, Version]:
    """Return the version of each implementation of the experiment in a folder, as far as it is recorded.

    Raises:
        ValueError: The file is damaged or from a newer release.
    """
    path = folder / FILE
    if not path.exists():
        return {}
    try:
        values = json.loads(path.read_bytes())
        if values["format"] <= FORMAT:
            entries = values["implementations"].items()
            return {name: Version(str(entry["code"]), list(map(str, entry["extensions"]))) for name, entry in entries}
    except (OSError, ValueError, RecursionError, TypeError, KeyError, AttributeError) as error:
        raise ValueError(f"{path} is damaged ({error!r}). Restore or remove it.") from error
    raise ValueError(f"{path} has format {values['format']} from a newer release. Upgrade hvd_gossip.")


def save(folder: Path, versions: Mapping[str, Version]) -> None:
    """Write the versions of an experiment's implementations, unless the folder has them already."""
    if versions != read(folder):
        entries = {name: version._asdict() for name, version in versions.items()}
        write(folder / FILE, (json.dumps({"format": FORMAT, "implementations": entries}, indent=1) + "\n").encode())
