"""The calls of training functions that a job has made. A restarted script repeats them, each with its own commits."""

from __future__ import annotations

import io
import pickle
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from hvd_gossip.torch.collective_ops.objects import Arrival
from hvd_gossip.torch.elastic.places import Place
from hvd_gossip.utils import accelerator

__all__ = ["CURE", "MAX_OLD_CALLS", "Call", "History", "MismatchError", "dump_result", "load_result"]

MAX_RESULT_BYTES = 1 << 16
MAX_OLD_CALLS = 1000
CURE = "Move the code between the calls into the training function, and keep its scores and copies in the state."


class MismatchError(ValueError):
    """A restarted script cannot be given the right state. Another restart would not help."""


@dataclass
class Call:
    """One call of a training function.

    Attributes:
        number: under which its commits are kept.
        model: the number of the first call that has trained the same model.
        loop: the number of the first call of its loop. A loop trains one model from one line.
        place: is None for a commit of format 1, which belongs to the first call with its state.
        has_returned: whether its last commit is final.
        result: from `dump_result`.
        nbytes: the size of that commit.
    """

    number: int
    model: int
    loop: int
    place: Place | None = None
    has_returned: bool = False
    result: bytes | None = None
    nbytes: int = 0


class History:
    """Finds the call that a script makes. It is the same on all ranks.

    Attributes:
        calls: all of them, by number.
        pending: those of earlier attempts that this process has neither repeated nor skipped.
    """

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.pending: list[Call] = []
        self._continued: Call | None = None

    def records(self) -> list[dict[str, Any]]:
        """Return the calls as plain data."""
        return [vars(call) | {"place": call.place and tuple(call.place)} for call in self.calls]

    def load(self, records: list[dict[str, Any]], is_of_other_job: bool) -> None:
        """Expect these calls."""
        self.calls = [Call(**record) for record in records]
        for call in self.calls:
            call.place = call.place and Place(*call.place)
        self.pending = list(self.calls)
        *earlier, last = self.calls
        if is_of_other_job and all(call.loop != last.loop for call in earlier):
            # It may have returned only because that job's time was up.
            self._continued = last

    def enter(self, place: Place, model: int | None, is_new_state: bool) -> tuple[Call, bool]:
        """Return the call at a place, and whether an earlier attempt has made it. `model` is None for a new one.

        Raises:
            MismatchError: it is not clear which call this is, or the script has left out the interrupted one.
        """
        call = self._match(place)
        unplaced = [other for other in self.pending if other.place is None]
        if call is None and unplaced and is_new_state:
            call = unplaced[0]
        if call:
            call.place = place
            call.has_returned &= call is not self._continued
            self.pending = [other for other in self.pending if other.number > call.number or other.place is None]
            return call, True
        if self.pending and not unplaced and not self.pending[-1].has_returned:
            raise MismatchError(
                f"The job was interrupted in {self.pending[-1].place}, but the restarted script makes another call, of "
                f"{place}. Let it repeat its calls from the same lines and with the same loop variables. To skip "
                "finished work, loop over all of it and use `continue`."
            )
        number = len(self.calls)
        model = number if model is None else model
        self.calls.append(Call(number, model, self._find_loop(place, model, is_new_state), place))
        return self.calls[-1], False

    def _find_loop(self, place: Place, model: int, is_new_state: bool) -> int:
        for call in reversed(self.calls):
            if call.model == model and call.place and call.place.lines == place.lines:
                # Folds may reset one model instead of building a new one.
                is_next_fold = is_new_state and call.place.outer != place.outer
                return len(self.calls) if is_next_fold else call.loop
        return len(self.calls)

    def _match(self, place: Place) -> Call | None:
        alike = [call for call in self.pending if call.place and call.place._replace(details=place.details) == place]
        if exact := [call for call in alike if call.place == place]:
            return exact[0]
        if len({call.model for call in alike}) > 1 and len({call.place for call in alike}) > 1:
            raise MismatchError(
                f"The restarted script calls {place} with other arguments than before, so it is not clear which model "
                "it means. Call it in a loop over a number or a name, such as `for fold in range(5)`."
            )
        if alike:
            return alike[0]
        # The line of a script's only call may have been edited.
        if len(self.calls) == len(self.pending) == 1 and not self.calls[0].has_returned:
            only = self.calls[0]
            return only if only.place and only.place._replace(lines=place.lines) == place else None
        return None

    def source_of(self, call: Call, kept: Collection[int]) -> Call:
        """Return this call if its commit is kept, or else the next one of its loop that can stand in for it.

        A loop that counts in its state continues from there. One with a variable of its own would save or score the
        later model as an earlier one, so it gets no stand-in.

        Raises:
            MismatchError: there is none.
        """
        if call.number in kept:
            return call
        if call.has_returned and call.result is None:
            raise MismatchError(
                f"Neither the commit nor the result of {call.place} is kept. Move the loop into the function."
            )
        for later in self.calls[call.number :] if call.has_returned else ():
            if later.loop == call.loop and later.has_returned and later.number in kept:
                if call.place and later.place and call.place.loops != later.place.loops:
                    raise MismatchError(
                        f"The commit of {call.place} is no longer kept, so the code after that call would see another "
                        f"model. To continue the job, let the loop skip its calls before {later.place}."
                    )
                return later
        raise MismatchError(f"All hosts that had the commit of {call.place} are gone. --commit-folder prevents that.")

    def is_only_call(self, call: Call) -> bool:
        """Return whether no other call has trained the same model."""
        return sum(other.model == call.model for other in self.calls) == 1

    def outdated(self, budget: int) -> set[int]:
        """Return the oldest calls, whose commits do not fit a budget. The last call of each loop does not count."""
        loops = set()
        older = []
        for call in reversed(self.calls):
            if call.has_returned and call.loop in loops:
                older.append(call)
            elif call.has_returned:
                loops.add(call.loop)
        numbers = set()
        for index, call in enumerate(older):
            budget -= call.nbytes
            if budget < 0 or index >= MAX_OLD_CALLS:
                numbers.add(call.number)
        return numbers


def dump_result(result: Any, objects: Mapping[str, Any]) -> bytes | None:
    """Return a pickle that refers to these objects by name, or None if a result is large or cannot be pickled."""
    names = {id(value): name for name, value in objects.items()}
    file = io.BytesIO()

    class Pickler(pickle.Pickler):
        def persistent_id(self, value: Any) -> str | None:
            if file.tell() + (value.nbytes if isinstance(value, torch.Tensor) else 0) > MAX_RESULT_BYTES:
                raise pickle.PicklingError
            return names.get(id(value))

    try:
        Pickler(file).dump(result)
    except Exception:
        # An object may raise anything when it is pickled.
        return None
    return file.getvalue() if file.tell() <= MAX_RESULT_BYTES else None


def load_result(data: bytes, objects: Mapping[str, Any]) -> Any:
    """Return such a result, with the objects of this process."""

    class Unpickler(Arrival):
        def persistent_load(self, name: str) -> Any:
            return objects[name]

    return Unpickler(data, accelerator.current_device).load()
