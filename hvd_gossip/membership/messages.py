"""What the parts of an elastic job tell each other: exit statuses, the reports of agents, and the driver's actions."""

from __future__ import annotations

from typing import NamedTuple

__all__ = [
    "DIVERGED_STATUS",
    "FINAL_STATUSES",
    "MISTAKE_STATUS",
    "STOPPED_STATUS",
    "Action",
    "AskToLeave",
    "Clear",
    "Connect",
    "Disconnect",
    "Exit",
    "Report",
    "Say",
    "Start",
]

STOPPED_STATUS = 75
"""The exit status of a program that has saved its state and can go on: `EX_TEMPFAIL` of sysexits.h."""
DIVERGED_STATUS = 76
"""The exit status of a run that has ended because a loss or a parameter was no longer finite."""
MISTAKE_STATUS = 2
FINAL_STATUSES = (MISTAKE_STATUS, STOPPED_STATUS, DIVERGED_STATUS)
"""No restart helps after invalid options, after the program has stopped by its own choice, or after it has diverged."""


class Report(NamedTuple):
    """What the agent of a host knows. All but the first two fields concern the ranks of one attempt.

    Attributes:
        is_ready: whether ranks can start without delay.
        held: is larger for a host whose commits come from a later attempt, and 0 without any.
        attempt: the last one that had ranks here, or that was cleared.
        is_cleared: whether `Clear` has been carried out.
        joined: the number of ranks that have called `hvd.init`.
        alive: how many of them still run.
        waiting: how many of them wait for other ranks.
        waited: seconds of the longest of these waits.
        stopped: seconds for which a rank has been suspended.
        commits: the most commits that a rank has made.
        has_started: whether a rank has returned from `hvd.init`.
        has_left: whether a rank has saved its state and ends, because the hosts change.
        is_preempted: whether it does so because this host has received a signal.
        has_failed: whether a rank has raised an error of its own.
        has_finished: whether a rank has reached the end of its program.
        has_resumed: whether a rank has come as far in its script as the attempts before.
        is_training: whether its last training function has not returned, or has given it the state of another call.
    """

    is_ready: bool = False
    held: int = 0
    attempt: int = 0
    is_cleared: bool = False
    joined: int = 0
    alive: int = 0
    waiting: int = 0
    waited: float = 0.0
    stopped: float = 0.0
    commits: int = 0
    has_started: bool = False
    has_left: bool = False
    is_preempted: bool = False
    has_failed: bool = False
    has_finished: bool = False
    has_resumed: bool = False
    is_training: bool = False


class Connect(NamedTuple):
    """Start an agent on a host."""

    host: str


class Disconnect(NamedTuple):
    """End the agents of hosts, and with them their ranks and commits. The last copy of a commit is fetched first."""

    hosts: list[str]


class Start(NamedTuple):
    """Start an attempt with so many ranks on each host."""

    attempt: int
    hosts: dict[str, int]


class AskToLeave(NamedTuple):
    """Let the ranks of an attempt end after their next commit."""

    attempt: int


class Clear(NamedTuple):
    """End whatever is left of an attempt."""

    attempt: int


class Say(NamedTuple):
    """Print a line."""

    text: str


class Exit(NamedTuple):
    """End the job with a status. Unless that is 0, save its last commit in a folder."""

    status: int


Action = Connect | Disconnect | Start | AskToLeave | Clear | Say | Exit
