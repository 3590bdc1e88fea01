"""A training run that takes gossip's controller through all of its modes, by the learning rate alone."""

from typing import NamedTuple

from adaptive_reference import flat

ROUNDED = "adaptive_groups:bits=auto,delay=true,tolerance=0.03"
EXACT = "adaptive_groups:delay=true,tolerance=0.03"
CALM_STEPS, STEPS = 75, 110
"""Delays become unlimited while the learning rate is low, and end when it rises."""


class Mode(NamedTuple):
    delays: str
    bits: int | None
    group_size: int
    has_delayed_squares: bool


class Tour(NamedTuple):
    """What a run was like before each step."""

    modes: list
    saved: list
    values: list

    @property
    def transitions(self):
        """The first steps, and the step before the first change from each mode to each other one."""
        changes = {}
        for step in range(len(self.modes) - 8):
            if self.modes[step] != self.modes[step + 1]:
                changes.setdefault((self.modes[step], self.modes[step + 1]), step)
        delays = {(old.delays, new.delays) for old, new in changes}
        assert {("none", "runs"), ("runs", "all")} <= delays and delays & {("all", "runs"), ("all", "none")}, delays
        return sorted({0, 1, *changes.values()})


def train_on_tour(script, steps):
    """Take some steps of the tour, and return the parameters."""
    for step in steps:
        script.optimizer.param_groups[0]["lr"] = 0.002 if step < CALM_STEPS else 0.08
        script.train([step])
    return flat(script.model)


def take_tour(script, steps=STEPS):
    """Train a new script, and save it before each step."""
    tour = Tour([], [], [])
    feedback = script.gossip.feedback
    for step in range(steps):
        delays = feedback.controller.delays
        kind = "all" if delays.are_unlimited else "runs" if delays.have_begun else "none"
        has_delayed_squares = bool(feedback.second_moments.delayed) and not feedback.is_delayed
        tour.modes.append(Mode(kind, feedback.bits, feedback.group_size, has_delayed_squares))
        tour.saved.append(script.save())
        tour.values.append(flat(script.model))
        train_on_tour(script, [step])
    return tour
