"""`python -m bench.storms`: a greedy client beside a bystander, on three members with a quarter of a core each.

Prints the tables of bench/README.md, and exits with 1 if kvstore misses a condition. It needs root and Go.
The logs of the members and the clients go to build/bench/storms.

Each row has a new cluster of three members on one machine. The set-up begins once the comparison that follows a start
is over. Then a cgroup limits each member to a quarter of a core (25 ms in every 100 ms). The flags are those of the
benchmarks, and kvstore has the response budget of a member with 2 GiB.

The greedy client spreads 6 connections over the members, and exits after 30 s. Its callers call again at once after a
success, and retry 1 s after the start of a failed attempt. Their deadline is 10 s unless the list gives another.
With `--users`, the cluster has mutual TLS, each of the two clients has its own user, and the greedy one has 200
connections that share a token.

- mutex: 800 contenders, each with a session, lock and unlock one `concurrency.Mutex`, without a deadline. A success
  is a lock with its unlock.
- transactions: 1,000 callers send transactions of 100 small puts, with a deadline of 1 s. A success is a transaction.
- values: 200 callers put incompressible values of 1 MB. A success is a put.
- lists: 100 callers read a range of 5,000 values of 2 kB. A success is a range.
- watchers: 5,000 watches open on one prefix, while 10 callers put keys under it. A success is an event or a put.
- reconnects: 200 callers each open a further connection, get a key and disconnect. A success is a get.
- expiry: 200 callers grant up to 10,000 leases with one key each. All expire halfway through the storm, when the
  grants stop. A success is a lease with its key.
- logins: 200 callers log in with a password. This storm always has TLS and users. A success is a login.

The bystander is another process, with one connection to each member and no failover between them. Over each
connection it holds a lock with a TTL of 10 s, and makes puts and linearizable gets in turns, 0.25 s apart and with a
deadline of 5 s. The measurement lasts until 5 s after the storm, and the verdict names each condition that was
missed.

- pause: At most 2 s pass between two successful calls on each of the bystander's connections. That includes its own
  0.25 s.
- calls: None of the bystander's calls fails.
- locks: None of the bystander's three sessions expires.
- leader: Afterwards, the members that respond report the same leader and Raft term as before.
- memory: No member has more than 2 GiB of anonymous resident memory, which is the Helm chart's limit.
- recovery: From 3 s to 5 s after the storm, no pause exceeds 0.75 s.

Goodput is the rate of calls that succeed within their deadline of 1 s. It is measured without a bystander, for
transactions of 100 puts and for single puts of 256 B. The peak is the best rate of 12, 36, 108 and more callers, for
3 s each, until the mean latency exceeds 0.25 s. Calls then start at five times that rate for 30 s, whether or not
earlier ones have returned, and are not retried. Goodput is only reported, and is no condition. If the generator needs
all the cores that the members leave, calls expire before they are sent, and the row understates the system's goodput.
That happens with single puts on two cores.
"""

import argparse
import asyncio
import json
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any, Final

from bench.builds import CHECKOUT
from bench.clusters import USER, Members, cluster, etcd_release, resident_bytes
from bench.delays import go_program
from kvstore.operations.consistency.periodic_check import POLL_SECONDS, START_SECONDS
from tests.jepsen.guard import Guarded
from tests.jepsen.sick.faults import cpu_quota
from tests.jepsen.sick.probes import experiences
from tests.support.figures import note_failure, note_row

STORMS: Final = ("mutex", "transactions", "values", "lists", "watchers", "reconnects", "expiry", "logins")
GOODPUTS: Final = ("goodput-transactions", "goodput-puts")
STORM_HEADER: Final = """
| storm | system | longest pause, s | failed calls | lost locks | leader | memory, MiB | pause afterwards, s \
| greedy: succeeded / failed | verdict |
|---|---|--:|--:|--:|--:|--:|--:|--:|---|"""
GOODPUT_HEADER: Final = """
| load | system | peak, calls/s | at five times the peak | ratio | generator, cores |
|---|---|--:|--:|--:|--:|"""

# kvstore would derive this budget from a memory limit of MEMORY_BYTES_MAX.
FLAGS: Final = {"kvstore": [f"--max-response-memory-bytes={512 << 20}"], "etcd": []}
BYSTANDER: Final = "bystander"
CPU_SHARE: Final = 0.25
RECOVERY_SECONDS: Final = 3.0
AFTERWARDS_SECONDS: Final = 2.0

PAUSE_SECONDS_MAX: Final = 2.0
NORMAL_PAUSE_SECONDS_MAX: Final = 0.75  # the bystander itself waits for 0.25 s between its calls
MEMORY_BYTES_MAX: Final = 2 << 30  # the Helm chart's limit


@dataclass
class Outcome:
    cells: list[object]
    conditions: dict[str, bool]


@dataclass
class Trial:
    """One workload on a new cluster of one system."""

    workload: str
    members: Members
    options: argparse.Namespace
    cgroup: str
    logs: Path

    @contextmanager
    def client(self, workload: str, user: str) -> Iterator[subprocess.Popen[bytes]]:
        """Start a workload of the Go program, and wait until it is ready. It continues when its input closes."""
        login = self.members.login
        task = {
            "Workload": workload,
            "Members": self.members.urls,
            "Clients": self.options.connections,
            "Seconds": self.options.seconds,
            "Login": login | {"User": user} if login else None,
        }
        command = [go_program(), json.dumps(task)]
        with (
            (self.logs / f"{workload}.log").open("wb") as log,
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log) as process,
        ):
            try:
                self.read_line(process)
                yield process
            finally:
                process.kill()

    def read_line(self, process: subprocess.Popen[bytes]) -> bytes:
        if line := process.stdout.readline():
            return line
        raise ChildProcessError(f"a client has exited; see {self.logs}")

    def result(self, process: subprocess.Popen[bytes]) -> dict[str, Any]:
        process.stdin.close()
        return json.loads(self.read_line(process))

    @contextmanager
    def throttled(self) -> Iterator[None]:
        with ExitStack() as stack:
            for number, pid in enumerate(self.members.pids):
                stack.enter_context(cpu_quota(CPU_SHARE, pid, f"{self.cgroup}/m{number + 1}"))
            yield

    async def peak_memory(self, until: float) -> int:
        peak = 0
        while time.time() < until:
            peak = max(peak, *(resident_bytes(pid, "RssAnon") for pid in self.members.pids))
            await asyncio.sleep(0.1)
        return peak

    async def leaders(self) -> set[tuple[int, int]]:
        """Return the leader and the term of each member that responds. etcd's term alone may lag behind."""
        states = await asyncio.gather(*(self.members.state(number, 5) for number in range(self.members.size)))
        return {(state.leader, state.term) for state in states if state is not None}


async def storm(trial: Trial) -> Outcome:
    with trial.client(trial.workload, USER) as greedy, trial.client("bystander", BYSTANDER) as bystander:
        leaders = await trial.leaders()
        with trial.throttled():
            greedy.stdin.close()
            began = time.time()
            recovered = began + trial.options.seconds + RECOVERY_SECONDS
            ended = recovered + AFTERWARDS_SECONDS
            memory = await trial.peak_memory(ended)
            report = trial.result(bystander)
        load = trial.result(greedy)

    has_same_leader = await trial.leaders() == leaders
    leader = "stays" if has_same_leader else "lost"
    pause = longest_pause(report, began, ended)
    pause_afterwards = longest_pause(report, recovered, ended)
    failed = sum(report["failed"].values())
    lost = len(report["lost"])
    attempts = f"{load['succeeded']:,} / {load['failed']:,}"
    return Outcome(
        [f"{pause:.1f}", failed, lost, leader, f"{memory >> 20:,}", f"{pause_afterwards:.1f}", attempts],
        {
            "pause": pause <= PAUSE_SECONDS_MAX,
            "calls": failed == 0,
            "locks": lost == 0,
            "leader": has_same_leader,
            "memory": memory <= MEMORY_BYTES_MAX,
            "recovery": pause_afterwards <= NORMAL_PAUSE_SECONDS_MAX,
        },
    )


def longest_pause(report: dict[str, Any], began: float, ended: float) -> float:
    return max(probe.pause for probe in experiences(report, began, ended) if probe.name.startswith("calls."))


async def goodput(trial: Trial) -> Outcome:
    with trial.client(trial.workload, USER) as greedy, trial.throttled():
        load = await asyncio.to_thread(trial.result, greedy)
    ratio = load["overloaded"] / load["peak"]
    return Outcome(
        [f"{load['peak']:,.0f}", f"{load['overloaded']:,.0f}", f"{ratio:.2f}", f"{load['generator_cores']:.1f}"],
        {},
    )


@asynccontextmanager
async def new_trial(workload: str, system: str, options: argparse.Namespace, cgroup: str) -> AsyncIterator[Trial]:
    logs = CHECKOUT / "build/bench/storms" / f"{workload}-{system}{'-users' if options.users else ''}"
    logs.mkdir(parents=True, exist_ok=True)
    has_users = options.users or workload == "logins"
    async with cluster(system, tls=has_users, flags=FLAGS[system], code=options.code) as (members, _):
        try:
            await asyncio.sleep(START_SECONDS + 2 * POLL_SECONDS)  # the first comparison is quick in an empty store
            if has_users:
                await members.enable_auth(users=(USER, BYSTANDER))
            yield Trial(workload, members, options, cgroup, logs)
        finally:
            for log in members.data_dir(0).parent.glob("*.log"):
                shutil.copy(log, logs)


async def print_tables(options: argparse.Namespace, cgroup: str) -> bool:
    """Return whether kvstore has met every condition."""
    has_passed = True
    for header, workloads, measure in (STORM_HEADER, STORMS, storm), (GOODPUT_HEADER, GOODPUTS, goodput):
        chosen = [workload for workload in workloads if workload in options.storms]
        if chosen:
            print(header, flush=True)
        for workload, system in product(chosen, options.systems):
            try:
                async with new_trial(workload, system, options, cgroup) as trial:
                    outcome = await measure(trial)
            except ChildProcessError as error:
                outcome = Outcome([], {str(error): False})
            missed = [name for name, is_met in outcome.conditions.items() if not is_met]
            cells = list(outcome.cells)
            if outcome.conditions:
                cells.append(f"misses: {', '.join(missed)}" if missed else "ok")
            print("|", " | ".join(map(str, [workload, system, *cells])), "|", flush=True)
            if outcome.cells:
                note_row(measure.__name__, [workload, system], cells)
            if missed and system == "kvstore":
                note_failure(workload)
                has_passed = False
    return has_passed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.storms", description=__doc__)
    parser.add_argument("--storms", nargs="+", choices=STORMS + GOODPUTS, default=STORMS + GOODPUTS)
    parser.add_argument("--systems", nargs="+", choices=list(FLAGS), default=list(FLAGS))
    parser.add_argument("--seconds", type=float, default=30.0, help="the length of each storm")
    parser.add_argument("--users", action="store_true", help="with mutual TLS, and a user for each of the two clients")
    parser.add_argument("--connections", type=int, help="of the greedy client; by default 6, or 200 with --users")
    parser.add_argument("--code", type=Path, help="the checkout or build that kvstore's members run")
    options = parser.parse_args()
    if options.connections is None:
        options.connections = 200 if options.users else 6

    go_program()
    peer = f"; etcd {etcd_release()}" if "etcd" in options.systems else ""
    print(f"{options.seconds:g} s each over {options.connections} connections{peer}")
    guarded = Guarded()
    guarded.guard()
    try:
        return 0 if asyncio.run(print_tables(options, guarded.prefix)) else 1
    finally:
        guarded.close()


if __name__ == "__main__":
    sys.exit(main())
