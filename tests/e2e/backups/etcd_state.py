"""Fills an etcd or kvstore cluster with random data, and compares two clusters revision by revision."""

import asyncio
import os
import random
import subprocess
from pathlib import Path

import google_crc32c

from kvstore.client import Client
from kvstore.client import txn as ops
from kvstore.client.types import KeyValue
from kvstore.operations.backup.etcd.schema import split_revision
from kvstore.pb.kv_pb2 import KeyValue as KeyValueMessage
from tests.kvstore.operations.backup.programs import ETCD, ETCDCTL, ETCDUTL
from tests.support import nursery
from tests.support.cluster import Member
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

IN_FLIGHT = 50
PAGE = 5000
TXN_PUTS = 100

Dump = dict[bytes, tuple[bytes, int, int, int, int]]


class Etcd:
    """A context manager that runs one etcd 3.5.1 member on a data directory, which may come from a restore."""

    def __init__(self, folder: Path, program: Path = ETCD, user: str = "") -> None:
        self._as = [f"--user={user}"] if user else []
        self._member = member = Member(folder.name, folder.parent, *free_ports(2))
        self.client_url = member.client_url
        member.program = [str(program)]
        member.arguments = [
            *(f"--data-dir={folder}", f"--listen-client-urls={member.client_url}"),
            *(f"--advertise-client-urls={member.client_url}", f"--listen-peer-urls={member.peer_url}"),
            *("--log-level=error", "--snapshot-count=1000000", "--bcrypt-cost=4"),
        ]

    def __enter__(self) -> Etcd:
        self._member.start()
        try:
            wait_for(self._is_healthy, lambda: f"a healthy etcd:\n{self._member.log()}", 60)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._member.close()

    def _is_healthy(self) -> bool:
        assert self._member.running, f"etcd exited:\n{self._member.log()}"
        return etcdctl(self.client_url, *self._as, "endpoint", "health", check=False).returncode == 0


def etcdctl(url: str, *arguments: str, check: bool = True, program: Path = ETCDCTL) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(
        [str(program), f"--endpoints={url}", *arguments], capture_output=True, text=True, check=False, timeout=120
    )
    assert not check or done.returncode == 0, done.stderr
    return done


def etcdutl(*arguments: str, program: Path = ETCDUTL) -> str:
    done = subprocess.run([str(program), *arguments], capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def fill(url: str, keys: int, seed: int) -> list[int]:
    """Write about `keys` live keys with history, deletes and leases, and compact midway. Return the lease IDs."""
    rng = random.Random(seed)
    async with Client([url], timeout=60) as client:
        leases = [(await client.lease_grant(rng.randint(1000, 90_000))).id for _ in range(max(10, keys // 100))]
        await _put_all(client, range(keys), b"first", rng, leases)
        await _rewrite(client, keys // 5, keys, rng, leases)
        revision = (await client.get(b"\0", from_key=True, count_only=True)).header.revision
        await client.compact(revision - keys // 10, physical=True)
        await _rewrite(client, keys // 10, keys, rng, leases)
        for lease in leases[: len(leases) // 10]:
            await client.lease_revoke(lease)
    return leases


def key_of(number: int) -> bytes:
    return b"dir%d/%07d" % (number % 7, number)


async def _put_all(client: Client, numbers: range, value: bytes, rng: random.Random, leases: list[int]) -> None:
    """Put each key once, with many puts per transaction."""
    limit = asyncio.Semaphore(IN_FLIGHT)

    async def put(some: range) -> None:
        async with limit:
            puts = [
                ops.put(key_of(n), value + b"%d" % n, lease=rng.choice(leases) if rng.random() < 0.1 else 0)
                for n in some
            ]
            await client.txn([], puts)

    async with asyncio.TaskGroup() as group:
        for start in range(numbers.start, numbers.stop, TXN_PUTS):
            group.create_task(put(range(start, min(start + TXN_PUTS, numbers.stop))))


async def _rewrite(client: Client, count: int, keys: int, rng: random.Random, leases: list[int]) -> None:
    """Make `count` random changes: put a key with a new value and lease, or delete one key or a small range."""
    limit = asyncio.Semaphore(IN_FLIGHT)

    async def change() -> None:
        key = key_of(rng.randrange(keys))
        chance = rng.random()
        async with limit:
            if chance < 0.7:
                lease = rng.choice([0, 0, rng.choice(leases)])
                await client.put(key, rng.randbytes(rng.choice([0, 5, 80, 900])), lease=lease)
            elif chance < 0.98:
                await client.delete(key)
            else:
                await client.delete(key, key[:-1] + b"9")

    async with asyncio.TaskGroup() as group:
        for _ in range(count):
            group.create_task(change())


async def dump(url: str, revision: int) -> Dump:
    """Return all keys with their values and metadata at `revision`."""
    found: Dump = {}
    async with Client([url], timeout=60) as client:
        key = b"\0"
        while True:
            page = await client.get(key, from_key=True, revision=revision, limit=PAGE, serializable=True)
            found |= {kv.key: _fields(kv) for kv in page.kvs}
            if not page.more:
                return found
            key = page.kvs[-1].key + b"\0"


def _fields(kv: KeyValue) -> tuple[bytes, int, int, int, int]:
    return kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease


async def leases_of(url: str) -> dict[int, tuple[int, list[bytes]]]:
    """Return the granted TTL and the keys of every lease, by lease ID."""
    async with Client([url], timeout=60) as client:
        found: dict[int, tuple[int, list[bytes]]] = {}
        for lease in (await client.leases()).ids:
            answer = await client.lease_time_to_live(lease, keys=True)
            found[lease] = (answer.granted_ttl, sorted(answer.keys))
        return found


async def hash_kv_of(url: str, revision: int) -> tuple[int, int]:
    """Return the HashKV hash at `revision`, and the compact revision."""
    async with Client([url], timeout=60) as client:
        answer = await client.hash_kv(url, revision=revision)
        return answer.hash, answer.compact_revision


async def revisions_of(url: str) -> int:
    async with Client([url], timeout=60) as client:
        return (await client.status(url)).header.revision


def etcd_hash_kv(rows: dict[bytes, bytes], revision: int, compact: int) -> int:
    """Compute the hash that etcd 3.5.1's HashKV returns for these rows of the bucket `key`.

    The hash covers all rows above the compact revision. An older row counts only if it is its key's newest row at
    `revision` and is not a tombstone.
    """
    newest: dict[bytes, tuple[int, bytes, bool]] = {}
    for row, value in rows.items():
        main, _, is_tombstone = split_revision(row)
        if main <= revision:
            newest[KeyValueMessage.FromString(value).key] = (main, row, is_tombstone)
    keep = {row for _, row, is_tombstone in newest.values() if not is_tombstone}
    parts: list[bytes] = [b"key"]
    for row, value in rows.items():
        main = split_revision(row)[0]
        if main <= revision and (main > compact or row in keep or not keep):
            parts += (row, value)
    return google_crc32c.value(b"".join(parts))


def restore(snapshot: Path, *flags: str) -> str:
    """Run `kvstore restore` and return its output."""
    done = nursery.run("kvstore restore", ["--from", str(snapshot), *flags], dict(os.environ), timeout=300)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode()
