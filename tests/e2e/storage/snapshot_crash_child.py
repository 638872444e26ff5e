"""Runs a member that is killed by SIGKILL at a chosen step of taking, installing or recovering a snapshot.

`python -m tests.e2e.storage.snapshot_crash_child` reads one job per line of stdin and prints one exit code per line.

A job is [action, folder, start, step]. The folder `start` is copied to `folder`, where a forked process performs the
action and is killed just before the step. A step is [name, occurrence], or null to run to completion. Counting per name
keeps background work, such as the removal of the old state, from shifting a step. The actions are:

- take: take a snapshot of the state, read it and close it.
- receive: receive the snapshot in SNAPSHOT (below), install it and reset the log, in the same order as a node does.
- start: open and close the data directory.

Steps are the calls to RocksDB and all `os` calls that change the file system, whether for snapshots, the log or the
identity file. A run writes their names to folder/steps.
"""

import asyncio
import json
import os
import shutil
import signal
import sys
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TypeAlias

from kvstore.settings.config import ServerConfig
from kvstore.store.data.directory import OpenMember, open_member
from kvstore.store.data.snapshots.snapshot_reader import FolderReader
from kvstore.store.data.snapshots.snapshots import Snapshots, configuration_of
from kvstore.store.state.mvcc.engine import Engine
from raft.snapshot import ReceivedSnapshot
from raft.storage.segmented import SegmentedStorage
from raft.types import Configuration, HardState, SnapshotMeta

Step: TypeAlias = tuple[str, int]

PIECE = 4096
SEGMENT_BYTES = 4096
SNAPSHOT = "snapshot"  # the folder of a frozen copy, next to the data directory
META = "meta.json"  # holds the snapshot's index and term

# The log writes with pwritev, and posix_fadvise follows the write of each piece of a snapshot.
OS_CALLS = (
    *("rename", "replace", "unlink", "rmdir", "mkdir", "fsync", "fdatasync", "ftruncate"),
    *("pwrite", "pwritev", "posix_fadvise"),
)
ENGINE_CALLS = ("__init__", "freeze", "close", "flush")


class Steps:
    """Counts the steps of this process, and kills the process at the chosen step."""

    def __init__(self, record: Path, last: Step | None) -> None:
        self._record = os.open(record, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        self._last = last
        self._seen: Counter[str] = Counter()

    def step(self, name: str) -> None:
        os.write(self._record, name.encode() + b"\n")
        self._seen[name] += 1
        if self._last == (name, self._seen[name]):
            os.kill(os.getpid(), signal.SIGKILL)


def name_of(argument: object) -> str:
    """Return the path of a file name or file descriptor, starting at the data directory."""
    path = os.readlink(f"/proc/self/fd/{argument}") if isinstance(argument, int) else str(argument)
    return "data" + path.rpartition("/data")[2] if "/data" in path else path


def crash_in_os(steps: Steps) -> None:
    def wrapped(call: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def crash(*arguments: Any, **options: Any) -> Any:
            steps.step(f"{call} {name_of(arguments[0])}")
            return real(*arguments, **options)

        return crash

    for call in OS_CALLS:
        setattr(os, call, wrapped(call, getattr(os, call)))


def crash_in_rocksdb(steps: Steps) -> None:
    def wrapped(call: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def crash(self: Engine, *arguments: Any, **options: Any) -> Any:
            steps.step(f"rocksdb {call}")
            return real(self, *arguments, **options)

        return crash

    for call in ENGINE_CALLS:
        setattr(Engine, call, wrapped(call, getattr(Engine, call)))


def settings(folder: Path) -> ServerConfig:
    return ServerConfig(data_dir=folder / "data")


async def opened(folder: Path) -> OpenMember:
    return await open_member(settings(folder), lambda path: SegmentedStorage(path, segment_bytes=SEGMENT_BYTES))


async def close(member: OpenMember, snapshots: Snapshots | None = None) -> None:
    if snapshots is not None:
        await snapshots.stop()
    member.storage.close()
    member.store.close()
    member.release()


def snapshots_of(member: OpenMember) -> Snapshots:
    return Snapshots(member.store, member.folders, member.identity.cluster_id, member.identity.member_id)


async def take(folder: Path) -> None:
    member = await opened(folder)
    snapshots = snapshots_of(member)
    reader = await snapshots.take()
    for file in reader.files:
        reader.read(file.name, 0, file.size)
    reader.close()
    await close(member, snapshots)


async def receive(folder: Path) -> None:
    member = await opened(folder)
    snapshots = snapshots_of(member)
    index, term = json.loads((folder / META).read_text())
    reader = FolderReader(folder / SNAPSHOT, SnapshotMeta(index, term, Configuration(()), b""))
    reader.list_files(member_id=1)
    configuration, context = configuration_of(member.store)
    meta = SnapshotMeta(index, term, configuration, context)
    writer = snapshots.incoming()
    writer.begin(meta, reader.files)
    for file in reader.files:
        for offset in range(0, file.size, PIECE):
            size = min(PIECE, file.size - offset)
            writer.write(file.name, offset, reader.read(file.name, offset, size))
    writer.finish()
    await snapshots.install(ReceivedSnapshot(meta, writer))
    member.storage.reset(index, term, configuration, context)
    member.storage.save(HardState(term, 0, index), [], True)
    await close(member, snapshots)


async def start(folder: Path) -> None:
    await close(await opened(folder))


WORK: dict[str, Callable[[Path], Awaitable[None]]] = {"take": take, "receive": receive, "start": start}


async def live(what: str, folder: Path) -> None:
    await WORK[what](folder)


def fork(what: str, folder: Path, last: Step | None) -> int:
    """Run the action in a child process and return the child's exit code."""
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            steps = Steps(folder / "steps", last)
            crash_in_os(steps)
            crash_in_rocksdb(steps)
            asyncio.run(live(what, folder))
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)
    _, status = os.waitpid(pid, 0)
    return os.waitstatus_to_exitcode(status)


def main() -> None:
    import structlog

    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(40))
    for line in sys.stdin:
        what, folder, origin, last = json.loads(line)
        shutil.copytree(origin, folder)
        print(fork(what, Path(folder), last and (last[0], last[1])), flush=True)


if __name__ == "__main__":
    main()
