"""`make bench WHAT=catch-up`: a new member joins a cluster of four that holds a few gigabytes.

The member first gets the state from the followers, which is the default, and then from the leader alone. The output
shows the time to catch up, the cost to the leader, and the effect on clients.

The cluster grows from one member that was filled first, so the members share most files and several can serve them.
With --bootstrapped, all four exist from the start. Their files then differ, and one follower serves everything.
"""

import argparse
import asyncio
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, final

from bench.__main__ import event_loop
from bench.clusters import Members, cpu_seconds
from bench.histogram import Histogram
from bench.load import Connection, Load, connect, disconnect
from bench.measure import RefusedError
from bench.messages import Keys
from kvstore.pb import rpc_pb2 as pb

FOUR: Final = 4
RATE: Final = 200.0  # puts per second, round-robin over all members
VALUE_BYTES: Final = 16 << 10  # of each value that the cluster is filled with
IDLE_SECONDS: Final = 20.0
JOIN_SECONDS: Final = 1800.0
WAYS: Final = {  # the new member's flags for each source of the snapshot
    "from followers": [],
    "from the leader": ["--failpoints=catchUpBeforeOpen=error"],
}
Numbers = dict[str, float]


class Growing(Members):
    """A cluster that further members can join."""

    def __init__(self, folder: Path, founders: int, size: int) -> None:
        """`founders` members bootstrap the cluster, which can grow to `size` members."""
        super().__init__("kvstore", folder, size=size)
        self.size = self._founders = founders
        self.flags: list[str] = []  # extra flags for the members that are started next

    def command(self, number: int) -> list[str]:
        others = [one for one in super().command(number) if not one.startswith(("--initial-cluster", "--log-level"))]
        common = [*others, "--log-level=info", "--log-format=json", *self.flags]
        if number >= self._founders:
            return [*common, f"--join={self.peer_urls[0].partition('://')[2]}", f"--vote-after={int(number < FOUR)}s"]
        peers = ",".join(f"m{one + 1}={self.peer_urls[one]}" for one in range(self._founders))
        return [*common, f"--initial-cluster={peers}"]

    async def grow(self) -> int:
        """Add members until there are four voters. Returns the leader's number."""
        while self.size < FOUR:
            self.start_member(self.size)
            self.size += 1
            await self.until(self._has_votes)
        return await self.settled()

    async def _has_votes(self) -> bool:
        answer = await self.ask(0, "/etcdserverpb.Cluster/MemberList", b"")
        members = pb.MemberListResponse.FromString(answer).members
        return [one.isLearner for one in members] == [False] * self.size

    async def until(self, condition: Callable[[], Any]) -> None:
        deadline = time.monotonic() + JOIN_SECONDS
        while not await condition():
            self.check_running()
            if time.monotonic() > deadline:
                raise TimeoutError(f"the new member did not catch up\n{self.log_tail()}")
            await asyncio.sleep(0.05)

    def pid(self, number: int) -> int:
        return self._processes[number].pid

    def logged(self, number: int, message: str) -> list[dict[str, Any]]:
        lines = self._log_path(number).read_text().splitlines()
        return [line for line in map(json.loads, lines) if line["msg"] == message]


@final
class Clients:
    """A light load of puts on all members."""

    def __init__(self, connections: list[Connection], pids: list[int]) -> None:
        self._connections = connections
        self._pids = pids
        self._keys = Keys(b"clients/")

    async def during(self, work: "asyncio.Future[None]") -> float:
        """Put until `work` is done, and return the p99 latency in milliseconds."""
        put = self._keys.put()
        found = Histogram()
        while not work.done():
            measured = await Load(self._connections, lambda: put, self._pids).paced(RATE, 1.0)
            if measured.failed:
                raise RefusedError(f"calls failed: {measured.failed}")
            found.merge(measured.histogram)
        await work
        return found.percentile(99) * 1000


async def fill(members: Members, leader: int, size: int) -> None:
    put = Keys(b"state/").put(VALUE_BYTES)
    connections = await connect([members.urls[leader]], 8, large=True)
    measured = await Load(connections, lambda: put, members.pids).counted(32, size // VALUE_BYTES)
    await disconnect(connections)
    if measured.failed:
        raise RefusedError(f"calls failed: {measured.failed}")


async def join(members: Growing, leader: int, way: str, clients: Clients) -> Numbers:
    """Add a new member, measure how it catches up, and remove it again."""
    number = members.size
    members.flags = WAYS[way]
    busy = members.pid(leader)
    await asyncio.to_thread(os.sync)  # unsynced writes of the last step would distort the idle baseline
    await clients.during(asyncio.ensure_future(asyncio.sleep(IDLE_SECONDS / 2)))
    cpu = cpu_seconds([busy])
    began = time.perf_counter()
    idle = await clients.during(asyncio.ensure_future(asyncio.sleep(IDLE_SECONDS)))
    rate = (cpu_seconds([busy]) - cpu) / (time.perf_counter() - began)

    async def caught_up() -> bool:
        ahead = await members.state(leader)
        behind = await members.state(number)
        return ahead is not None and behind is not None and behind.applied >= ahead.applied - RATE

    cpu = cpu_seconds([busy])
    began = time.perf_counter()
    members.start_member(number)
    members.size += 1
    p99 = await clients.during(asyncio.ensure_future(members.until(caught_up)))
    seconds = time.perf_counter() - began
    cpu = cpu_seconds([busy]) - cpu
    state = await members.state(leader)
    new = await members.state(number)
    assert state is not None
    assert new is not None
    given = members.logged(number, "fetched a snapshot")
    if bool(given) == (way == "from the leader"):
        raise RefusedError(f"the state did not come {way}\n{members.log_tail(number)}")
    size = members.logged(leader, "took a snapshot")[-1]["bytes"] if not given else 0
    await members.ask(
        leader, "/etcdserverpb.Cluster/MemberRemove", pb.MemberRemoveRequest(ID=new.member_id).SerializeToString()
    )
    members.kill(number)
    return {
        "seconds until it has everything": seconds,
        "members that gave it the state": len(given[-1]["bytes_by_member"]) if given else 1,
        "MB of it from the leader": size / 1e6,
        "the leader's CPU meanwhile, % of a core": 100 * cpu / seconds,
        "... before": 100 * rate,
        "clients' p99 meanwhile, ms": p99,
        "... before, ms": idle,
    }


async def measure(size: int, rounds: int, bootstrapped: bool) -> None:
    found: dict[str, list[Numbers]] = {way: [] for way in WAYS}
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        members = Growing(Path(folder), FOUR if bootstrapped else 1, FOUR + rounds * len(WAYS))
        try:
            leader, began = await members.start(), time.perf_counter()
            await fill(members, leader, size)
            leader = await members.grow()
            print(f"four members with {size / 1e9:.1f} GB after {time.perf_counter() - began:.0f} s", flush=True)
            connections = await connect(members.urls[:FOUR], 2 * FOUR)
            clients = Clients(connections, members.pids)
            for turn in range(rounds):
                for way in list(WAYS)[:: -1 if turn % 2 else 1]:
                    numbers = await join(members, leader, way, clients)
                    found[way].append(numbers)
                    shown = ", ".join([f"{name}: {value:,.1f}" for name, value in numbers.items()])
                    print(f"round {turn + 1}, {way}: {shown}", flush=True)
            await disconnect(connections)
        finally:
            await members.close()
    print(f"\n| medians of {rounds} | {' | '.join(WAYS)} |\n|---|--:|--:|")
    for name in found["from followers"][0]:
        values = [statistics.median([one[name] for one in numbers]) for numbers in found.values()]
        print(f"| {name} | {' | '.join(f'{value:,.1f}' for value in values)} |")


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench.catching_up", description="Measure a new member joining four.")
    parser.add_argument("--gigabytes", type=float, default=2.0, help="the amount of data in the cluster")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument(
        "--bootstrapped", "--founded", action="store_true", help="start all four before loading the data"
    )
    options = parser.parse_args()
    try:
        event_loop()(measure(int(options.gigabytes * 1e9), options.rounds, options.bootstrapped))
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
