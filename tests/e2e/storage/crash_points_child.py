"""Runs a member that is killed by SIGKILL at a chosen disk operation, and records the requests sent to it.

`python -m tests.e2e.storage.crash_points_child` reads one job per line of stdin and prints one result per line.

A job consists of a new folder, an optional folder to copy into it, and a crash point. A forked process runs the member
in the folder until that point, or through the whole workload if there is no point. The result is the exit code: 0, or a
negated signal number. The parent process opens no database and no gRPC channel.

A step is an operation that changes the log's files (SegmentedStorage over a counting FileSystem), the store (opening,
writing or flushing RocksDB) or member.json. Steps have names such as "compact: unlink segment" and are counted per
name, so that concurrent work, such as a flush in its thread, does not shift a crash point. A crash point is (step name,
occurrence, side), where the side is one of:

- "before" or "after": the process is killed before or after the call.
- "torn": only a part of a pwritev reaches the file, as when a process is killed in the middle of the call.
- a number: a kernel timer kills the process that many seconds into the call, to hit RocksDB's internal steps.

A run writes the names of its steps to FOLDER/steps, in the order in which they began. It appends "sent NUMBER" to
FOLDER/told before each request, and "done NUMBER REVISION TERM" once the request is acknowledged.
"""

import asyncio
import json
import os
import shutil
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

from google.protobuf.message import Message
from rocksdict import WriteBatch

from kvstore.member.server import KvServer
from kvstore.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest
from kvstore.settings.config import ServerConfig
from kvstore.store.data import directory, log_and_store
from kvstore.store.data.directory import OpenMember, open_member
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.engine import Engine
from kvstore.store.state.mvcc.store import MvccStore
from raft.storage.base import Loaded
from raft.storage.file_system import Buffer, File, FileSystem, OsFileSystem
from raft.storage.segmented import SegmentedStorage
from raft.transport.grpc import GrpcTransport, PeerIdentity
from raft.types import Configuration, Entry, HardState, Index, Term

SEGMENT_BYTES = 1400  # about six requests
SNAPSHOT_COUNT = 20
REQUESTS = 72
KEYS = 9
KILLED = -signal.SIGKILL
TIMED = -signal.SIGALRM
FLUSHED, COMPACTED = "store: flush", "compact: all of it"  # a log compaction follows each flush
COMPACTION_SECONDS = 1.0  # the longest wait for a log compaction

Point: TypeAlias = tuple[str, int, str | float]
Change: TypeAlias = tuple[bytes, bytes | None]  # (key, value); the value is None for a delete


@dataclass(frozen=True, slots=True)
class Request:
    """One request, and what must hold once it is applied."""

    op: Op
    message: Message
    revision: int
    compact_revision: int
    changes: list[Change]  # the changes made at `revision`, in order


def workload() -> list[Request]:
    """Build a list of puts, single and range deletes, and compactions.

    Each request advances the revision or the compact revision, so a store shows how many requests it has applied.
    """
    requests: list[Request] = []
    live: set[bytes] = set()
    revision = 1
    compacted = 0
    for number in range(REQUESTS):
        key = b"k%d" % (number * 5 % KEYS)
        value = b"value %d " % number * 5
        changes: list[Change] = []
        message: Message
        if number % 14 == 13:
            compacted = revision - 4
            op = Op.COMPACTION
            message = CompactionRequest(revision=compacted)
        elif number % 10 == 9:
            changes = [(one, None) for one in sorted(live) if b"k3" <= one < b"k6"]
            op = Op.DELETE_RANGE
            message = DeleteRangeRequest(key=b"k3", range_end=b"k6")
        elif number % 4 == 3 and key in live:
            changes = [(key, None)]
            op = Op.DELETE_RANGE
            message = DeleteRangeRequest(key=key)
        else:
            changes = [(key, value)]
            op = Op.PUT
            message = PutRequest(key=key, value=value)
        assert changes or op is Op.COMPACTION
        revision += bool(changes)
        if op is Op.PUT:
            live.add(key)
        live.difference_update([gone for gone, kept in changes if kept is None])
        requests.append(Request(op, message, revision, compacted, changes))
    return requests


def applied_requests(requests: list[Request], store: MvccStore) -> int:
    """Return how many of the requests the store has applied."""
    position = (store.current_revision, store.compact_revision)
    states = [(1, 0), *[(request.revision, request.compact_revision) for request in requests]]
    assert position in states, f"revision and compact revision are {position}: no request leads there"
    return states.index(position)


class Steps:
    """Records and counts the steps of this process, and kills the process at the crash point."""

    def __init__(self, record: Path, point: Point | None) -> None:
        self.phase = ""
        self._seen: Counter[str] = Counter()
        self._point = point
        self._record = os.open(record, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)

    @contextmanager
    def during(self, phase: str) -> Iterator[None]:
        outer = self.phase
        self.phase = phase
        yield
        self.phase = outer

    @contextmanager
    def step(self, name: str) -> Iterator[bool]:
        """Wrap one call as a step. Yields True if the caller must do only a part of the call and then call `die`."""
        side = self._side(name)
        if side == "before":
            die()
        if isinstance(side, float):
            signal.setitimer(signal.ITIMER_REAL, max(side, 1e-6))  # SIGALRM has no handler, so it kills the process
        yield side == "torn"
        if side is not None:
            die()  # the side is "after", or the call returned before the timer fired

    def count(self, name: str) -> int:
        return self._seen[name]

    def disk(self, call: str, what: str) -> Any:
        return self.step(f"{self.phase}: {call} {what}")

    def _side(self, name: str) -> str | float | None:
        os.write(self._record, name.encode() + b"\n")
        self._seen[name] += 1
        if self._point is not None and self._point[:2] == (name, self._seen[name]):
            return self._point[2]
        return None


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class CrashFile(File):
    def __init__(self, file: File, what: str, steps: Steps) -> None:
        self._file = file
        self.what = what
        self._steps = steps

    def pwritev(self, buffers: list[Buffer], offset: int) -> None:
        with self._steps.disk("pwritev", self.what) as torn:
            if torn:
                written = b"".join(buffers).rstrip(b"\0")
                self._file.pwritev([written[: len(written) * 3 // 5]], offset)
                die()
            self._file.pwritev(buffers, offset)

    def pread(self, length: int, offset: int) -> bytes:
        return self._file.pread(length, offset)

    def fdatasync(self) -> None:
        with self._steps.disk("fdatasync", self.what):
            self._file.fdatasync()

    def truncate(self, size: int) -> None:
        with self._steps.disk("truncate", self.what):
            self._file.truncate(size)

    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        self._file.close()


class CrashFileSystem(FileSystem):
    def __init__(self, steps: Steps) -> None:
        self._real = OsFileSystem()
        self._steps = steps

    def make_directory(self, path: Path) -> None:
        with self._steps.disk("make", "directory"):
            self._real.make_directory(path)

    def names(self, path: Path) -> list[str]:
        return self._real.names(path)

    def create(self, path: Path) -> File:
        with self._steps.disk("create", "new segment"):
            return CrashFile(self._real.create(path), "new segment", self._steps)

    def open(self, path: Path) -> File:
        return CrashFile(self._real.open(path), "segment" if path.suffix == ".log" else "new segment", self._steps)

    def rename(self, old: Path, new: Path) -> None:
        with self._steps.disk("rename", "segment" if old.suffix == ".log" else "new segment"):
            self._real.rename(old, new)

    def unlink(self, path: Path) -> None:
        with self._steps.disk("unlink", "segment"):
            self._real.unlink(path)

    def sync_directory(self, path: Path) -> None:
        with self._steps.disk("sync", "directory"):
            self._real.sync_directory(path)

    def lock(self, path: Path) -> File:
        with self._steps.disk("lock", "directory"):
            return self._real.lock(path)

    def random_tag(self) -> int:
        return self._real.random_tag()


class CrashStorage(SegmentedStorage):
    """A SegmentedStorage that prefixes each step's name with the operation in progress, such as "save" or "compact"."""

    def __init__(self, path: Path, steps: Steps) -> None:
        super().__init__(path, segment_bytes=SEGMENT_BYTES, file_system=CrashFileSystem(steps))
        self._steps = steps

    def load(self) -> Loaded:
        with self._steps.during("load"):
            return super().load()

    def save(self, hard_state: HardState | None, entries: list[Entry], must_sync: bool) -> None:
        with self._steps.during("save"):
            super().save(hard_state, entries, must_sync)

    def reset(self, index: Index, term: Term, configuration: Configuration, context: bytes = b"") -> None:
        with self._steps.during("reset"):
            super().reset(index, term, configuration, context)

    def _start_segment(self, *, is_reset: bool, base: tuple[Index, Term]) -> Any:
        with self._steps.during("reset" if is_reset else "segment change"):
            segment = super()._start_segment(is_reset=is_reset, base=base)
        assert isinstance(segment.file, CrashFile)
        segment.file.what = "segment"
        return segment

    def compact(self, index: Index, configuration: Configuration, context: bytes = b"") -> None:
        with self._steps.step(COMPACTED), self._steps.during("compact"):
            super().compact(index, configuration, context)


def crash_in_the_store(steps: Steps) -> None:
    """Patch the store's methods to count as steps, since RocksDB has no file system interface to substitute."""
    open_engine = Engine.__init__
    write = Engine.write
    flush = Engine.flush
    write_identity = directory.write_identity

    def crash_open(self: Engine, path: Path) -> None:
        with steps.step("store: open"):
            open_engine(self, path)

    def crash_write(self: Engine, batch: WriteBatch) -> None:
        with steps.step("store: write"):
            write(self, batch)

    async def crash_flush(self: Engine) -> None:
        with steps.step(FLUSHED):
            await flush(self)

    def crash_identity(path: Path, identity: directory.Identity) -> None:
        with steps.step("member.json: write"):
            write_identity(path, identity)

    Engine.__init__ = crash_open  # type: ignore[method-assign]
    Engine.write = crash_write  # type: ignore[method-assign]
    Engine.flush = crash_flush  # type: ignore[method-assign]
    directory.write_identity = crash_identity
    log_and_store.write_identity = crash_identity


def settings(folder: Path) -> ServerConfig:
    return ServerConfig(
        data_dir=folder / "data", snapshot_count=SNAPSHOT_COUNT, heartbeat_interval=10, election_timeout=100
    )


def make_server(folder: Path, member: OpenMember) -> KvServer:
    """Build a server as kvstore.member.app does, but without a client port and with an arbitrary peer port."""
    identity = member.identity
    peer = PeerIdentity(identity.cluster_id, identity.member_id, identity.instance)
    return KvServer(settings(folder), member, GrpcTransport(peer, ["http://127.0.0.1:0"]))


async def stop_server(server: KvServer, member: OpenMember) -> None:
    await server.stop()
    member.store.close()
    member.release()


async def live(folder: Path, steps: Steps) -> None:
    told = os.open(folder / "told", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    requests = workload()
    member = await open_member(settings(folder), partial(CrashStorage, steps=steps))
    server = make_server(folder, member)
    await server.start()
    await server.replica.published.wait()
    for number in range(applied_requests(requests, member.store), len(requests)):
        request = requests[number]
        os.write(told, b"sent %d\n" % number)
        result = await server.replica.propose_one(request.op, request.message.SerializeToString())
        os.write(told, b"done %d %d %d\n" % (number, result.revision, server.replica.raft_term))
        if number == REQUESTS // 2:
            await compacted(steps)
    await stop_server(server, member)


async def compacted(steps: Steps) -> None:
    """Wait for the pending log compaction. With a very fast fsync, the workload would otherwise finish before it."""
    deadline = time.monotonic() + COMPACTION_SECONDS
    while steps.count(FLUSHED) > steps.count(COMPACTED) and time.monotonic() < deadline:
        await asyncio.sleep(0.001)


def fork(folder: Path, point: Point | None) -> int:
    """Run the member in a child process and return the child's exit code."""
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            steps = Steps(folder / "steps", point)
            crash_in_the_store(steps)
            asyncio.run(live(folder, steps))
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
        folder, start, point = json.loads(line)
        if start is None:
            Path(folder).mkdir(parents=True)
        else:
            shutil.copytree(start, folder)
        print(fork(Path(folder), None if point is None else tuple(point)), flush=True)


if __name__ == "__main__":
    main()
