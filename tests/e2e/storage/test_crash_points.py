"""Kills a member with SIGKILL at every step of a flush, a log compaction, a segment rollover and a start.

A first run without a kill records the steps (crash_points_child.py explains their names). Then, for each step, a
process is killed before, during or after that call, and the member is restarted on the remaining files. The checks:
- The member starts, and there is no gap between the log and the store.
- Before the log is replayed, the store holds exactly the state after some request. An applied index that is ahead of or
behind the data would show here, or in the entries left to replay.
- After the replay, every acknowledged write exists at its revision, plus at most the one write in flight. The hash
equals that of a store that applied the same requests without a crash.
- The term, vote and commit index are valid, and the member accepts a write.

A normal run tries a fixed sample of the steps (CRASH_SEED selects others), and `make test-all` tries all of them.

SIGKILL does not lose data that has reached the kernel. tests/raft/test_segmented_crash.py covers the lost and torn
writes of a power cut.
"""

import asyncio
import json
import os
import random
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

import pytest

from kvstore.member.server import KvServer
from kvstore.pb.kv_pb2 import Event, KeyValue
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.data.directory import OpenMember, open_member
from kvstore.store.state.command import Op, decode_batch
from kvstore.store.state.mvcc.hash import hash_kv
from kvstore.store.state.mvcc.store import MvccStore
from raft.storage.segmented import SegmentedStorage
from raft.types import EntryKind
from tests.e2e.storage.crash_points_child import (
    KILLED,
    REQUESTS,
    SEGMENT_BYTES,
    TIMED,
    Point,
    applied_requests,
    make_server,
    settings,
    stop_server,
    workload,
)
from tests.kvstore.store.state.support import State
from tests.support.cluster import clean_environment
from tests.support.events import read_events
from tests.support.seed import share

SEED = 20261122
SAMPLED = 60  # how many steps to sample, besides those of the first start and those that `window` returns
FLUSH_SECONDS = [0.0001 * step * step for step in range(1, 9)]  # a flush takes one to five milliseconds
OPEN_SECONDS = [0.002, 0.004, 0.008, 0.012]
HISTORY = workload()

# Every run must kill a process at each of these steps, because they are the subject of this file.
FLUSH = ["store: flush"]
LOG_COMPACTION = [
    f"compact: {call}"
    for call in ("all of it", "pwritev segment", "fdatasync segment", "rename segment", "sync directory")
]
SEGMENT_CHANGE = [
    f"segment change: {call}"
    for call in ("create new segment", "pwritev new segment", "fdatasync new segment", "rename new segment")
] + ["segment change: sync directory"]
SAVE = ["save: pwritev segment", "save: fdatasync segment", "store: write"]
FIRST_START = ["member.json: write", "store: open"] + [
    name.replace("segment change", "reset") for name in SEGMENT_CHANGE
]
REPAIR = [
    f"load: {call}"
    for call in ("truncate segment", "pwritev segment", "fdatasync segment", "unlink segment", "sync directory")
]


Job: TypeAlias = tuple[Path | None, Point | None]  # (folder to copy as the initial state, crash point)


class Children:
    """The helper process that forks members. It runs the next job while the test checks the previous job's folder."""

    def __init__(self, path: Path, wrapper: list[str] | None = None) -> None:
        self._path = path
        self._folders = 0
        self._process = subprocess.Popen(
            [*(wrapper or []), sys.executable, "-m", "tests.e2e.storage.crash_points_child"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=clean_environment(),
            text=True,
            start_new_session=True,  # so that `close` kills its children too
        )

    def run(self, jobs: list[Job]) -> Iterator[tuple[Path, int]]:
        """Run the jobs, and yield the folder and exit code of each, in order."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        folders = [self._path / str(self._folders + number) for number in range(len(jobs))]
        self._folders += len(jobs)
        for folder, (start, point) in zip(folders, jobs, strict=True):
            print(json.dumps([str(folder), start and str(start), point]), file=self._process.stdin)
        self._process.stdin.flush()
        for folder in folders:
            line = self._process.stdout.readline()
            assert line, "the child is gone; its stderr says why"
            yield folder, int(line)

    def close(self) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate()


@contextmanager
def running(path: Path, wrapper: list[str] | None = None) -> Iterator[Children]:
    made = Children(path, wrapper)
    try:
        yield made
    finally:
        made.close()


@pytest.fixture
def children(tmp_path: Path) -> Iterator[Children]:
    with running(tmp_path / "members") as made:
        yield made


@dataclass(frozen=True, slots=True)
class Told:
    """The requests and the term that the killed processes recorded in the file `told`."""

    sent: int  # number of requests sent
    done: int
    term: int


def told(folder: Path) -> Told:
    sent = done = term = 0
    for line in (folder / "told").read_text().splitlines() if (folder / "told").exists() else []:
        kind, number, *answer = line.split()
        if kind == "sent":
            sent = int(number) + 1
        else:
            done = int(number) + 1
            term = int(answer[1])
            assert int(answer[0]) == HISTORY[int(number)].revision, f"request {number} was acknowledged as {line!r}"
    return Told(sent, done, term)


def open_log(path: Path) -> SegmentedStorage:
    return SegmentedStorage(path, segment_bytes=SEGMENT_BYTES)


async def reference(path: Path) -> list[int]:
    """Return the expected state hash after each number of requests, computed without Raft and without a crash."""
    state = State(path)
    hashes = [(await hash_kv(state.store, 0))[0]]
    for request in HISTORY:
        await state.apply(request.message)
        assert (state.store.current_revision, state.store.compact_revision) == (
            request.revision,
            request.compact_revision,
        )
        hashes.append((await hash_kv(state.store, 0))[0])
    state.close()
    return hashes


def check_found(member: OpenMember, before: Told, hashes: list[int], state_hash: int) -> None:
    """Check the log and the store as they are on disk, before the member starts."""
    storage = member.storage
    store = member.store
    hard_state = member.loaded.hard_state
    assert storage.first_index - 1 <= store.applied_index <= storage.last_index
    # The commit index is saved only with the next entry, so a compaction can pass it. The applied index then counts.
    assert hard_state.commit <= storage.last_index
    assert hard_state.term >= max(before.term, store.applied_term)
    assert hard_state.vote in (0, member.identity.member_id)
    entries = storage.entries(storage.first_index, storage.last_index, 1 << 30)
    terms = [entry.term for entry in entries]
    assert terms == sorted(terms)
    assert hard_state.term >= max(terms, default=0)

    applied = applied_requests(HISTORY, store)
    assert applied <= before.sent
    assert state_hash == hashes[applied], f"not the state after {applied} requests"
    missing = [
        getattr(request, str(request.WhichOneof("op"))).SerializeToString()
        for entry in entries
        if entry.index > store.applied_index and entry.kind is EntryKind.COMMAND
        for request in decode_batch(entry.data).requests
        # Leave out the requests that members send by themselves.
        if request.WhichOneof("op") not in ("member_publish", "cluster_version", "feature_level", "quota")
    ]
    stored = applied + len(missing)
    assert before.done <= stored <= before.sent, f"log and store know {stored} requests"
    assert missing == [request.message.SerializeToString() for request in HISTORY[applied:stored]]


async def check_state(store: MvccStore, before: Told, hashes: list[int]) -> None:
    """Check the state that clients see after the log has been replayed."""
    applied = applied_requests(HISTORY, store)
    assert before.done <= applied <= before.sent
    assert (await hash_kv(store, 0))[0] == hashes[applied]
    found = [
        (revision.revision, event.kv.key, None if event.type == Event.DELETE else event.kv.value)
        for revision in await read_events(store, 2, store.current_revision)
        for event in [Event.FromString(one.event) for one in revision.events]
    ]
    expected = [(request.revision, key, value) for request in HISTORY[:applied] for key, value in request.changes]
    assert found == expected
    live = {key: (revision, value) for revision, key, value in expected}
    rows = [KeyValue.FromString(row) for _, row in store.scan_latest(b"\0", None).rows(1000)]
    assert {kv.key: (kv.mod_revision, kv.value) for kv in rows} == {
        key: (revision, value) for key, (revision, value) in live.items() if value is not None
    }


@asynccontextmanager
async def serving(folder: Path, member: OpenMember) -> AsyncIterator[KvServer]:
    server = make_server(folder, member)
    try:
        async with asyncio.timeout(20):
            await server.start()
            await server.replica.published.wait()
        yield server
    finally:
        await stop_server(server, member)


async def check(folder: Path, hashes: list[int]) -> None:
    """Check that a member starts on the files in `folder`, accepts a write, and keeps its data across a restart."""
    before = told(folder)
    member = await open_member(settings(folder), open_log)
    check_found(member, before, hashes, (await hash_kv(member.store, 0))[0])
    names = sorted(path.name for path in (folder / "data" / "log").iterdir())
    first = int(names[0].removesuffix(".log"))
    assert names == [*[f"{first + number:016d}.log" for number in range(len(names) - 1)], "LOCK"]
    async with serving(folder, member) as server:
        await check_state(server.store, before, hashes)
        revision = server.store.current_revision
        result = await server.replica.propose_one(Op.PUT, PutRequest(key=b"after", value=b"crash").SerializeToString())
        assert result.revision == revision + 1
        after = await hash_kv(server.store, 0)
        last = server.replica.status().commit
    member = await open_member(settings(folder), open_log)
    assert member.storage.last_index >= last  # garbage left by a log repair only shows at the next start
    assert await hash_kv(member.store, 0) == after
    member.storage.close()
    member.store.close()
    member.release()


def sides(name: str) -> list[str | float]:
    if name == "store: flush":
        return ["before", *FLUSH_SECONDS, "after"]
    if name == "store: open":
        return ["before", *OPEN_SECONDS, "after"]
    return ["before", "torn", "after"] if "pwritev" in name else ["before", "after"]


def points(names: list[str]) -> list[tuple[str, int]]:
    """Pair each step name with its occurrence number, counted from 1."""
    seen: Counter[str] = Counter()
    found: list[tuple[str, int]] = []
    for name in names:
        seen[name] += 1
        found.append((name, seen[name]))
    return found


def window(names: list[str]) -> range:
    """Return the step positions from the flush that triggers the first log compaction to the next segment rollover."""
    compacted = names.index("compact: sync directory")
    flushed = max(at for at in range(compacted) if names[at] == "store: flush")
    return range(flushed - 3, names.index("segment change: sync directory", compacted) + 4)


def recorded(children: Children, start: Path | None = None) -> list[str]:
    """Run a process without killing it and return the names of its steps."""
    [(folder, end)] = children.run([(start, None)])
    assert end == 0
    assert told(folder).done == REQUESTS
    return (folder / "steps").read_text().splitlines()


def chosen(jobs: list[Job], one_in: int) -> list[Job]:
    """Select one in every `one_in` jobs, and at least two for each step name."""
    names: dict[str, list[Job]] = {}
    for job in jobs:
        names.setdefault(job[1][0] if job[1] else "", []).append(job)
    return [job for one in names.values() for job in share(one, max(-(-len(one) // one_in), 2), "CRASH_SEED")]


def check_all(children: Children, jobs: list[Job], hashes: list[int], one_in: int = 5) -> set[str]:
    """Run the selected jobs and check their folders. Return the names of the steps at which a process was killed."""
    jobs = chosen(jobs, one_in)
    died: set[str] = set()
    missed = 0
    for (start, point), (folder, end) in zip(jobs, children.run(jobs), strict=True):
        assert point is not None
        assert end in (0, KILLED, TIMED), f"{point} from {start}: ended with {end}"
        if end == 0:
            missed += 1
        else:
            died.add(point[0])
        try:
            asyncio.run(check(folder, hashes))
        except BaseException as error:
            error.add_note(f"died at {point}, started from {start}; see {folder}")
            raise
        shutil.rmtree(folder)
    # Thread timing differs between runs, and so does how often a step occurs. A few crash points may never be reached.
    assert missed <= max(4, len(jobs) // 20), f"{missed} of {len(jobs)} processes lived on"
    return died


@pytest.mark.timeout(300)
def test_member_recovers_from_a_kill_at_every_step_of_a_flush_compaction_or_segment_rollover(
    children: Children, tmp_path: Path
) -> None:
    hashes = asyncio.run(reference(tmp_path / "reference"))
    names = recorded(children)
    steps = points(names)
    first_start = range(names.index("save: pwritev segment"))
    inside = sorted({*first_start, *window(names)})
    jobs: list[Job] = [(None, (*steps[at], side)) for at in inside for side in sides(names[at])]
    rng = random.Random(SEED)
    outside = sorted(set(range(len(names))) - set(inside))
    jobs += [(None, (*steps[at], rng.choice(sides(names[at])))) for at in rng.sample(outside, SAMPLED)]
    died = check_all(children, jobs, hashes)
    assert died >= {*FLUSH, *LOG_COMPACTION, *SEGMENT_CHANGE, *SAVE, *FIRST_START}


def left_behind(names: list[str]) -> list[Point]:
    """Return crash points after which the next start must truncate, recreate, remove or replay something."""
    compacted = names.index("compact: sync directory")
    spares = names[:compacted].count("compact: rename segment")
    assert spares >= 2, "a compaction of several segments is wanted"
    changes = names[:compacted].count("segment change: rename new segment")
    flushes = names[:compacted].count("store: flush")
    return [
        ("save: pwritev segment", 30, "torn"),
        # Use an early occurrence. After the first log compaction, whose timing varies, spare segments are reused and
        # none is created.
        ("segment change: create new segment", 2, "after"),
        ("segment change: pwritev new segment", changes, "torn"),
        ("segment change: rename new segment", changes, "before"),
        ("segment change: rename new segment", changes, "after"),
        ("store: flush", flushes, "after"),
        ("compact: pwritev segment", 1, "torn"),
        ("compact: fdatasync segment", 1, "after"),
        ("compact: rename segment", 1, "after"),
        ("compact: rename segment", spares, "after"),
        ("reset: pwritev new segment", 1, "torn"),
        ("reset: sync directory", 1, "after"),
        ("member.json: write", 2, "before"),
    ]


@pytest.mark.timeout(300)
def test_member_recovers_from_a_second_kill_at_every_step_of_its_recovery(children: Children, tmp_path: Path) -> None:
    hashes = asyncio.run(reference(tmp_path / "reference"))
    left = list(children.run([(None, point) for point in left_behind(recorded(children))]))
    jobs: list[Job] = []
    for folder, end in left:
        assert end == KILLED
        names = recorded(children, folder)
        begun = [at for at, name in enumerate(names) if name == "store: write"][2]  # by then it is replaying the log
        # Skip the "after" side: startup is sequential, so it equals the "before" side of the next step.
        jobs += [
            (folder, (*step, side)) for step in points(names[:begun]) for side in sides(step[0]) if side != "after"
        ]
    died = check_all(children, jobs, hashes, one_in=15)
    assert died >= {*REPAIR, "load: lock directory", "load: make directory", "member.json: write", "store: open"}


# System calls of RocksDB's background thread, which only strace can intercept, as (file, call, occurrence). The file
# numbers are those that RocksDB uses after the first start and one flush. Each occurrence is higher than the number of
# such calls that any other thread makes on the file.
TABLE = "000010.sst"
MANIFEST = "MANIFEST-000005"
TABLE_CALLS = [(TABLE, call, 1) for call in ("openat", "write", "fdatasync", "close")]
MANIFEST_CALLS = [(MANIFEST, "write", 7), (MANIFEST, "write", 8), (MANIFEST, "fdatasync", 3)]


@pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")
def test_member_recovers_from_a_kill_at_every_system_call_of_a_rocksdb_flush(tmp_path: Path) -> None:
    hashes = asyncio.run(reference(tmp_path / "reference"))
    for file, call, when in share(TABLE_CALLS, 2, "CRASH_SEED") + share(MANIFEST_CALLS, 1, "CRASH_SEED"):
        folder = tmp_path / f"{file}-{call}-{when}"
        inject = f"inject={call}:signal=SIGKILL:when={when}"
        strace = ["strace", "-f", "-qq", "-o", "/dev/null", "-P", f"{folder}/0/data/state-0/{file}", "-e", inject]
        with running(folder, strace) as children:
            [(left, end)] = children.run([(None, None)])
            assert end == KILLED, f"{call} {when} of {file} was not reached"
            assert (left / "steps").read_text().splitlines().count("store: flush") > 1
            asyncio.run(check(left, hashes))
