"""The decisions of an elastic job, in a made-up cluster where anything happens at any time."""

import math
import random
import socket
from collections import Counter
from dataclasses import dataclass, field

import pytest

from hvd_gossip.membership import agent, discovery, messages, preloader
from hvd_gossip.membership.commits import Commit, choose, rating
from hvd_gossip.membership.decisions import Limits, Membership, Phase
from hvd_gossip.membership.discovery import Discovery
from hvd_gossip.membership.messages import Exit, Report

HOSTS = [f"host{number}" for number in range(5)]
STALL = 6


@dataclass
class Host:
    is_on: bool = True
    is_frozen: bool = False
    is_hanging: bool = False
    has_agent: bool = False
    report: Report = field(default_factory=Report)


class Cluster:
    """Behaves as agents, ranks and mpirun do, one second at a time, and checks each action."""

    def __init__(self, limits, listed):
        self.limits = limits
        self.membership = Membership(limits, 0)
        self.hosts = {name: Host() for name in HOSTS}
        self.now = 0
        self.running = {}
        self.attempt = 0
        self.is_asked = False
        self.progress = 0
        self.starts = []
        self.lines = []
        self.lost_at = {}
        self.end = None
        self.list(listed)

    def list(self, listed):
        self.listed = dict(listed)
        self.membership.discover(listed)

    def run(self, seconds):
        for _ in range(seconds):
            if self.end:
                return
            self.now += 1
            self.train()
            for name, host in self.hosts.items():
                if host.has_agent and not host.is_on:
                    host.has_agent = False
                    self.membership.lose(name, "no route", self.now)
                elif host.has_agent and not host.is_frozen:
                    self.membership.hear(name, host.report, self.now)
                    host.report = host.report._replace(is_ready=True)
            for action in self.membership.decide(self.now):
                assert self.end is None
                self.carry_out(action)

    def update(self, names, **fields):
        for name in names:
            self.hosts[name].report = self.hosts[name].report._replace(**fields)

    def train(self):
        if self.limits.is_tolerant:
            self.running = {name: n for name, n in self.running.items() if self.has_ranks(name)}
        hosts = {name: self.hosts[name] for name in self.running}
        if not hosts:
            return
        if len(hosts) == 1:
            # A rank that nobody waits for cannot be told from a slow one.
            next(iter(hosts.values())).is_hanging = False
        if not all(map(self.has_ranks, hosts)) or any(host.is_frozen or host.is_hanging for host in hosts.values()):
            for name, host in hosts.items():
                if not host.is_hanging and not host.is_frozen:
                    self.update([name], waiting=host.report.alive, waited=host.report.waited + 1)
            return
        self.progress += 1
        for name, host in hosts.items():
            self.update([name], waiting=0, waited=0, commits=host.report.commits + 1, held=self.attempt)
        if self.is_asked:
            self.exit_ranks(messages.STOPPED_STATUS, has_left=True)

    def has_ranks(self, name):
        host = self.hosts[name]
        return host.is_on and host.has_agent and host.report.attempt == self.attempt

    def exit_ranks(self, status, **fields):
        self.update(filter(self.has_ranks, self.running), alive=0, waiting=0, waited=0, **fields)
        if self.running:
            self.membership.end(self.attempt, status)
        self.running = {}

    def carry_out(self, action):
        match action:
            case messages.Say(text):
                self.lines.append(text)
            case messages.Connect(name):
                assert not self.hosts[name].has_agent and name in self.listed
                self.hosts[name].has_agent = True
                self.hosts[name].report = Report()
            case messages.Disconnect(names):
                for name in names:
                    self.hosts[name].has_agent = self.hosts[name].is_hanging = False
            case messages.Start(attempt, hosts):
                assert not self.running and attempt > self.attempt
                assert (self.limits.least if self.starts else self.limits.first) <= sum(hosts.values())
                assert sum(hosts.values()) <= self.limits.most and len(self.starts) <= self.limits.resets
                assert all(self.hosts[name].has_agent and 0 < n <= self.listed[name] for name, n in hosts.items())
                self.attempt, self.running, self.is_asked = attempt, dict(hosts), False
                self.starts.append(dict(hosts))
                for name, n in hosts.items():
                    held = self.hosts[name].report.held
                    self.hosts[name].report = Report(True, held, attempt, joined=n, alive=n, has_started=True)
            case messages.AskToLeave(attempt):
                assert attempt == self.attempt
                self.is_asked = True
            case messages.Clear(attempt):
                self.running = {}
                for name, host in self.hosts.items():
                    host.is_hanging = False
                    self.update([name], attempt=attempt, is_cleared=True, alive=0, waiting=0, waited=0)
            case Exit():
                self.end = action

    def disturb(self, draw):
        name = draw.choice(HOSTS)
        host = self.hosts[name]
        event = draw.choice(["list", "list", "die", "boot", "boot", "freeze", "thaw", "thaw", "hang", "kill"])
        if event == "list":
            self.list({name: draw.randint(1, 2) for name in draw.sample(HOSTS, draw.randint(0, 5))})
        elif event == "die":
            host.is_on = False
        elif event == "boot" and not host.has_agent:
            host.is_on = True
        elif event in ("freeze", "thaw"):
            host.is_frozen = event == "freeze"
        elif event == "hang":
            host.is_hanging = name in self.running
        elif event == "kill":
            self.exit_ranks(137)


def started(listed=("host0", "host1"), **limits):
    cluster = Cluster(Limits(**{"first": 1, "least": 1, "stall": STALL, **limits}), dict.fromkeys(listed, 1))
    cluster.run(8)
    return cluster


def test_any_sequence_of_events_leaves_a_job_that_trains_on_all_hosts_or_has_ended_for_a_reason():
    outcomes = Counter()
    for seed in range(300):
        draw = random.Random(seed)
        least = draw.randint(1, 3)
        most = draw.choice([4, math.inf])
        timeout = draw.choice([20, 1000])
        limits = Limits(least, least, most, draw.choice([8, math.inf]), (2, 10), timeout, STALL, draw.random() < 0.5)
        cluster = Cluster(limits, dict.fromkeys(HOSTS[:3], 1))
        for _ in range(40):
            cluster.disturb(draw)
            cluster.run(draw.choice([0, 0, 1, 2, 5, 15]))
        cluster.run(1)
        for host in cluster.hosts.values():
            host.is_on, host.is_frozen = True, False
        cluster.list(dict.fromkeys(HOSTS, 1))
        cluster.run(60)
        if cluster.end:
            assert cluster.end.status and cluster.lines[-1].startswith("the job ends, because"), seed
            outcomes["ended"] += 1
            continue
        progress = cluster.progress
        cluster.run(5)
        assert cluster.progress == progress + 5, seed
        assert sum(cluster.running.values()) >= min(5, most) or len(cluster.starts) > limits.resets, seed
        cluster.exit_ranks(0, has_finished=True)
        cluster.run(3)
        assert cluster.end == Exit(0) and cluster.membership.phase is Phase.DONE, seed
        outcomes["finished"] += 1
    assert min(outcomes["ended"], outcomes["finished"]) > 50, outcomes


def test_hosts_that_have_the_state_are_kept_when_there_are_too_many():
    cluster = started(most=3)
    cluster.list({"host4": 2, "host3": 1, "host1": 1, "host0": 1})
    cluster.run(8)
    assert cluster.starts == [{"host0": 1, "host1": 1}, {"host1": 1, "host0": 1, "host4": 1}]


@pytest.mark.parametrize("fault", ["is_frozen", "is_hanging"])
@pytest.mark.parametrize("is_tolerant", [False, True])
def test_only_the_host_that_stalls_is_dropped(fault, is_tolerant):
    cluster = started(HOSTS[:3], is_tolerant=is_tolerant)
    setattr(cluster.hosts["host1"], fault, True)
    cluster.run(STALL - 1)
    assert len(cluster.running) == 3
    cluster.run(30)
    assert list(cluster.running) == ["host0", "host2"]
    assert len(cluster.starts) == (1 if is_tolerant and fault == "is_hanging" else 2)


@pytest.mark.parametrize(
    ("limits", "starts"), [({}, [1, 1]), ({"cooldown": (10, 30)}, [1, 2]), ({"first": 2, "least": 2}, [2, 2])]
)
def test_a_rank_of_a_tolerant_job_returns_after_the_cooldown_or_when_it_is_needed(limits, starts):
    cluster = started(is_tolerant=True, **limits)
    cluster.update(["host1"], alive=0)
    for count in starts:
        cluster.run(8)
        assert len(cluster.starts) == count


def test_the_cooldown_doubles_within_its_range():
    cluster = started(cooldown=(10, 30))
    for seconds in (10, 20, 30, 30):
        cluster.hosts["host1"].is_on = False
        cluster.run(1)
        cluster.hosts["host1"].is_on = True
        cluster.run(seconds - 1)
        assert list(cluster.running) == ["host0"]
        cluster.run(8)
        assert len(cluster.running) == 2


def test_the_only_host_with_the_state_is_waited_for():
    cluster = started(["host0"], timeout=100)
    cluster.hosts["host0"].is_frozen = True
    cluster.list({"host1": 1})
    cluster.run(50)
    assert len(cluster.starts) == 1 and "host0 has the only copy" in cluster.lines[-1]
    cluster.hosts["host0"].is_frozen = False
    cluster.run(3)
    assert cluster.running == {"host1": 1}


def test_below_the_least_number_the_job_says_so_once_and_ends_with_its_state():
    cluster = started(first=2, least=2, timeout=30)
    cluster.list({"host0": 1})
    cluster.run(30)
    assert cluster.end is None
    cluster.run(5)
    assert cluster.end == Exit(1)
    assert sum("1 of the 2 slots" in line for line in cluster.lines) == 1


def test_the_timeout_waits_for_a_host_that_is_importing_pytorch():
    membership = Membership(Limits(1, 1, timeout=5), 0)
    membership.discover({"host0": 1})
    for now in range(20):
        membership.hear("host0", Report(is_ready=now == 19), now)
        membership.decide(now)
    assert membership.phase is Phase.RUNNING


def test_success_is_not_believed_after_a_host_has_died():
    cluster = started()
    cluster.hosts["host1"].is_on = False
    cluster.exit_ranks(0)
    cluster.run(5)
    assert cluster.end is None and cluster.running == {"host0": 1}


def test_a_host_whose_ranks_alone_fail_twice_is_dropped():
    cluster = started()
    for _ in range(2):
        cluster.update(["host1"], has_failed=True)
        cluster.exit_ranks(1)
        cluster.run(2)
    assert cluster.running == {"host0": 1}


def test_a_commit_that_was_cut_off_is_never_chosen():
    draw = random.Random(0)
    for _ in range(200):
        # Each rank has not begun commit 8, is writing it, or has completed it. Then some hosts die.
        stages = [draw.choice([(6, 7), (7,), (7, 8)]) for _ in range(4)]
        survivors = draw.sample(range(4), draw.randint(1, 4))
        files = [Commit(0, 2, number, rank) for rank in survivors for number in stages[rank]]
        number = min(max(stages[rank]) for rank in survivors)
        assert choose([*files, Commit(0, 1, 99, 0)]) == [Commit(0, 2, number, rank) for rank in sorted(survivors)]
    assert rating([]) < rating([Commit(0, 1, 9, 0)]) < rating([Commit(0, 2, 1, 0)])


def test_the_output_of_a_discovery_script_is_read_as_people_write_it(tmp_path):
    text = "\ufeffa:2\r\n\r\n b : 1 # spot\r\nc\r\nd slots=3\r\na:2\r\ne:0\r\n127.0.0.1:1\r\nlocalhost:2"
    (tmp_path / "hosts").write_bytes(text.encode())
    assert Discovery(f"cat {tmp_path}/hosts", 4).find() == {"a": 2, "b": 1, "c": 4, "d": 3, "localhost": 3}


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("echo a:1; echo expired >&2; exit 3", r"failed with status 3 \(expired\)"),
        ("sleep 100 & sleep 100", "has not ended within"),
        ("echo a:many", "printed 'a:many', but expected HOST or HOST:SLOTS"),
        ("echo -oProxyCommand=x:1", "but expected HOST"),
        ("echo 503", "but expected HOST"),
        (r"printf '\377\376a'", "but expected HOST"),
        ("echo a", "--slots-per-host is not set"),
    ],
)
def test_a_discovery_script_that_does_not_work_gets_one_line(script, message, monkeypatch):
    monkeypatch.setattr(discovery, "SCRIPT_SECONDS", 0.5 if "sleep" in script else 30)
    with pytest.raises(ValueError, match=message) as error:
        Discovery(script, None).find()
    assert "\n" not in str(error.value)


def test_a_process_that_has_opened_a_gpu_is_recognized(tmp_path, monkeypatch):
    monkeypatch.setattr(preloader, "GPU_DEVICES", (str(tmp_path / "nvidia"),))
    with (tmp_path / "nvidiactl").open("w"):
        assert preloader.has_opened_gpu()
    assert not preloader.has_opened_gpu()


def test_an_agent_does_not_wait_for_a_folder_that_is_open_to_others(tmp_path, monkeypatch):
    (tmp_path / "agent").touch()
    tmp_path.chmod(0o777)
    monkeypatch.setattr(agent, "time", None)
    with pytest.raises(SystemExit, match="belongs to another"), agent.own_folder(tmp_path):
        pass


def test_the_preloader_knows_the_user_at_the_other_end(monkeypatch):
    first, second = socket.socketpair()
    with first, second:
        assert preloader.is_same_user(first)
        monkeypatch.setattr(preloader.os, "getuid", lambda: 12345)
        assert not preloader.is_same_user(first)


@pytest.mark.parametrize("has_resumed", [True, False])
def test_a_script_that_ends_before_it_has_caught_up_does_not_succeed(has_resumed):
    cluster = started()
    cluster.exit_ranks(0, has_finished=True, is_training=True, has_resumed=has_resumed)
    cluster.run(3)
    assert cluster.end == Exit(0 if has_resumed else 1)
