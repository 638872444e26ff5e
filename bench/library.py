"""raft.Member beside PySyncObj: commands per second, failover time, and commands lost when all members are killed.

Each library runs a counter in three processes, with its log on the disk of the temporary directory. The callers are
inside a member. PySyncObj runs with its defaults, and tuned for speed; it does not fsync its journal.

With `--against`, it compares only the commands per second, in turns, with those of the library at another commit.

    python -m bench.library [--rounds 3] [--seconds 3] [--against COMMIT]

PySyncObj is release 0.3.17. Its default timers set its default rates, so the tuned one has ticks of 1 ms, and also
runs unbatched. Its election timeout is 0.4 to 1.4 s, and that of `raft.Member` is 1 to 2 s, so it replaces a frozen
leader sooner. Its commands do not survive a power failure.
"""

import argparse
import asyncio
import contextlib
import mmap
import signal
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from tests.support.builds import build_of, commit_of
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

OURS: Final = "raft.Member"
PYSYNCOBJ: Final = {
    "PySyncObj": {},
    "PySyncObj, 1 ms ticks": {"autoTickPeriod": 0.001, "appendEntriesPeriod": 0.002},
    "PySyncObj, unbatched": {"appendEntriesUseBatch": False},
}
# What a member publishes in a memory-mapped file, which survives kill -9: how many commands its callers have
# completed, and their highest result.
GAUGES: Final = struct.Struct("<2q")


class Gauges:
    def __init__(self, path: Path) -> None:
        with path.open("r+b") as file:
            self.values = memoryview(mmap.mmap(file.fileno(), GAUGES.size)).cast("q")

    def completed(self, result: int) -> None:
        self.values[0] += 1
        self.values[1] = max(self.values[1], result)


async def run_ours(folder: Path, address: str, peers: list[str], gauges: Gauges) -> None:
    from raft import Member, State

    class Counter(State):
        value = 0

        def apply(self, amount: int) -> int:
            self.value += amount
            return self.value

    async def call() -> None:
        while True:
            gauges.completed(await member.execute(1))

    async with Member(Counter(), folder, address, peers) as member, asyncio.TaskGroup() as callers:
        while request := await asyncio.to_thread(sys.stdin.readline):
            for _ in range(int(request)):
                callers.create_task(call())
            print(int(member.is_leader) if int(request) >= 0 else await member.execute(0, timeout=None), flush=True)


def run_pysyncobj(folder: Path, address: str, peers: list[str], gauges: Gauges, **options: Any) -> None:
    from pysyncobj import SyncObj, SyncObjConf, SyncObjException
    from pysyncobj.batteries import ReplCounter

    def call(result: int | None = None, failure: int = 1) -> None:
        if not failure:
            gauges.completed(result)
        counter.add(1, callback=call)

    def read() -> int:
        while True:
            with contextlib.suppress(SyncObjException):
                return counter.add(0, sync=True, timeout=2)

    counter = ReplCounter()
    files = {"journalFile": str(folder / "journal"), "fullDumpFile": str(folder / "dump")}
    member = SyncObj(address, peers, SyncObjConf(connectionRetryTime=0.1, **files, **options), consumers=[counter])
    for request in sys.stdin:
        for _ in range(int(request)):
            call()
        print(int(member._isLeader()) if int(request) >= 0 else read(), flush=True)


class Trio:
    """Three members. A request on stdin is a number of callers to start, or -1 to read the counter through the log."""

    def __init__(self, library: str, folder: Path) -> None:
        self._addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self._library = library
        self._folders = [folder / str(number) for number in range(3)]
        self.processes: list[subprocess.Popen[str]] = []
        for path in self._folders:
            path.mkdir()
            (path / "gauges").write_bytes(bytes(GAUGES.size))
        self.gauges = [Gauges(path / "gauges").values for path in self._folders]

    def start(self) -> int:
        """Start all members, and return the number of the leader."""
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        self.processes = []
        for folder, address in zip(self._folders, self._addresses, strict=True):
            peers = [other for other in self._addresses if other != address]
            command = [sys.executable, "-m", "bench.library", "--member", self._library, str(folder), address, *peers]
            self.processes.append(subprocess.Popen(command, text=True, bufsize=1, **pipes))
        for number in range(3):
            self.ask(number, -1)
        wait_for(lambda: sum(self.ask(number, 0) for number in range(3)) == 1, "one leader")
        return max(range(3), key=lambda number: self.ask(number, 0))

    def ask(self, number: int, request: int) -> int:
        print(request, file=self.processes[number].stdin)
        return int(self.processes[number].stdout.readline())

    def kill(self) -> None:
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.wait()

    def rate(self, number: int, seconds: float) -> float:
        time.sleep(0.3)
        before = self.gauges[number][0]
        began = time.perf_counter()
        time.sleep(seconds)
        return (self.gauges[number][0] - before) / (time.perf_counter() - began)


@contextlib.contextmanager
def running(library: str) -> Iterator[tuple[Trio, int]]:
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        trio = Trio(library, Path(folder))
        try:
            yield trio, trio.start()
        finally:
            trio.kill()


def measure(library: str, seconds: float) -> dict[str, float]:
    found = {}
    with running(library) as (trio, leader):
        trio.ask(leader, 1)
        found["1 caller, per s"] = trio.rate(leader, seconds)
        trio.ask(leader, 49)
        found["50 callers, per s"] = trio.rate(leader, seconds)
        trio.kill()
        acknowledged = trio.gauges[leader][1]
        successor = trio.start()
        found["lost after kill -9 of all"] = max(acknowledged - trio.ask(successor, -1), 0)
        found["failover after kill -9, ms"] = failover(trio, successor, signal.SIGKILL)
    with running(library) as (trio, leader):
        found["failover after SIGSTOP, ms"] = failover(trio, leader, signal.SIGSTOP)
    return found


def rates(library: str, seconds: float) -> dict[str, float]:
    with running(library) as (trio, leader):
        trio.ask(leader, 1)
        single = trio.rate(leader, seconds)
        trio.ask(leader, 49)
        return {"1 caller, per s": single, "50 callers, per s": trio.rate(leader, seconds)}


def compare(commit: str, rounds: int, seconds: float) -> None:
    """Print this checkout's rates beside those of a commit. Which of the two goes first alternates."""
    libraries = [str(build_of(commit_of(commit))), OURS]
    results: dict[str, list[dict[str, float]]] = {library: [] for library in libraries}
    for number in range(rounds):
        for library in reversed(libraries) if number % 2 else libraries:
            results[library].append(rates(library, seconds))
    print("median (range)", commit, "this checkout", "change", sep=" | ")
    for row in results[OURS][0]:
        before, after = ([one[row] for one in results[library]] for library in libraries)
        change = statistics.median(after) / statistics.median(before) - 1
        print(row, summary(before), summary(after), f"{change:+.1%}", sep=" | ")


def summary(values: list[float]) -> str:
    return f"{statistics.median(values):,.0f} ({min(values):,.0f} to {max(values):,.0f})"


def failover(trio: Trio, leader: int, fault: signal.Signals) -> float:
    """Return the time from the fault until a follower has a new leader and has completed a command."""
    others = [number for number in range(3) if number != leader]
    trio.processes[leader].send_signal(fault)
    began = time.perf_counter()
    while not any(trio.ask(number, 0) for number in others):
        time.sleep(0.005)
    trio.ask(others[0], -1)
    return (time.perf_counter() - began) * 1000


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.library", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--against", metavar="COMMIT")
    parser.add_argument("--member", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.member:
        library, folder, address, *peers = options.member
        arguments = Path(folder), address, peers, Gauges(Path(folder, "gauges"))
        if library not in {OURS, *PYSYNCOBJ}:  # the folder of another commit
            assert "raft" not in sys.modules, "this checkout's library would be measured"
            sys.path.insert(0, library)
        run_pysyncobj(*arguments, **PYSYNCOBJ[library]) if library in PYSYNCOBJ else asyncio.run(run_ours(*arguments))
        return
    if options.against:
        compare(options.against, options.rounds, options.seconds)
        return
    results: dict[str, list[dict[str, float]]] = {library: [] for library in (OURS, *PYSYNCOBJ)}
    for _ in range(options.rounds):
        for library, rounds in results.items():
            rounds.append(measure(library, options.seconds))
    print("median (range)", *results, sep=" | ")
    for row in results[OURS][0]:
        columns = [[one[row] for one in rounds] for rounds in results.values()]
        print(row, *map(summary, columns), sep=" | ")


if __name__ == "__main__":
    main()
