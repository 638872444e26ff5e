"""`make bench WHAT=catch-up`: a learner joins three voters and copies their data, beside 200 puts a second.

Both systems have their default settings but for the quota, and hold values of 16 KiB that cannot be compressed.
The time runs from the start of the learner's process until it is less than a second behind.
The filled clusters are kept for later runs. kvstore's voters share their files, so the disk needs twice the data.

`--systems kvstore --gigabytes 30 --value-bytes 10000 --plain-copy` needs 66 GB.
"""

import argparse
import asyncio
import contextlib
import os
import shutil
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Final

from bench import kept, large
from bench.__main__ import event_loop
from bench.clusters import Members, cpu_seconds, etcd_release, resident_bytes
from bench.histogram import Histogram
from bench.load import Load, connect, disconnect
from bench.measure import MIB, RefusedError
from bench.messages import VALUE_BYTES, Keys
from kvstore.mvcc.store import MvccStore
from kvstore.pb import rpc_pb2 as pb
from kvstore.server.data.folders import StateFolders

VOTERS: Final = 3
LEARNER: Final = 3  # its number
RATE: Final = 200  # puts per second, to the voters in turn
LOGGED_VALUES: Final = 10_000  # more than kvstore keeps of its log
BEFORE_SECONDS: Final = 6.0  # etcd adds no member unless the others have been connected for five seconds
JOIN_SECONDS: Final = 1800.0
COPY_BEGINS: Final = {"kvstore": "is receiving the snapshot", "etcd": "receiving database snapshot"}  # in the log


class Growing(Members):
    """Three voters, and a learner that starts later."""

    def __init__(self, system: str, folder: Path) -> None:
        super().__init__(system, folder, size=VOTERS + 1, flags=[f"--quota-backend-bytes={large.QUOTA_BYTES}"])
        self.size = VOTERS
        saved = folder / "urls"  # a kept cluster needs the ports that its members have stored
        if not saved.exists():
            saved.write_text(" ".join([*self.urls, *self.peer_urls]))
        urls = saved.read_text().split()
        self.urls = urls[: VOTERS + 1]
        self.peer_urls = self.listen_peer_urls = urls[VOTERS + 1 :]

    def command(self, number: int) -> list[str]:
        if number == LEARNER:
            return [*super().command(number), "--initial-cluster-state=existing", "--log-level=info"]
        voters = ",".join(f"m{voter + 1}={self.peer_urls[voter]}" for voter in range(VOTERS))
        return [*super().command(number), f"--initial-cluster={voters}"]

    def store(self, number: int) -> Path:
        if self.system == "etcd":
            return self.data_dir(number) / "member" / "snap"
        return StateFolders(self.data_dir(number)).open_current()

    def copies(self) -> int:
        return self._log_path(LEARNER).read_text().count(COPY_BEGINS[self.system])


async def fill_offline(members: Growing, values: int) -> None:
    """Write into the store of one stopped voter, and link its files for the others."""
    await members.start()
    members.stop()
    with contextlib.closing(MvccStore.open(members.store(0))) as store:
        for first in range(0, values, large.ENTRY_OBJECTS):
            keys = map(large.LARGE.key, range(first, min(first + large.ENTRY_OBJECTS, values)))
            await large.put_directly(store, {key: large.random_value(large.LARGE_BYTES) for key in keys})
        await store.flush()
        while store.engine.merges_left:
            await store.budget().stall()
    for number in range(1, VOTERS):
        shutil.rmtree(members.store(number))
        kept.clone(members.store(0), members.store(number))


async def fill(system: str, values: int, folder: Path) -> None:
    members = Growing(system, folder)
    try:
        if system == "kvstore":
            await fill_offline(members, values - LOGGED_VALUES)
            values = LOGGED_VALUES  # these push out the start of the log, which the learner would otherwise replay
        put = Keys(b"logged/").put(large.LARGE_BYTES)
        connections = await connect([members.urls[await members.start()]], 8, large=True)
        measured = await Load(connections, lambda: put, members.pids).counted(32, values)
        await disconnect(connections)
        if measured.failed:
            raise RefusedError(f"calls failed: {measured.failed}")
        await members.settled()
    finally:
        await members.close()


async def p99_during(work: "asyncio.Task[float]", members: Growing, value_bytes: int, failed: Counter[str]) -> float:
    """Put until `work` is done, add the errors to `failed`, and return the p99 latency in milliseconds."""
    put = Keys(b"clients/%d/" % len(members.pids)).put(value_bytes)
    latencies = Histogram()
    connections = await connect(members.urls[:VOTERS], 2 * VOTERS, large=True)
    while not work.done():
        measured = await Load(connections, lambda: put, []).paced(RATE, 1.0)
        failed.update(measured.failed)
        latencies.merge(measured.histogram)
    await disconnect(connections)
    return latencies.percentile(99) * 1000


async def seconds_to_catch_up(members: Growing, leader: int) -> float:
    began = time.perf_counter()
    async with asyncio.timeout(JOIN_SECONDS):
        while True:
            members.check_running()
            behind = await members.state(LEARNER)
            ahead = await members.state(leader)
            if ahead is not None and behind is not None and behind.revision >= ahead.revision - RATE:
                return time.perf_counter() - began
            await asyncio.sleep(0.1)


async def measure(members: Growing, value_bytes: int, figures: large.Figures) -> None:
    leader = await members.start()
    await asyncio.to_thread(os.sync)  # or the writing of the working copy would be measured too
    failed: Counter[str] = Counter()
    waiting = asyncio.create_task(asyncio.sleep(BEFORE_SECONDS, BEFORE_SECONDS))
    figures["p99 of puts before, ms"] = await p99_during(waiting, members, value_bytes, failed)

    add = pb.MemberAddRequest(peerURLs=[members.peer_urls[LEARNER]], isLearner=True)
    await members.ask(leader, "/etcdserverpb.Cluster/MemberAdd", add.SerializeToString())
    voters = members.pids
    cpu_before = cpu_seconds(voters)
    members.start_member(LEARNER)
    joining = asyncio.create_task(seconds_to_catch_up(members, leader))
    figures["p99 of puts meanwhile, ms"] = await p99_during(joining, members, value_bytes, failed)
    figures["time to catch up, s"] = await joining
    figures["copies begun"] = members.copies()
    figures["CPU time of the learner, s"] = cpu_seconds([members.pids[LEARNER]])
    figures["CPU time of the voters, with the puts, s"] = cpu_seconds(voters) - cpu_before
    figures["peak memory of the learner, MiB"] = resident_bytes(members.pids[LEARNER], "VmHWM") / MIB
    figures["peak memory of any member, MiB"] = large.peak_memory(members)
    if failed:  # only now, so that a long run still shows its figures
        raise RefusedError(f"calls failed: {dict(failed)}")


def copy_plainly(members: Growing, figures: large.Figures) -> None:
    """Copy the files of a stopped voter into the learner's place, and wait until they are on the disk."""
    target = members.data_dir(LEARNER)
    shutil.rmtree(target)
    os.sync()
    began = time.perf_counter()
    shutil.copytree(members.store(0), target)
    os.sync()
    figures["a plain copy of the store, s"] = time.perf_counter() - began


async def run(options: argparse.Namespace, columns: dict[str, large.Figures]) -> None:
    values = int(options.gigabytes * 1e9 / large.LARGE_BYTES)
    for system in options.systems:
        title = f"etcd {etcd_release()}" if system == "etcd" else system
        folder = options.folder / f"catch-up-{title.replace(' ', '-')}-{options.gigabytes:g}"
        await kept.keep(folder, partial(fill, system, values))
        if options.only_fill:
            continue
        figures = columns[title] = {}
        with kept.working_copy(folder) as copy:
            members = Growing(system, copy)
            try:
                await measure(members, options.value_bytes, figures)
            finally:
                await members.close()
            figures["the learner's store, GB"] = sum(map(os.path.getsize, members.store(LEARNER).iterdir())) / 1e9
            if options.plain_copy:
                copy_plainly(members, figures)


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.catching_up", description=__doc__)
    parser.add_argument("--gigabytes", type=float, default=1.5, help="the amount of data; at least 0.2")
    parser.add_argument("--systems", nargs="+", choices=list(COPY_BEGINS), default=list(COPY_BEGINS))
    parser.add_argument("--value-bytes", type=int, default=VALUE_BYTES, help="of the clients' puts; 10000 is 2 MB/s")
    parser.add_argument("--plain-copy", action="store_true", help="also time a copy of the store's files")
    parser.add_argument("--only-fill", action="store_true", help="prepare the clusters for a later run")
    kept.add_folder_option(parser)
    options = parser.parse_args()
    columns: dict[str, large.Figures] = {}
    try:
        event_loop()(run(options, columns))
    finally:
        large.show(columns)  # also after Ctrl-C


if __name__ == "__main__":
    main()
