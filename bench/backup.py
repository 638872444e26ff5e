"""`make bench WHAT=backup`: times a backup and its restore, beside etcd's `snapshot save` and `snapshot restore`.

One member of each system gets the same keys and values. Every step is the command that an operator would run, and is
timed from the start of its process to the end. The systems take turns, and the median of the rounds is reported.

A file of incompressible values below 4 KiB is larger than etcd's, because the store holds such a value twice.
"""

import argparse
import asyncio
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from bench.clusters import BIN, ETCD, Members, cluster, cpu_seconds, etcd_release
from kvstore.client import Client, txn

TXN_BYTES: Final = 512 << 10
TXN_PUTS: Final = 128  # the default of --max-txn-ops
WRITERS: Final = 4
POLL_SECONDS: Final = 0.02
IDLE_CORES: Final = 0.1


class Run(NamedTuple):
    seconds: float
    peak_bytes: int  # the resident memory of the command
    member_bytes: int  # growth of the member's resident memory during the command


def values(kind: str, size: int) -> Iterator[bytes]:
    """Yield values that do not compress at all, or text that compresses about as well as JSON."""
    rng = random.Random(0)
    words = [f'"{rng.randbytes(rng.randint(2, 6)).hex()}": {rng.randrange(10_000)}, '.encode() for _ in range(2000)]
    text = b"".join(rng.choices(words, k=1_000_000))
    while True:
        start = rng.randrange(len(text) - size)
        yield os.urandom(size) if kind == "random" else text[start : start + size]


async def fill(url: str, count: int, kind: str, size: int) -> None:
    puts = min(max(TXN_BYTES // size, 1), TXN_PUTS)
    firsts = iter(range(0, count, puts))
    source = values(kind, size)

    async def write(client: Client) -> None:
        for first in firsts:
            await client.txn([], [txn.put(f"k/{n:010}", next(source)) for n in range(first, min(first + puts, count))])

    async with Client(url, timeout=120) as client:
        await asyncio.gather(*[write(client) for _ in range(WRITERS)])


def wait_until_idle(members: Members) -> None:
    """Wait for background work such as RocksDB's compactions, so that it is not counted against either system."""
    before = -1.0
    while (used := cpu_seconds(members.pids)) - before > IDLE_CORES:
        before = used
        time.sleep(1)


def run(command: list[str], members: Members) -> Run:
    os.sync()
    before = largest = members.rss_each()[0]
    peak = 0
    with tempfile.TemporaryFile() as output:
        began = time.monotonic()
        with subprocess.Popen(command, stdout=output, stderr=output) as process:
            while process.poll() is None:
                largest = max(largest, members.rss_each()[0])
                peak = max(peak, peak_resident_bytes(process.pid))
                time.sleep(POLL_SECONDS)
        seconds = time.monotonic() - began
        if process.returncode:
            output.seek(0)
            sys.exit(f"{' '.join(command)} failed: {output.read().decode(errors='replace')}")
    return Run(seconds, peak, largest - before)


def peak_resident_bytes(pid: int) -> int:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next((int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:")), 0)


def commands(system: str, url: str, file: Path, restored: Path, key_file: Path | None) -> dict[str, list[str]]:
    if system == "etcd":
        etcdctl, etcdutl = (str(Path(ETCD).with_name(name)) for name in ("etcdctl", "etcdutl"))
        return {
            "backup": [etcdctl, f"--endpoints={url}", "snapshot", "save", str(file)],
            "restore": [etcdutl, "snapshot", "restore", str(file), f"--data-dir={restored}"],
        }
    key = [f"--key-file={key_file}"] if key_file else []
    return {
        "backup": [str(BIN / "kvctl"), f"--endpoints={url}", "backup", "create", str(file), *key],
        "restore": [str(BIN / "kvstore"), "restore", f"--from={file}", f"--data-dir={restored}", *key],
    }


def compare(systems: dict[str, Members], folder: Path, rounds: int, key_file: Path | None) -> None:
    runs: dict[tuple[str, str], list[Run]] = defaultdict(list)
    sizes = {}
    file = folder / "backup.db"
    restored = folder / "restored"
    for _ in range(rounds):
        for system, members in systems.items():
            wait_until_idle(members)
            for step, command in commands(system, members.urls[0], file, restored, key_file).items():
                runs[step, system].append(run(command, members))
            sizes[system] = file.stat().st_size
            file.unlink()
            shutil.rmtree(restored)
    print(f"| | etcd {etcd_release()} | kvstore | etcd / kvstore |\n|---|--:|--:|--:|")
    for step in ("backup", "restore"):
        row(f"{step}, s", *[statistics.median(one.seconds for one in runs[step, system]) for system in systems])
        row(f"{step}, memory of the command, MB", *[max(r.peak_bytes for r in runs[step, s]) / 1e6 for s in systems])
    added = [max(one.member_bytes for one in runs["backup", system]) / 1e6 for system in systems]
    row("backup, added memory of the member, MB", *added)
    row("file, MB", *[sizes[system] / 1e6 for system in systems])


def row(name: str, theirs: float, ours: float) -> None:
    print(f"| {name} | {theirs:.2f} | {ours:.2f} | {f'{theirs / ours:.2f}' if ours else ''} |")


async def measure(options: argparse.Namespace, folder: Path) -> None:
    count = max(int(options.gigabytes * 1e9) // options.value_bytes, 1)
    key_file = folder / "key" if options.encrypt else None
    if key_file:
        key_file.write_text(os.urandom(32).hex())
    print(f"{count:,} keys with {options.values} values of {options.value_bytes:,} bytes", flush=True)
    async with cluster("etcd", size=1) as (theirs, _), cluster("kvstore", size=1) as (ours, _):
        for members in (theirs, ours):
            await fill(members.urls[0], count, options.values, options.value_bytes)
        await asyncio.to_thread(compare, {"etcd": theirs, "kvstore": ours}, folder, options.rounds, key_file)


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.backup", description="backup and restore times, beside etcd's")
    parser.add_argument("--gigabytes", type=float, default=2, help="the total size of the values")
    parser.add_argument("--value-bytes", type=int, default=1024)
    parser.add_argument("--values", choices=("random", "text"), default="random")
    parser.add_argument("--encrypt", action="store_true", help="encrypt kvstore's backup; etcd cannot")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        asyncio.run(measure(options, Path(folder)))


if __name__ == "__main__":
    main()
