"""A training run that takes gossip's controller through all of its modes, by the learning rate alone."""

from dataclasses import dataclass, field
from typing import NamedTuple

from adaptive_reference import flat

ROUNDED = "adaptive_groups:bits=auto,delay=true,tolerance=0.02"
EXACT = "adaptive_groups:delay=true,tolerance=0.005"
TOURS = {}
MAX_STEPS = 200
REPLAYED_STEPS = 7
"""After each transition, so many steps are compared."""


class Mode(NamedTuple):
    delays: str
    bits: int | None
    group_size: int
    has_delayed_squares: bool


def mode_of(script):
    feedback = script.gossip.feedback
    delays = feedback.controller.delays
    kind = "all" if delays.are_unlimited else "runs" if delays.have_begun else "none"
    has_delayed_squares = bool(feedback.second_moments.delayed) and not feedback.is_delayed
    return Mode(kind, feedback.bits, feedback.group_size, has_delayed_squares)


@dataclass
class Tour:
    """What a run was like before each step, and the learning rate of that step."""

    modes: list = field(default_factory=list)
    saved: list = field(default_factory=list)
    values: list = field(default_factory=list)
    rates: list = field(default_factory=list)

    def step(self, script, rate):
        assert len(self.modes) < MAX_STEPS, f"the controller stays in {self.modes[-1]}"
        self.modes.append(mode_of(script))
        self.saved.append(script.save())
        self.values.append(flat(script.model))
        self.rates.append(rate)
        self.replay(script, len(self.rates) - 1, steps=1)

    def replay(self, script, first, steps=REPLAYED_STEPS):
        """Take some steps of the tour, and return the parameters."""
        for step in range(first, first + steps):
            script.optimizer.param_groups[0]["lr"] = self.rates[step]
            script.train([step])
        return flat(script.model)

    def values_after(self, first):
        """Return what `replay` should return."""
        return self.values[first + REPLAYED_STEPS]

    @property
    def transitions(self):
        """The first steps, and the step before the first change from each mode to each other one."""
        changes = {}
        for step in range(len(self.modes) - REPLAYED_STEPS):
            if self.modes[step] != self.modes[step + 1]:
                changes.setdefault((self.modes[step], self.modes[step + 1]), step)
        return sorted({0, 1, *changes.values()})


def shared_tour(key, build):
    """Return the tour of a new script. Tests that pass the same key get the same tour, which is taken only once."""
    if key not in TOURS:
        TOURS[key] = take_tour(build())
    return TOURS[key]


def take_tour(script):
    """Train a new script slowly until all averages are delayed, and then ever faster until none is."""
    tour = Tour()
    # The limit of the excess loss grows with the progress of these steps.
    for _ in range(6):
        tour.step(script, 0.02)
    fewest_bits = 4 if script.gossip.feedback.shares_second_moments(script.optimizer) else 1
    while mode_of(script).delays != "all" or (mode_of(script).bits or 1) > fewest_bits:
        tour.step(script, 0.001)
    rate = 0.01
    while mode_of(script).delays != "none":
        rate *= 1.15
        tour.step(script, rate)
    for _ in range(REPLAYED_STEPS + 2):
        tour.step(script, 0.02)
    return tour
