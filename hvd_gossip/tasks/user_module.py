"""A Python file of the user as a module: it finds the modules beside it, and its errors name their line."""

from __future__ import annotations

import contextlib
import importlib.util
import sys
import traceback
from collections.abc import Iterator
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType

from hvd_gossip.tasks.base import SampleError
from hvd_gossip.utils.model_state import is_of_user

__all__ = ["SearchPath", "explained", "import_file", "import_root"]


class SearchPath:
    """The folders that the newest task file has added to `sys.path`.

    An experiment loads several tasks in one process, each of which may have a `helper.py` of its own.
    """

    def __init__(self) -> None:
        self._folders: list[Path] = []
        self._added: list[str] = []
        self._known: set[str] = set()

    def enter(self, folders: list[Path], module: str) -> None:
        """Let imports look into these folders, which hold this module, in place of those of the task before."""
        if folders != self._folders:
            self._leave()
            self._folders, self._known = folders, set(sys.modules)
        for folder in (folder for folder in folders if str(folder) not in sys.path):
            # A user's random.py must not replace the one that torch imports in the processes of data loaders.
            hides = any(file.stem in sys.stdlib_module_names for file in folder.glob("*.py"))
            sys.path.insert(len(sys.path) if hides or is_taken(module, folders[0]) else 0, str(folder))
            self._added.append(str(folder))
        importlib.invalidate_caches()

    def _leave(self) -> None:
        new = [name for name in list(sys.modules) if name not in self._known]
        own = {name for name in new if "." not in name and self._added and self._holds(name)}
        for name in new:
            if name.partition(".")[0] in own:
                del sys.modules[name]
        sys.path[:] = [entry for entry in sys.path if entry not in self._added]
        self._added = []

    def _holds(self, module: str) -> bool:
        found = PathFinder.find_spec(module, self._added)
        return found is not None and found.origin == getattr(sys.modules[module], "__file__", None)


SEARCH_PATH = SearchPath()


def is_taken(module: str, folder: Path) -> bool:
    """Return whether the name of a module in a folder is that of another one for `import`."""
    if module in sys.modules:
        origin = getattr(sys.modules[module], "__file__", None)
    elif spec := importlib.util.find_spec(module):
        origin = spec.origin
        if origin is None:
            # Any folder of this name, such as that of the data, counts as a package of the lowest priority.
            return False
    else:
        return False
    return origin is None or Path(origin).resolve() not in (folder / f"{module}.py", folder / module / "__init__.py")


def import_file(path: Path, search_path: SearchPath = SEARCH_PATH) -> ModuleType:
    """Run a file, given by its resolved path, as the module that `import` makes of it where that name is free."""
    root = import_root(path)
    names = [*path.parent.relative_to(root).parts, path.stem.replace(".", "_")]
    search_path.enter([root, path.parent], names[0])
    is_free = "." not in path.stem and not is_taken(names[0], root)
    spec = importlib.util.spec_from_file_location(".".join(names) if is_free else f"hvd_gossip_task_{names[-1]}", path)
    if not spec or not spec.loader:
        raise ImportError(f"{path} is not a Python file")
    if spec.parent:
        importlib.import_module(spec.parent)
    # Dataclasses and pickle look for the module here.
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def import_root(path: Path) -> Path:
    """Return the folder of a file, or the one above its outermost package."""
    return next(folder for folder in path.parents if not is_package(folder))


def is_package(folder: Path) -> bool:
    """Return whether the files of a folder are modules of a package."""
    return folder.name.isidentifier() and (folder / "__init__.py").is_file()


@contextlib.contextmanager
def explained(what: str) -> Iterator[None]:
    """Turn an error of the user's code into one line that begins with this text.

    Raises:
        ValueError: with the error, and the last line of the user's files that led to it.
    """
    try:
        yield
    except SampleError as error:
        raise SampleError(f"{what}: {error}") from error
    except (Exception, SystemExit) as error:
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if is_of_user(Path(frame.filename))]
        place = f" ({frames[-1].filename}, line {frames[-1].lineno})" if frames else ""
        raise SampleError(f"{what}: {type(error).__name__}: {' '.join(str(error).split())}{place}") from error
