"""Keeps the commits of one call of a training function on this host, and gives them to a restarted script."""

from __future__ import annotations

import os
import random
import shutil
import sys
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hvd_gossip.comm.runtime import job, process, shutdown, world
from hvd_gossip.membership import commits, link
from hvd_gossip.membership.commits import Commit
from hvd_gossip.membership.messages import MISTAKE_STATUS, STOPPED_STATUS
from hvd_gossip.torch.elastic.handlers import average_replicas
from hvd_gossip.torch.elastic.history import CURE, MAX_OLD_CALLS, Call, History, MismatchError, dump_result, load_result
from hvd_gossip.torch.elastic.places import Place
from hvd_gossip.torch.elastic.snapshots import Snapshots, copy_to_folder, read_commit
from hvd_gossip.torch.elastic.state import State, count_deaths
from hvd_gossip.torch.elastic.structure import modules_in, restore_structure, structure_of
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["Keeper", "Script"]

OLD_CALLS_BYTES = 256 << 20
"""Memory for the commits of a loop's earlier calls, but at most an eighth of /dev/shm. Older ones move to disk."""
KEPT_BYTES = 32 << 30
"""The same for memory and disk together."""


class Script:
    """What this process knows of the calls of its script.

    Attributes:
        history: the calls.
        models: the `Call.model` of each model, or of a state without one.
        has_dropped: whether the commit of an earlier call has been given up.
    """

    def __init__(self) -> None:
        self.history = History()
        self.models: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self.has_dropped = False


class Keeper:
    """Serves one call. All ranks call its methods together, and again after a death.

    Args:
        state: whose commits are kept until `close`.
        folder: that of this host's agent.
        script: has the earlier calls.
        place: of this call.
    """

    _call: Call

    def __init__(self, state: State, folder: Path, script: Script, place: Place) -> None:
        self._state = state
        self._tracking = state._tracking
        self._folder = folder
        self._script = script
        self._history = script.history
        self._place = place
        self._rank = job.comm().Get_rank()
        self._is_repeated: bool | None = None
        self._had_returned = False
        self._last_kept = -1

    # The beginning

    def resume(self) -> None:
        """Give all ranks this call's last commit of an earlier attempt, or else the state of rank 0."""
        ranks = world.current()
        link.note(is_training=True)
        self._tracking.deaths = count_deaths()
        earlier = [file for file in commits.list_commits(self._folder) if file.attempt < link.attempt()]
        lists, places = zip(*ranks.allgather((earlier, self._place)), strict=True)
        self._files: list[list[Commit]] = list(lists)
        try:
            if self._is_repeated is None:
                self._enter(places[0])
            if self._is_repeated:
                self._repeat()
            else:
                self._state.sync()
        except MismatchError as error:
            if ranks.rank == 0:
                shutdown.log_reason(str(error))
            ranks.barrier("end the job")
            sys.exit(MISTAKE_STATUS)

    def _enter(self, place: Place) -> None:
        last = max(self._kept, default=-1)
        if last < self._last_kept:
            raise MismatchError("All hosts that had the last commit have died. --commit-folder prevents that.")
        self._last_kept = last
        if not self._history.calls and self._kept:
            unplaced = [{"number": number, "model": number, "loop": number} for number in range(last + 1)]
            name, records = self._read_entry(self._owners(last), "calls") or ("", unplaced)
            self._history.load(records, is_of_other_job=name != link.job_name())
        model = next(iter(modules_in(self._state._named_values()).values()), self._state)
        is_new_state = self._tracking.source is None
        self._call, self._is_repeated = self._history.enter(place, self._script.models.get(model), is_new_state)
        self._had_returned = self._call.has_returned
        self._script.models[model] = self._call.model
        name = f"{self._call.number}-{link.attempt()}-{self._rank}"
        self._tracking.snapshots.keep_in(self._folder, name, shares=world.current().local_size > 1)
        self._tracking.publish = self._publish
        if not self._is_repeated:
            self._tracking.source = self._call.number

    @property
    def _kept(self) -> set[int]:
        """The calls of which some host has commits from earlier attempts."""
        return {file.state for files in self._files for file in files}

    def _owners(self, number: int) -> dict[int, Commit]:
        """Return the files of a call's last commit, each with one rank of its host."""
        free = set(commits.choose({file for files in self._files for file in files if file.state == number}))
        owners = {}
        for rank, files in enumerate(self._files):
            if here := free.intersection(files):
                owners[rank] = min(here)
                free.remove(owners[rank])
        return owners

    def _read_entry(self, owners: dict[int, Commit], key: str) -> Any:
        """Return on all ranks an entry of the first of these files, or None if it is of format 1."""
        ranks = world.current()
        root = min(owners)

        def read() -> Any:
            path = self._folder / owners[root].name
            return Snapshots().load(*read_commit(path)).get(key) if ranks.rank == root else None

        entry = ranks.bcast(ranks.run_collectively(read), root)
        # This raises if the root has died instead of sending.
        self._tracking.vote()
        return entry

    def _repeat(self) -> None:
        source = self._history.source_of(self._call, self._kept)
        if source is self._call:
            self._load(source)
        elif self._tracking.source == source.number and self._tracking.snapshots.is_from_call:
            self._state.restore()
        else:
            self._load(source)
            self._state.save()
            if world.current().rank == 0:
                warn_user(
                    f"The commits of the early calls of {self._place.function}() are no longer kept, so the code "
                    f"between them sees the state after call {source.number + 1}. That is right only if the loop "
                    f"counts in the state. {CURE}"
                )
        self._tracking.source = source.number
        self._tracking.is_frozen = source is not self._call

    def _load(self, call: Call) -> None:
        ranks = world.current()
        state = self._state
        owners = self._owners(call.number)
        if structure := self._read_entry(owners, "structure"):
            restore_structure(state._named_values(), structure)
        own = owners.get(ranks.rank)
        if own:
            # The next commit needs their room.
            commits.remove_earlier(self._folder, call.number, link.attempt(), spared=owners.values())
        parts = ranks.run_collectively(lambda: read_commit(self._folder / own.name) if own else [])
        if 0 not in owners:
            # `sync` sends the state of rank 0.
            first = ranks.bcast([part.numpy() for part in parts if ranks.rank == min(owners)], min(owners))
            parts = list(map(torch.from_numpy, first)) if ranks.rank == 0 else parts
        ranks.run_collectively(lambda: self._load_parts(parts, is_own=own is not None))
        average_replicas(state._values(), is_counted=own is not None)
        state.on_reset()
        state.sync()

    def _load_parts(self, parts: list[torch.Tensor], is_own: bool) -> None:
        if not parts:
            return
        entries = self._tracking.snapshots.load(*parts)
        self._state._resume(entries["attributes"])
        if is_own:
            set_random_states(entries["random"])

    def begin(self) -> None:
        """Commit the state on all ranks, so that new hosts have it too, and then free the commits before."""
        # A death may have interrupted `finish`.
        self._call.has_returned = self._had_returned
        self._tracking.vote()
        self._state._commit()
        self._tracking.vote()
        commits.remove_earlier(self._folder, self._call.number, link.attempt())
        self._prune()
        self._tracking.is_frozen = self._had_returned
        # A script that ends with a stand-in has not finished its training either.
        link.note(is_training=not self._had_returned or self._tracking.source != self._call.number)
        if not (self._had_returned and self._history.pending):
            link.note(has_resumed=True)

    def _prune(self) -> None:
        """Leave one file of each earlier call that has returned, as far as the limits allow."""
        returned = {call.number for call in self._history.calls[: self._call.number] if call.has_returned}
        dropped = returned & self._history.outdated(KEPT_BYTES)
        if dropped:
            self._warn_of_drop(f"at most {MAX_OLD_CALLS:,} calls and {KEPT_BYTES >> 30} GB are kept")
        for folder in [self._folder, *copy_folders()]:
            commits.thin_out(folder, returned, dropped)
        if world.current().local_rank == 0:
            budget = min(OLD_CALLS_BYTES, shutil.disk_usage(self._folder).total // 8)
            self._move_to_disk(returned & self._history.outdated(budget))

    def _move_to_disk(self, numbers: set[int]) -> None:
        for file in commits.list_commits(self._folder):
            path = self._folder / file.name
            if file.state not in numbers or path.is_symlink():
                continue
            try:
                commits.move_to_disk(path)
            except OSError as error:
                commits.remove([path])
                self._warn_of_drop(f"it cannot be written to TMPDIR ({error})")

    def _warn_of_drop(self, reason: str) -> None:
        if world.current().rank == 0 and not self._script.has_dropped:
            warn_user(
                f"The commit of an earlier call is dropped, because {reason}. A restarted script cannot repeat that "
                f"call, and has to skip it. {CURE}"
            )
        self._script.has_dropped = True

    # The call

    def _publish(self, attributes: Any) -> None:
        commit = Commit(self._call.number, link.attempt(), self._tracking.number, self._rank)
        entries = {
            "attributes": attributes,
            "random": random_states(),
            "structure": structure_of(self._state._named_values()),
            "calls": (link.job_name(), self._history.records()),
        }
        self._path = self._tracking.snapshots.publish(commit, entries)
        for folder in copy_folders():
            copy_to_folder(self._path, commit, folder)

    def call(self, function: Callable[[], Any]) -> Any:
        """Return the result of the function. A call that has returned before leaves the state as it did then."""
        if not self._had_returned:
            return function()
        if self._call.result is None or self._history.is_only_call(self._call):
            # The script may need what the function does besides training.
            result = function()
            if world.started():
                self._state.restore()
            if self._call.result is None:
                return result
        return load_result(self._call.result, self._live_objects())

    def _live_objects(self) -> dict[str, Any]:
        values = self._state._named_values().items()
        return {"": self._state} | {name: value for name, value in values if hasattr(value, "load_state_dict")}

    def finish(self, result: Any) -> None:
        """Commit the state for good, since the script may fail after this call."""
        if self._had_returned:
            self._tracking.snapshots.remove_spare()
            return
        nbytes = sum(path.stat().st_size for path in commits.parts_of(self._path))
        data = dump_result(result, self._live_objects())
        self._call.result, self._call.nbytes = world.current().bcast((data, nbytes))
        self._call.has_returned = True
        self._state._commit()
        self._tracking.vote()
        self._tracking.snapshots.remove_spare()
        link.note(is_training=False)

    def leave(self) -> None:
        """End this process, so that the launcher can start the job on other hosts."""
        ranks = world.current()
        # `check_host_updates` does not commit, and the script may have changed its state in a `finally` block.
        ranks.barrier("leave the job")
        self._state._commit()
        process.flush_files(skips_pipes=True)
        # The launcher may end all ranks once it has heard from one.
        ranks.barrier("leave the job")
        link.note(has_left=True, is_preempted=self._tracking.is_preempted)
        sys.exit(STOPPED_STATUS)

    def close(self) -> None:
        """Let commits outside of the function leave its files alone. A rank may call this alone."""
        self._tracking.publish = None
        self._tracking.is_frozen = False
        self._tracking.snapshots.keep_in_process()


def copy_folders() -> list[Path]:
    """Return a list with the `--commit-folder`, if this rank writes to one."""
    name = os.environ.get(link.COMMIT_FOLDER)
    return [Path(name)] if name and world.current().rank == 0 else []


def random_states() -> dict[str, Any]:
    """Return the states of the global generators. A restarted script would otherwise repeat its random numbers."""
    states: dict[str, Any] = {"python": random.getstate(), "numpy": np.random.get_state()}  # noqa: NPY002
    states["torch"] = torch.get_rng_state().numpy()
    if torch.cuda.is_initialized():
        states["cuda"] = torch.cuda.get_rng_state().numpy()
    return states


def set_random_states(states: dict[str, Any]) -> None:
    random.setstate(states["python"])
    np.random.set_state(states["numpy"])  # noqa: NPY002
    torch.set_rng_state(torch.from_numpy(states["torch"]))
    if "cuda" in states and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(torch.from_numpy(states["cuda"]))
