"""`python -m bench.soak`: do memory, disk and descriptors level off under a long load, with default settings?

    python -m bench.soak [--minutes N] [--rate CALLS] [--megabytes MIB_PER_SECOND] [--quota MIB]

Clients put, get, change and list a fixed set of keys, while others watch them and renew leases. Programs use documents,
TTLs, tasks, a topic, workflows, locks and the history (soak_programs.py). All are a user with quotas. The log is
shipped, a schedule takes backups, and writes are audited.

The members have a cluster key. Their certificates for clients last half the run instead of 90 days, so each member
renews its certificate about five times (soak_key.py). Each sample verifies them on new connections.

Nobody compacts, so the members must free space by themselves; the documents are written fast enough that they have to
within a quarter of an hour. An hour needs about 30 GB of disk, most of it for the shipped log.
The load leaves two cores some room for that work, since calls miss their deadlines otherwise. A soak cannot be resumed.

The exit code is 0 only if nothing failed, every member has renewed its certificate under load, and every resource that
can level off has done so (soak_verdict.py).

The default load is 150 calls and 4 MiB per second. The table shows the mean of each third of the run, for the member
with the largest value; the data directory is the mean of all three members. The allowed rise is from the second third
to the last. Three pools of eight threads start only when the disk is slow, and the shipped log is pruned early once
it takes a quarter of the free disk.
"""

import argparse
import asyncio
import json
import os
import random
import ssl
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil
from prometheus_client.parser import text_string_to_metric_families

from bench import report
from bench.__main__ import cancel_on_sigterm, event_loop
from bench.channel import Channel, dial
from bench.clusters import USER, Members, client_context, cluster
from bench.load import Load, Operation, connect, disconnect
from bench.measure import MIB, RefusedError, as_numbers
from bench.messages import PUT, RANGE, TXN, VALUE_BYTES, field
from bench.soak_key import Renewals, context_of, member_program
from bench.soak_programs import Programs, administer, count_backups
from bench.soak_verdict import RESOURCES, Sample, has_passed, renewals, strain, table
from bench.streams import GRANT, TTL_SECONDS, Keeper, Watcher
from kvstore.pb import rpc_pb2 as pb
from tests.support.figures import note

PREFIX: Final = b"soak/"
KEYS: Final = 50_000
CONNECTIONS: Final = 100
SAMPLE_SECONDS: Final = 10.0
SHIPPING_LAG_SECONDS_MAX: Final = 60.0  # as in the alert
BACKUPS: Final = 3  # one in each third of the run
WATCHERS: Final = 20
LEASES: Final = 50
KEEP_ALIVE_SECONDS: Final = 0.5
SETTLE_SECONDS: Final = 10.0  # after the clients have gone
PRINTED: Final = (*RESOURCES, "first_revision", "renewals", "cpu_percent", "p99_ms")
EVER: Final = b"\x08\x01\x20" + b"\xff" * 9 + b"\x01"  # a comparison that is always true: version > -1


def mixed() -> Callable[[], Operation]:
    """Return a picker for this mix of ten calls: 3 puts, 3 linearizable gets, 2 serializable gets, 1 txn, 1 range."""
    value = field(2, b"v" * VALUE_BYTES)

    def key() -> bytes:
        return PREFIX + b"%06d" % random.randrange(KEYS)

    def txn() -> bytes:
        chosen = key()
        return field(1, EVER + field(3, chosen)) + field(2, field(2, field(1, chosen) + value))

    put = Operation(PUT, lambda: field(1, key()) + value, writes=1)
    get = Operation(RANGE, lambda: field(1, key()))
    serializable = Operation(RANGE, lambda: field(1, key()) + b"\x38\x01")
    change = Operation(TXN, txn, writes=1)
    some = Operation(RANGE, lambda: field(1, key()) + field(2, PREFIX + b"a") + b"\x18\x64")
    deck = [put] * 3 + [get] * 3 + [serializable] * 2 + [change, some]
    return lambda: random.choice(deck)


async def tasks(members: Members, number: int) -> int:
    """How many asyncio tasks a member has."""
    reader, writer = await asyncio.open_unix_connection(members.admin_path(number), limit=1 << 24)
    writer.write(b'{"do": "tasks"}\n')
    answer = json.loads(await reader.readline())
    writer.close()
    return len(answer["tasks"])


def metrics(url: str, context: ssl.SSLContext) -> dict[str, float]:
    """A member's metrics, without their labels."""
    with urllib.request.urlopen(f"{url}/metrics", timeout=30, context=context) as response:
        families = text_string_to_metric_families(response.read().decode())
    return {sample.name: sample.value for family in families for sample in family.samples}


def folder_bytes(folder: Path) -> int:
    total = 0
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.lstat().st_size
    return total


async def look(members: Members, backups: Path) -> Sample:
    """Sample the resources: the maximum over all members, except for the data directory, which is the mean."""
    processes = [Path(f"/proc/{pid}") for pid in members.pids]
    context = client_context(members.certificates, "http/1.1")
    each = [await asyncio.to_thread(metrics, url, context) for url in members.urls]

    def most(name: str) -> float:
        return max(one[name] for one in each)

    return {
        "rss_mb": max(members.rss_each()) / MIB,
        "disk_mb": await asyncio.to_thread(members.disk_bytes) / MIB,
        "descriptors": max(len(list((process / "fd").iterdir())) for process in processes),
        "cpu_percent": psutil.cpu_percent(),  # of the whole machine, since the previous sample
        "threads": max(len(list((process / "task").iterdir())) for process in processes),
        "tasks": max([await tasks(members, number) for number in range(members.size)]),
        "idempotency_mb": most("kvstore_idempotency_bytes") / MIB,
        "first_revision": most("kvstore_history_first_revision"),
        "shipped_mb": await asyncio.to_thread(folder_bytes, backups) / MIB,
        "shipping_lag": most("kvstore_log_shipping_lag_seconds"),
        "shipping_failures": most("kvstore_log_shipping_failures_total"),
    }


def check_shipping(sample: Sample) -> None:
    if sample["shipping_failures"] or sample["shipping_lag"] > SHIPPING_LAG_SECONDS_MAX:
        raise RefusedError(f"log shipping lags {sample['shipping_lag']:.0f} s, {sample['shipping_failures']} failures")


class Clients:
    """Clients that watch all keys, and clients that renew leases."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context
        self._channels: list[Channel] = []
        self.watchers: list[Watcher] = []
        self.keepers: list[Keeper] = []

    async def start(self, members: Members) -> None:
        for number in range(WATCHERS):
            watcher = Watcher(await self._dial(members, number), PREFIX)
            self.watchers.append(watcher)
            await watcher.created()
        grant = pb.LeaseGrantRequest(TTL=TTL_SECONDS).SerializeToString()
        for number in range(LEASES):
            channel = await self._dial(members, number)
            lease = pb.LeaseGrantResponse.FromString(await channel.ask(GRANT, grant)).ID
            self.keepers.append(Keeper(channel, lease, pause=KEEP_ALIVE_SECONDS))

    async def _dial(self, members: Members, number: int) -> Channel:
        self._channels.append(await dial(members.urls[number % members.size], self._context))
        return self._channels[-1]

    async def check(self, events: int) -> None:
        """Waits until all watchers have all events, and checks that all leases are alive."""
        for watcher in self.watchers:
            await watcher.until(events)
        wrong = [keeper.wrong for keeper in self.keepers if keeper.wrong]
        if wrong:
            raise RefusedError(wrong[0])

    async def stop(self) -> None:
        await disconnect(self._channels)


async def soak(members: Members, backups: Path, options: argparse.Namespace, keep: Callable[[Sample], None]) -> None:
    """Gives the samples to `keep`. The first and the last are taken without clients."""
    cancel_on_sigterm()
    await members.enable_auth([(b"\0", b"\0")])
    await administer(members, backup_seconds=options.minutes * 60 / (BACKUPS + 0.5))
    credentials = members.certificates.credentials(USER)
    context = context_of(credentials)
    programs = Programs(members, credentials, options.megabytes * MIB)
    certificates = Renewals(members)
    began = time.monotonic()

    async def sample(phase: str, **more: float) -> None:
        found = {"phase": phase, "minute": (time.monotonic() - began) / 60, **more, **await look(members, backups)}
        found["renewals"] = await certificates.count()
        keep(found | {"finished_tasks": programs.done["tasks"] + 2 * programs.done["runs"]})
        check_shipping(found)

    await sample("before")
    clients = Clients(context)
    opened = await connect(members.urls, CONNECTIONS, context)
    writes = 0
    pick = mixed()
    try:
        await clients.start(members)
        await programs.start()
        while time.monotonic() - began < options.minutes * 60:
            measured = await Load(opened, pick, members.pids).paced(options.rate, SAMPLE_SECONDS)
            members.check_running()
            if measured.failed:
                raise RefusedError(f"calls failed: {measured.failed}")
            writes += measured.writes
            await clients.check(writes)
            await programs.check()
            await sample("load", rate=measured.done / measured.seconds, p99_ms=as_numbers(measured)["p99_ms"])
        await programs.finish()
    finally:
        await programs.close()
        await clients.stop()
        await disconnect(opened)
    print(", ".join(f"{name}: {count:,}" for name, count in programs.done.items()))
    await asyncio.sleep(SETTLE_SECONDS)
    await sample("after")
    if not folder_bytes(backups):
        raise RefusedError("the log was not shipped")
    if (taken := await count_backups(members)) < BACKUPS:
        raise RefusedError(f"only {taken} of {BACKUPS} backups were taken")


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench.soak", description="a long mixed load: do the resources level off?")
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--rate", type=float, default=150.0, help="calls per second to the small keys")
    parser.add_argument("--megabytes", type=float, default=4.0, help="MiB of documents per second")
    parser.add_argument("--quota", type=int, default=0, help="MiB, which also limits the history; 0: the default")
    options = parser.parse_args()
    commit = report.commit()
    samples: list[Sample] = []

    def keep(sample: Sample) -> None:
        samples.append({"bench": "soak", "system": "kvstore", "commit": commit, **sample})
        report.append(samples[-1:], f"{commit}-soak")
        shown = [f"{name} {sample[name]:,.0f}" for name in PRINTED if name in sample]
        print(f"{sample['phase']:6} {sample['minute']:6.1f} min  {'  '.join(shown)}", flush=True)

    async def measure(backups: Path, local: Path) -> None:
        # Other benchmarks raise the quota; a value of 0 restores the default.
        flags = [f"--quota-backend-bytes={options.quota * MIB}", f"--backup-url={backups.as_uri()}"]
        flags += [f"--backup-dir={local}", f"--audit-log={os.devnull}", "--enable-client-metrics=true"]
        program = member_program(lifetime_seconds=options.minutes * 60 / 2)
        async with cluster("kvstore", admin=True, tls=True, cluster_key=True, program=program, flags=flags) as started:
            members, _ = started
            try:
                await soak(members, backups, options, keep)
            finally:
                print(f"the members' last warnings:\n{members.log_tail().strip() or 'none'}")

    is_complete = False
    try:
        with tempfile.TemporaryDirectory(prefix="soak-") as folder, tempfile.TemporaryDirectory() as local:
            event_loop()(measure(Path(folder), Path(local)))
        is_complete = True
    except KeyboardInterrupt, asyncio.CancelledError:
        print("\ninterrupted; the results so far are kept")
    except (RefusedError, RuntimeError, ssl.SSLError) as error:
        print(f"stopped: {error}", file=sys.stderr)
    outcome = "No request failed in this run." if is_complete else "This run stopped early, or failed a check."
    renewed = f"With a cluster key, each member renewed its certificate at least {renewals(samples)} times under load."
    text = f"{outcome} {strain(samples)}\n{renewed}\n\n{table(samples)}"
    print(f"\n{text}\n")
    note(text=text)
    return 0 if is_complete and has_passed(samples) else 1


if __name__ == "__main__":
    sys.exit(main())
