"""The decisions of an elastic job, as a state machine without processes or clocks.

A job is a series of *attempts*, each of which is one `mpirun` on fixed hosts. The driver tells `Membership` what has
happened, and carries out the actions that `decide` returns. The phases repeat in the order WAITING, RUNNING and
CLEARING. DONE may follow the first and the last of them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from hvd_gossip.membership.messages import (
    FINAL_STATUSES,
    STOPPED_STATUS,
    Action,
    AskToLeave,
    Clear,
    Connect,
    Disconnect,
    Exit,
    Report,
    Say,
    Start,
)

__all__ = ["Limits", "Membership"]

MAX_FAILURES = 3
"""So many attempts in a row may fail for a reason other than a lost host."""
MAX_KILLS = 10
KILLED_STATUSES = (9, 15, 137, 143, 255)
"""SIGKILL and SIGTERM, as MPICH and Open MPI report them; on several hosts, MPICH gives 255. They usually come from
outside, so more of them may follow each other. But a script that runs out of memory gets them too."""
PROGRESS_COMMITS = 3
"""An attempt with so many commits ends such a row. A script that always fails at one place may commit just before."""
CONNECT_SECONDS = 120.0
RETRY_SECONDS = 2.0
"""A listed host that cannot be reached may still be booting."""
GATHER_SECONDS = 10.0
"""Time for which a change waits for further hosts that are about to be ready."""
PREEMPTION_SECONDS = 180.0
"""The cooldown of a preempted host, if none is given. Clouds give at most two minutes of notice."""
LINGER_SECONDS = 10.0
"""Time for mpirun to end after its ranks have failed. Some versions hang there."""
FAILED_EARLY = (
    "the script failed before hvd.elastic.run continued its training. A restart runs the whole script again, so it has "
    "to cope with the files of its earlier start, as in mkdir(exist_ok=True)"
)
ENDED_EARLY = (
    "the script has ended without continuing its interrupted training. A restart runs the whole script again, so it "
    "has to reach the same call. Decide on early stopping inside the training function"
)


class Limits(NamedTuple):
    """What the user has asked for.

    Attributes:
        first: the number of ranks that the first attempt needs.
        least: the number that later ones need.
        most: the largest number of ranks.
        resets: the number of restarts.
        cooldown: the least and the most seconds for which a failed host is left out, or None to leave it out for good.
        timeout: seconds to wait for enough hosts.
        stall: seconds after which a host that makes others wait is dropped.
        is_tolerant: whether the ranks go on without a restart when others die.
    """

    first: int
    least: int
    most: float = math.inf
    resets: float = math.inf
    cooldown: tuple[float, float] | None = None
    timeout: float = 600.0
    stall: float = 600.0
    is_tolerant: bool = False

    def capped(self, hosts: Mapping[str, int]) -> dict[str, int]:
        """Return the first slots of some hosts, up to the largest number of ranks."""
        capped: dict[str, int] = {}
        left = self.most
        for host, slots in hosts.items():
            if count := int(min(slots, left)):
                capped[host] = count
                left -= count
        return capped


class Phase(Enum):
    WAITING = auto()
    RUNNING = auto()
    CLEARING = auto()
    DONE = auto()


@dataclass
class Agent:
    """The connection to a host, with the times at which it began and was last heard of."""

    since: float
    heard: float
    report: Report | None = None

    @property
    def is_ready(self) -> bool:
        return bool(self.report and self.report.is_ready)

    @property
    def held(self) -> int:
        return self.report.held if self.report else 0


@dataclass
class Attempt:
    """One start of the ranks.

    Attributes:
        number: grows with each attempt.
        hosts: the number of ranks on each host that has not been lost.
        reports: the last one of each host that has any ranks.
        has_lost: whether a host has died or stalled.
        is_asked: whether its ranks have been asked to leave.
        status: of mpirun, once that has ended.
        dropped_at: the time at which a stalled host was last dropped.
        rank_died_at: the time at which a rank first died without its host.
        empty_since: the time at which its last rank ended.
    """

    number: int
    hosts: dict[str, int]
    reports: dict[str, Report] = field(default_factory=dict)
    has_lost: bool = False
    is_asked: bool = False
    status: int | None = None
    dropped_at: float = -math.inf
    rank_died_at: float = math.inf
    empty_since: float = math.inf

    def any(self, name: str) -> bool:
        """Return whether a field of some report is set."""
        return any(getattr(report, name) for report in self.reports.values())


class Membership:
    """Decides where and when the ranks of a job start.

    Args:
        limits: of the job.
        now: the time in seconds, on any clock that all calls share.
        last_attempt: the number of the newest attempt that has stored a commit, or 0.
    """

    def __init__(self, limits: Limits, now: float, last_attempt: int = 0) -> None:
        self.limits = limits
        self.phase = Phase.WAITING
        self.attempt = Attempt(last_attempt, {})
        self._first_attempt = last_attempt + 1
        self._listed: dict[str, int] = {}
        self._agents: dict[str, Agent] = {}
        self._resting_until: dict[str, float] = {}
        self._host_failures: dict[str, int] = {}
        self._unreachable: set[str] = set()
        self._failures = 0
        self._failed_hosts: set[str] = set()
        self._waiting_since = now
        self._has_said_waiting = False
        self._is_stopping = False
        self._was_training = last_attempt > 0
        self._actions: list[Action] = []

    # Events

    def discover(self, hosts: Mapping[str, int]) -> None:
        """Take the hosts that may be used, with their slots."""
        self._listed = dict(hosts)

    def hear(self, host: str, report: Report, now: float) -> None:
        """Take a report from the agent of a host."""
        if agent := self._agents.get(host):
            agent.report = report
            agent.heard = now
            self._unreachable.discard(host)
            if report.attempt == self.attempt.number and host in self.attempt.hosts:
                self.attempt.reports[host] = report

    def lose(self, host: str, reason: str, now: float) -> None:
        """Note that the connection to a host has ended."""
        agent = self._agents.pop(host, None)
        if agent and agent.is_ready:
            self._drop(host, "was lost", now)
        elif agent:
            self._resting_until[host] = now + RETRY_SECONDS
            if host not in self._unreachable:
                self._say(f"{host} cannot be used yet ({reason}); trying again every {RETRY_SECONDS:.0f} s")
            self._unreachable.add(host)

    def end(self, attempt: int, status: int) -> None:
        """Note that the mpirun of an attempt has ended by itself."""
        if attempt == self.attempt.number and self.phase is Phase.RUNNING:
            self.attempt.status = status

    def stop(self) -> None:
        """End the job at its next commit, and keep its state."""
        if self.phase is Phase.RUNNING and not self._is_stopping:
            self._say("the job stops after its next commit, or at once after another signal")
        self._is_stopping = True

    # Decisions

    def decide(self, now: float) -> list[Action]:
        """Return what has to be done now."""
        if self.phase is not Phase.DONE:
            self._drop_silent(now)
        if self.phase is Phase.RUNNING:
            self._supervise(now)
        if self.phase is Phase.CLEARING and self._is_cleared():
            self._conclude(now)
        if self.phase is not Phase.DONE:
            self._follow_list(now)
        if self.phase is Phase.WAITING:
            self._start_or_wait(now)
        actions = self._actions
        self._actions = []
        return actions

    def _say(self, text: str) -> None:
        self._actions.append(Say(text))

    def _exit(self, status: int, reason: str = "") -> None:
        if reason:
            self._say(reason)
        self._actions.append(Exit(status))
        self.phase = Phase.DONE

    def _drop(self, host: str, what: str, now: float) -> None:
        """Leave out a host that has failed, for longer with each of its failures."""
        count = self._host_failures[host] = self._host_failures.get(host, 0) + 1
        if cooldown := self.limits.cooldown:
            seconds = min(cooldown[0] * 2 ** min(count - 1, 30), cooldown[1])
            self._say(f"{host} {what}, and may return in {seconds:.0f} s")
        else:
            seconds = math.inf
            self._say(f"{host} {what}, and is not used again (see --blacklist-cooldown-range)")
        self._resting_until[host] = now + seconds
        if self.phase is not Phase.WAITING and self.attempt.hosts.pop(host, 0):
            self.attempt.has_lost = True

    def _is_silent(self, host: str, now: float) -> bool:
        agent = self._agents[host]
        return now - agent.heard > self.limits.stall if agent.is_ready else now - agent.since > CONNECT_SECONDS

    def _drop_silent(self, now: float) -> None:
        for host in [host for host in self._agents if self._is_silent(host, now)]:
            if self.phase is Phase.RUNNING and host in self.attempt.hosts:
                # Other ranks would not learn that those on this host are dead.
                self._clear()
            if not self._agents[host].is_ready:
                self.lose(host, "it does not answer", now)
                self._actions.append(Disconnect([host]))
            elif self._holders() != [host]:
                self._drop(host, f"has not answered for {self.limits.stall:.0f} s", now)
                self._disconnect([host])
            elif self.attempt.hosts.pop(host, 0):
                self.attempt.has_lost = True

    def _holders(self) -> list[str]:
        return [host for host, agent in self._agents.items() if agent.held]

    def _disconnect(self, hosts: list[str]) -> None:
        for host in hosts:
            del self._agents[host]
        self._actions.append(Disconnect(hosts))

    def _wanted(self, now: float) -> dict[str, int]:
        """Return the listed hosts that are not left out. Those that have the state come first, so they are kept."""
        hosts = [host for host in self._listed if self._resting_until.get(host, now) <= now]
        hosts.sort(key=lambda host: (host not in self.attempt.hosts, host not in self._agents))
        return self.limits.capped({host: self._listed[host] for host in hosts})

    def _follow_list(self, now: float) -> None:
        wanted = self._wanted(now)
        in_use = {} if self.phase is Phase.WAITING else self.attempt.hosts
        unwanted = [host for host in self._agents if host not in wanted and host not in in_use]
        if unwanted := [host for host in unwanted if not self._is_silent(host, now)]:
            self._disconnect(unwanted)
        for host in wanted:
            if host not in self._agents:
                self._agents[host] = Agent(now, now)
                self._actions.append(Connect(host))

    def _choose(self, now: float) -> tuple[dict[str, int], bool]:
        """Return the hosts that ranks can start on now, and whether it is worth waiting for more."""
        ready: dict[str, int] = {}
        expects_more = False
        for host, slots in self._wanted(now).items():
            agent = self._agents.get(host)
            if agent and agent.is_ready and not self._is_silent(host, now):
                ready[host] = slots
            elif host not in self._unreachable:
                expects_more |= agent is None or now - agent.since < GATHER_SECONDS or self._is_loading(agent, now)
        return ready, expects_more

    def _is_loading(self, agent: Agent, now: float) -> bool:
        """Return whether a host is importing PyTorch before the first attempt, which would otherwise end at once."""
        return self._is_first and bool(agent.report) and now - agent.since < CONNECT_SECONDS / 2

    @property
    def _is_first(self) -> bool:
        return self.attempt.number < self._first_attempt

    def _start_or_wait(self, now: float) -> None:
        hosts, expects_more = self._choose(now)
        count = sum(hosts.values())
        needed = self.limits.first if self._is_first else self.limits.least
        holders = self._holders()
        is_out_of_reach = bool(holders) and all(self._is_silent(host, now) for host in holders)
        resets = self.attempt.number - self._first_attempt + 1
        is_preparing = any(agent.report and not agent.is_ready for agent in self._agents.values())
        if self._is_stopping:
            self._exit(STOPPED_STATUS, "stopped by a signal")
        elif resets > self.limits.resets:
            self._exit(1, f"the job ends, because --reset-limit allows only {resets - 1} restarts")
        elif count >= needed and not is_out_of_reach:
            # After a failure, the hosts that are left should not be idle while others connect.
            if not (expects_more and self._is_first):
                self._start(hosts)
        elif now - self._waiting_since > self.limits.timeout and not is_preparing:
            reason = f"the job ends, because it has waited {self.limits.timeout:.0f} s (--elastic-timeout) for hosts"
            self._exit(1, reason)
        elif not self._has_said_waiting and not expects_more:
            self._has_said_waiting = True
            problem = f"{count} of the {needed} slots that the job needs are available"
            if is_out_of_reach:
                problem = f"{holders[0]} has the only copy of the last commit, and does not answer"
            self._say(f"{problem}; waiting for up to {self.limits.timeout:.0f} s")

    def _start(self, hosts: dict[str, int]) -> None:
        self.attempt = Attempt(self.attempt.number + 1, dict(hosts))
        self.phase = Phase.RUNNING
        resets = self.attempt.number - self._first_attempt
        places = ", ".join(f"{host}:{slots}" for host, slots in hosts.items())
        self._say(f"{f'restart {resets}' if resets else 'starting'} with {sum(hosts.values())} ranks on {places}")
        self._actions.append(Start(self.attempt.number, hosts))

    def _supervise(self, now: float) -> None:
        attempt = self.attempt
        if attempt.status is None:
            self._drop_stalled(now)
        if self.phase is not Phase.RUNNING:
            return
        can_go_on = self.limits.is_tolerant and sum(attempt.hosts.values()) >= self.limits.least
        # Ranks that are still starting cannot go on without others.
        can_go_on &= all(attempt.reports.get(host, Report()).has_started for host in attempt.hosts)
        if attempt.status is not None or (attempt.has_lost and not can_go_on) or self._is_over(now):
            self._clear()
            return
        hosts, expects_more = self._choose(now)
        is_withdrawn = any(self._listed.get(host, 0) < slots for host, slots in attempt.hosts.items())
        has_more = sum(hosts.values()) > sum(attempt.hosts.values()) and not expects_more
        has_more |= self._wants_ranks_back(now)
        # Without restarts to spare, more hosts are not worth the end of the job.
        has_more &= attempt.number - self._first_attempt < self.limits.resets
        if not attempt.is_asked and (self._is_stopping or is_withdrawn or has_more):
            attempt.is_asked = True
            self._actions.append(AskToLeave(attempt.number))

    def _wants_ranks_back(self, now: float) -> bool:
        """Return whether ranks that have died on living hosts of a tolerant job have had a cooldown, or are needed."""
        attempt = self.attempt
        dead = sum(report.joined - report.alive for host, report in attempt.reports.items() if host in attempt.hosts)
        if not (dead and self.limits.is_tolerant):
            return False
        attempt.rank_died_at = min(attempt.rank_died_at, now)
        cooldown = self.limits.cooldown[0] if self.limits.cooldown else math.inf
        return sum(attempt.hosts.values()) - dead < self.limits.least or now - attempt.rank_died_at >= cooldown

    def _is_over(self, now: float) -> bool:
        """Return whether all ranks have ended before their program has, so that mpirun has nothing more to say."""
        attempt = self.attempt
        reports = [attempt.reports.get(host, Report()) for host in attempt.hosts]
        if not attempt.any("joined") or any(report.alive for report in reports) or attempt.any("has_finished"):
            attempt.empty_since = math.inf
            return False
        attempt.empty_since = min(attempt.empty_since, now)
        return attempt.any("has_left") or now - attempt.empty_since > LINGER_SECONDS

    def _drop_stalled(self, now: float) -> None:
        attempt = self.attempt
        limit = self.limits.stall
        if now - attempt.dropped_at < limit:
            # The ranks that are left need some time to notice that.
            return
        reports = {host: attempt.reports.get(host, Report()) for host in attempt.hosts}
        stalled = [host for host, report in reports.items() if report.stopped > limit]
        if not stalled and any(report.waited > limit for report in reports.values()):
            # The last report of a host that has frozen may say that its ranks wait.
            stalled = [host for host in reports if now - self._agents[host].heard > limit / 2]
            stalled = stalled or [host for host, report in reports.items() if self._is_busy(host, report)]
        elif not stalled:
            return
        survivors = [host for host in reports if host not in stalled]
        if not stalled or not survivors:
            self._say(f"ranks have waited for each other for {limit:.0f} s")
            self._clear()
            return
        for host in stalled:
            self._drop(host, f"has stalled for {limit:.0f} s", now)
        if not self.limits.is_tolerant or any(now - self._agents[host].heard > limit / 2 for host in stalled):
            self._clear()
        attempt.dropped_at = now

    def _is_busy(self, host: str, report: Report) -> bool:
        """Return whether a host has a rank that has not started, or that runs and does not wait for others."""
        return report.joined < self.attempt.hosts[host] or report.waiting < report.alive

    def _clear(self) -> None:
        self.phase = Phase.CLEARING
        self._actions.append(Clear(self.attempt.number))

    def _is_cleared(self) -> bool:
        """Return whether all hosts have answered `Clear`. Only then is it known whether one of them has died."""
        return all(self.attempt.reports.get(host, Report()).is_cleared for host in self.attempt.hosts)

    def _conclude(self, now: float) -> None:
        attempt = self.attempt
        self.phase = Phase.WAITING
        self._waiting_since = now
        self._has_said_waiting = False
        if any(report.commits >= PROGRESS_COMMITS for report in attempt.reports.values()):
            self._failures = 0
        # mpirun may report success after a host has died, and in a tolerant job after all ranks have.
        has_finished = attempt.any("has_finished") or not (attempt.any("joined") or attempt.has_lost)
        has_resumed = attempt.any("has_resumed")
        if has_resumed or attempt.any("is_training"):
            self._was_training = attempt.any("is_training")
        if attempt.any("has_left"):
            self._rest_preempted(now)
        elif attempt.status == 0 and has_finished and self._was_training and not has_resumed:
            self._exit(1, ENDED_EARLY)
        elif attempt.status == 0 and has_finished:
            self._exit(0)
        elif attempt.status in FINAL_STATUSES and not attempt.has_lost:
            self._exit(attempt.status or 1)
        elif not attempt.has_lost:
            self._count_failure(now)

    def _rest_preempted(self, now: float) -> None:
        seconds = self.limits.cooldown[0] if self.limits.cooldown else PREEMPTION_SECONDS
        for host, report in self.attempt.reports.items():
            if report.is_preempted and host in self.attempt.hosts and not self._is_stopping:
                self._resting_until[host] = now + seconds
                self._say(f"{host} was preempted, and may return in {seconds:.0f} s")

    def _count_failure(self, now: float) -> None:
        attempt = self.attempt
        status = attempt.status or 1
        self._failures += 1
        was_killed = status in KILLED_STATUSES and not attempt.any("has_failed")
        if self._holders() and not (was_killed or attempt.any("has_resumed") or attempt.any("is_training")):
            self._say(FAILED_EARLY)
        if self._failures >= (MAX_KILLS if was_killed else MAX_FAILURES):
            reason = f"the job ends, because its ranks have failed {self._failures} times in a row"
            self._exit(status, reason)
            return
        self._say(f"the ranks failed with status {status}")
        failed = {host for host, report in attempt.reports.items() if report.has_failed}
        # The same error on only some hosts may be that of a broken GPU.
        others = sum(slots for host, slots in attempt.hosts.items() if host not in failed)
        if self._failures > 1 and failed == self._failed_hosts and others >= self.limits.least:
            for host in sorted(failed):
                self._drop(host, "has failed twice in a row", now)
        self._failed_hosts = failed
