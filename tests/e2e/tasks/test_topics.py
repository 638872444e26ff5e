"""Kills leaders and consumers while messages are published and consumed.

Every acknowledged message must be consumed, in order within its key, and its writes must commit exactly once. No two
consumers may hold messages of the same key.
"""

import asyncio
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.client.errors import Unavailable
from tests.support.cluster import Cluster, Member, clean_environment

KEYS = 10
READERS = 2
QUEUE = "kvstore/subscription/count"


class Readers:
    def __init__(self, urls: list[str], log: Path) -> None:
        self._urls = urls
        self._log = log
        self.running = [self._start(number) for number in range(READERS)]
        self.killed = 0

    def _start(self, number: int) -> subprocess.Popen[bytes]:
        """Start a consumer. The endpoint list is rotated so that each consumer prefers a different member."""
        first = number % len(self._urls)
        command = [
            sys.executable,
            "-m",
            "tests.e2e.tasks.counting_reader",
            ",".join(self._urls[first:] + self._urls[:first]),
        ]
        with self._log.open("ab") as log:
            return subprocess.Popen(command, env=clean_environment(), stdout=log, stderr=log)

    def kill_one(self, rng: random.Random) -> None:
        victim = rng.randrange(READERS)
        assert self.running[victim].poll() is None, self._log.read_text()
        self.running[victim].kill()
        self.running[victim].wait()
        self.running[victim] = self._start(victim)
        self.killed += 1

    def stop(self) -> None:
        for process in self.running:
            process.kill()
            process.wait()


async def publish(client: Client, key: str, count: int) -> None:
    for number in range(count):
        while True:
            try:
                await client.publish("numbers", str(number), key=key, id=f"{key} {number}", expected=number)
                break
            except Unavailable:  # retrying is safe, because the message ID makes it idempotent
                await asyncio.sleep(0.1)


async def break_things(cluster: Cluster, readers: Readers, client: Client, total: int, kills: tuple[int, int]) -> None:
    """Kill consumers and leaders at even intervals until all messages are consumed.

    `kills` is (number of consumer kills, number of leader kills).
    """
    rng = random.Random(total)
    leaders = 0
    read = 0
    down: Member | None = None
    while read < total:
        await asyncio.sleep(0.1)
        try:
            running, _ = await client.tasks.find(QUEUE, "running")
            read = sum(kv.version for kv in (await client.get("read/", prefix=True)).kvs)
        except Unavailable:
            continue
        held = [task.payload for task in running]
        assert len(held) == len(set(held)), f"two consumers have messages of a key: {running}"
        if read * (kills[0] + 1) > total * (readers.killed + 1):
            await asyncio.to_thread(readers.kill_one, rng)
        if read * (kills[1] + 1) > total * (leaders + 1):
            if down is not None:
                down.start()
                await asyncio.to_thread(down.wait_ready)
            down = await asyncio.to_thread(cluster.wait_leader)
            down.kill()
            leaders += 1
    if down is not None:
        down.start()


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("count", "kills"), [(30, (3, 1)), pytest.param(1000, (40, 12), marks=pytest.mark.long)])
def test_writes_of_every_message_commit_exactly_once_and_in_order(
    tmp_path: Path, count: int, kills: tuple[int, int]
) -> None:
    """`count` is the number of messages per key."""
    with Cluster(3, tmp_path) as cluster:
        cluster.wait_leader()
        urls = [member.client_url for member in cluster.members]

        async def run() -> None:
            async with Client(urls, timeout=20) as client:
                began = time.monotonic()
                await client.set_subscription("count", topic="numbers", retries=1000, backoff=0.1)
                readers = Readers(urls, tmp_path / "readers.log")
                publishing = [publish(client, f"k{key}", count) for key in range(KEYS)]
                try:
                    await asyncio.gather(break_things(cluster, readers, client, count * KEYS, kills), *publishing)
                finally:
                    readers.stop()
                seconds = time.monotonic() - began
                print(f"{count * KEYS} messages in {seconds:.0f} s, with {readers.killed} readers killed")
                assert readers.killed
                found = (await client.get("read/", prefix=True)).kvs
                assert {(kv.key, kv.version) for kv in found} == {(b"read/k%d" % key, count) for key in range(KEYS)}
                assert not (await client.get("wrong/", prefix=True)).kvs, "a message came out of order"
                (left,) = await client.tasks.subscriptions()
                assert (left.waiting, left.delayed, left.dead_letters) == (0, 0, 0)

        asyncio.run(run())
