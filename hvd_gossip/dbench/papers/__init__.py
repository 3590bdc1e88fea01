"""The experiment files of the papers, which are installed with the package."""

from __future__ import annotations

from pathlib import Path

__all__ = ["FILES", "copy", "find"]

FILES = {path.stem: path for path in sorted(Path(__file__).parent.glob("*.yaml"))}
"""The bundled experiments by name."""


def find(name: str) -> Path:
    """Return the file of an experiment that is given by its path or its name. A user's file takes precedence.

    Raises:
        ValueError: there is no such experiment.
    """
    path = Path(name)
    # A folder of this name probably holds the experiment's runs.
    if name in FILES and not path.is_file():
        return FILES[name]
    if not path.exists():
        raise ValueError(
            f"The file {name} does not exist. Check its name and the working directory, or name a bundled experiment: "
            f"{', '.join(FILES)}."
        )
    return path


def copy(source: Path, target: Path) -> None:
    """Copy an experiment to a new file.

    Raises:
        ValueError: the target exists, or cannot be written.
    """
    content = source.read_bytes()
    try:
        with target.open("xb") as file:
            file.write(content)
    except FileExistsError as error:
        raise ValueError(f"{target} exists. Give --copy the name of a new file.") from error
    except OSError as error:
        raise ValueError(f"{target} cannot be written: {error.strerror}.") from error
