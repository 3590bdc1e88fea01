"""Measure the share of time in useful steps when one of four emulated hosts dies every minute, and returns.

    pip install torchft==0.2.0 "opentelemetry-sdk==1.39.*"
    python mpi_scripts/benchmarks/dying_hosts.py

A step is useful unless it is taken again, and counts for the hosts that took part. The launcher, torchrun's store and
torchft's lighthouse run outside of these hosts. The script needs root and an idle machine.
"""

from __future__ import annotations

import argparse
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[2] / "tests" / "jobs"))
from elastic_jobs import Cluster, cluster
from nodes import enter_own_mounts

WORKER = str(Path(__file__).with_name("dying_hosts_worker.py"))
HOSTS = (1, 2, 3, 4)
METHODS = ("restart", "continue", "torchrun", "torchft")
OFF_SECONDS = 10
SERVER, PORT = "10.0.0.254", 29400
SERVERS = {
    "torchrun": f"import torch; server = torch.distributed.TCPStore('{SERVER}', {PORT}, is_master=True)",
    "torchft": "from torchft.coordination import LighthouseServer; "
    f"server = LighthouseServer('{SERVER}:{PORT}', 3, join_timeout_ms=500, heartbeat_timeout_ms=500)",
}
# With their default timeouts, both rivals would wait for 5 to 30 s after each death. torchrun may now take busy hosts
# for dead and admit no new one, but with twice the time for a heartbeat it loses more.
RENDEZVOUS = "is_host=0,last_call_timeout=1,keep_alive_interval=1,keep_alive_max_attempt=2"
WORKERS = {
    "torchrun": "env TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 torchrun --nnodes 3:4 --max-restarts 1000 --rdzv-id job "
    f"--rdzv-backend c10d --rdzv-endpoint {SERVER}:{PORT} --rdzv-conf {RENDEZVOUS} {shlex.quote(WORKER)} checkpoints",
    "torchft": f"env TORCHFT_LIGHTHOUSE=http://{SERVER}:{PORT} python {shlex.quote(WORKER)} torchft",
}


@contextmanager
def host_names() -> Iterator[None]:
    """Let this process and its children resolve the names of the hosts, as both rivals require."""
    enter_own_mounts()
    with tempfile.NamedTemporaryFile("w") as file:
        file.write("127.0.0.1 localhost\n")
        file.writelines(f"10.0.0.{number} host{number}\n" for number in HOSTS)
        file.flush()
        subprocess.run(["mount", "--bind", file.name, "/etc/hosts"], check=True)
        yield


def start_job(hosts: Cluster, method: str) -> Callable[[int], object]:
    """Start a job, and return what has to be called with the number of a host that has returned."""
    if method not in WORKERS:
        hosts.list(*HOSTS)
        program = ["python", WORKER, "commits", "--on_failure", "continue" if method == "continue" else "abort"]
        hosts.launch("-np 4 --min-np 3 --blacklist-cooldown-range 1 1", *program)
        return lambda _: None

    def start_worker(number: int) -> None:
        hosts.start([hosts.agent, f"host{number}", f"cd {hosts.folder} && exec {WORKERS[method]}"])

    server = f"{SERVERS[method]}; print('serving', flush=True); import signal; signal.pause()"
    hosts.process = hosts.start([sys.executable, "-c", server])
    hosts.wait_for(lambda: "serving" in hosts.output)
    for number in HOSTS:
        start_worker(number)
    return start_worker


def useful_steps(hosts: Cluster) -> list[dict[str, Any]]:
    """Return the last record of each step."""
    return list({record["step"]: record for record in hosts.steps}.values())


def sleep_until(moment: float) -> None:
    """Sleep until a time of the monotonic clock."""
    time.sleep(max(0.0, moment - time.monotonic()))


def measure(method: str, deaths: int, period: float) -> None:
    """Run the job of a method, and print its line."""
    with tempfile.TemporaryDirectory() as name, cluster(len(HOSTS), Path(name)) as hosts:
        welcome = start_job(hosts, method)
        hosts.wait_for_steps(len(HOSTS), 16 * len(HOSTS))
        # The steps that the first death undoes belong to the measurement.
        begin = time.monotonic() - 2
        for death in range(deaths):
            number = HOSTS[death % len(HOSTS)]
            sleep_until(begin + 2 + death * period)
            hosts.kill(number)
            time.sleep(OFF_SECONDS)
            hosts.revive(number)
            welcome(number)
        end = begin + deaths * period
        sleep_until(end)
        steps = [step for step in useful_steps(hosts) if begin <= step["time"] <= end]
    lengths = [new["time"] - old["time"] for old, new in pairwise(steps)]
    # Every second step includes a commit or a checkpoint, which is no useful work.
    seconds = statistics.quantiles(lengths, n=4)[0]
    share = sum(step["size"] for step in steps) * seconds / (len(HOSTS) * (end - begin))
    pauses = " ".join(f"{length - seconds:.1f}" for length in lengths if length > 2 * seconds)
    sizes = " ".join(str(size) for size, _ in groupby(step["size"] for step in steps))
    print(
        f"{method:9} useful {share:6.1%}  step {1e3 * seconds:.0f} ms  hosts {sizes}  pauses (s) {pauses}", flush=True
    )


def main() -> None:
    """Measure each method."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--deaths", type=int, default=3)
    parser.add_argument("--period", type=float, default=60, help="seconds from one death to the next")
    options = parser.parse_args()
    print(f"{'limit':9} useful {1 - OFF_SECONDS / options.period / len(HOSTS):6.1%}", flush=True)
    with host_names():
        for method in options.methods:
            measure(method, options.deaths, options.period)


if __name__ == "__main__":
    main()
