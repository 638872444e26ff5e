"""A snapshot file has exactly the contents that etcd would write, and is streamed the way etcd streams it."""

import asyncio
import gc
import hashlib
import os
import random
from contextlib import aclosing
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import TOO_MANY_REQUESTS, Code, KvError
from kvstore.operations.backup.etcd import save as save_module
from kvstore.operations.backup.etcd.bbolt.writer import BboltWriter
from kvstore.operations.backup.etcd.revisions import RevisionSet
from kvstore.operations.backup.etcd.save import BLOB_BYTES, SnapshotFiles, SpooledFile, blobs
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import ClusterVersion, HistoryCommand
from kvstore.pb.kv_pb2 import Event, KeyValue
from kvstore.pb.lease_pb2 import Lease
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.mvcc import schema as rows
from kvstore.store.state.mvcc.encoding import delete_event
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.scans import Scan
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from tests.kvstore.operations.backup.bbolt.files import decode
from tests.kvstore.operations.backup.files import MEMBERS, save
from tests.kvstore.store.state.support import State
from tests.kvstore.store.state.workload import a_write
from tests.support.descriptors import open_files
from tests.support.seed import tiered

pytestmark = pytest.mark.slow

BUCKETS = [
    *(b"alarm", b"auth", b"authRoles", b"authUsers", b"cluster", b"key", b"lease"),
    *(b"members", b"members_removed", b"meta"),
]


def revision_row(revision: int, sub: int, is_delete: bool) -> bytes:
    return b"%b_%b%b" % (revision.to_bytes(8, "big"), sub.to_bytes(8, "big"), b"t" if is_delete else b"")


def expected_keys(store: MvccStore) -> dict[bytes, bytes]:
    """Compute the expected key bucket from all events: the rows that survive the compaction, and all newer rows."""
    compact = store.compact_revision
    events = [
        (*rows.split_event(row), Event.FromString(event))
        for row, event in store.scan(rows.event_from(0), rows.event_from(store.current_revision + 1)).rest()
    ]
    newest = {event.kv.key: (revision, sub) for revision, sub, event in events if revision <= compact}
    found: dict[bytes, bytes] = {}
    for revision, sub, event in events:
        is_delete = event.type == Event.DELETE
        if revision <= compact and (newest[event.kv.key] != (revision, sub) or (is_delete and revision < compact)):
            continue
        kv = KeyValue(key=event.kv.key) if is_delete else event.kv
        found[revision_row(revision, sub, is_delete)] = kv.SerializeToString()
    return found


@pytest.mark.parametrize("seed", tiered(range(12), in_ci=3))
@pytest.mark.parametrize("physical", [False, True], ids=["hidden", "removed"])
async def test_file_contents_match_what_etcd_would_write(tmp_path: Path, seed: int, physical: bool) -> None:
    state = State(tmp_path / "s", options=StoreOptions(slice_ns=0))
    ClusterTable(state.store).bootstrap(MEMBERS)
    rng = random.Random(seed)
    for _ in range(300):
        await state.apply(a_write(rng, state.store.current_revision, state.store.compact_revision))
    compacted = max(state.store.compact_revision, state.store.current_revision * 2 // 3)
    if seed % 4:
        await state.apply(pb.CompactionRequest(revision=compacted))
    if physical:
        await state.apply(HistoryCommand(forget=compacted))
        await Compactor(state.store).run()
    await save(state.store, tmp_path / "file")
    size = (tmp_path / "file").stat().st_size
    found = decode(tmp_path / "file", size - 32)
    assert sorted(found) == BUCKETS
    assert found[b"key"] == expected_keys(state.store)
    leases = {key: Lease.FromString(value) for key, value in found[b"lease"].items()}
    assert {lease.ID: (lease.TTL, lease.RemainingTTL) for lease in leases.values()} == {
        rows.lease_id_in(row): tuple(int.from_bytes(value[at : at + 8], "big") for at in (0, 8))
        for row, value in state.store.scan(rows.LEASE, rows.after(rows.LEASE)).rest()
    }
    assert all(key == lease.ID.to_bytes(8, "big", signed=True) for key, lease in leases.items())
    meta = found[b"meta"]
    assert int.from_bytes(meta[b"consistent_index"], "big") == state.store.applied_index
    assert meta[b"confState"] == b'{"voters":[161],"learners":[178],"auto_leave":false}'
    if state.store.compact_revision:
        row = revision_row(state.store.compact_revision, 0, False)
        assert meta[b"scheduledCompactRev"] == meta[b"finishedCompactRev"] == row
    assert found[b"members"] == {
        b"a1": b'{"id":161,"peerURLs":["http://p:1"],"name":"m1","clientURLs":["http://c:1"]}',
        b"b2": b'{"id":178,"peerURLs":["http://p:2","http://p:3"],"isLearner":true}',
    }
    state.close()


@pytest.mark.parametrize(("cluster", "storage"), [("", ""), ("3.5.0", ""), ("3.6.0", "3.6.0"), ("3.7.0", "3.6.0")])
async def test_file_records_its_storage_version(tmp_path: Path, cluster: str, storage: str) -> None:
    """`etcdutl snapshot status` and the client both show the storage version. Databases before 3.6 have none."""
    state = State(tmp_path / "s")
    await state.apply(ClusterVersion(version=cluster))
    async with SnapshotFiles(state.store, ClusterTable(state.store), tmp_path).file() as spooled:
        assert spooled.storage_version == storage
        file = tmp_path / "file"
        file.write_bytes(b"".join([blob async for blob, _ in blobs(spooled)][:-1]))
    meta = decode(file, file.stat().st_size)[b"meta"]
    assert meta.get(b"storageVersion", b"").decode() == storage
    state.close()


@given(st.sets(st.one_of(st.integers(1, 300), st.integers(1, 2**62))))
def test_revision_set_behaves_like_a_sorted_set(members: set[int]) -> None:
    found = RevisionSet()
    for revision in members:
        found.add(revision)
    assert list(found) == sorted(members)
    assert all(revision in found for revision in members)
    assert not any(revision + 1 in found for revision in members if revision + 1 not in members)
    intervals = list(found.intervals())
    assert all(low < high for low, high in intervals)
    assert all(before[1] <= after[0] for before, after in pairwise(intervals))
    assert all(high - low <= 4096 for low, high in intervals)
    assert sum(any(low <= revision < high for low, high in intervals) for revision in members) == len(members)


async def test_snapshot_is_streamed_in_etcds_format(tmp_path: Path) -> None:
    """Blobs have at most 32 KiB, the remaining size counts down, the file is whole sectors, and a SHA-256
    comes last.
    """
    state = State(tmp_path / "s")
    for number in range(60):
        await state.put(b"k%d" % number, os.urandom(50_000))
    files = SnapshotFiles(state.store, ClusterTable(state.store), tmp_path)
    async with files.file() as spooled, aclosing(blobs(spooled)) as pieces:
        found = [piece async for piece in pieces]
    data = b"".join(blob for blob, _ in found[:-1])
    assert found[-1] == (hashlib.sha256(data).digest(), 0)
    assert len(data) % 512 == 0
    assert len(data) > 3_000_000
    assert {len(blob) for blob, _ in found[:-2]} == {BLOB_BYTES}
    left = len(data)
    for blob, remaining in found[:-1]:
        left -= len(blob)
        assert remaining == left
    state.close()


async def test_writes_during_a_save_are_not_in_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys are put, deleted and compacted whenever the save pauses."""
    state = State(tmp_path / "s", options=StoreOptions(slice_ns=0))
    for number in range(2000):
        await state.put(b"k%d" % (number % 700), b"before %d" % number)
    await state.apply(pb.CompactionRequest(revision=1500))
    expected = expected_keys(state.store)
    pauses = 0

    async def meddle(budget: Budget) -> None:
        nonlocal pauses
        pauses += 1
        with monkeypatch.context() as patch:
            patch.setattr(Budget, "pause_if_spent", ready)
            await state.put(b"k%d" % pauses, b"after")
            await state.delete(b"k5", b"k6")
            if pauses == 5:
                await state.forget(state.store.current_revision)
                await Compactor(state.store).run()

    async def ready(budget: Budget) -> None: ...

    monkeypatch.setattr(Budget, "pause_if_spent", meddle)
    await save(state.store, tmp_path / "file")
    assert pauses > 10
    size = (tmp_path / "file").stat().st_size
    found = decode(tmp_path / "file", size - 32)
    assert found[b"key"] == expected
    assert found[b"meta"][b"finishedCompactRev"] == revision_row(1500, 0, False)
    state.close()


async def test_concurrent_snapshots_are_limited(tmp_path: Path) -> None:
    """Two concurrent snapshot requests could crash etcd (etcd #18055)."""
    state = State(tmp_path / "s")
    await state.put(b"k")
    files = SnapshotFiles(state.store, ClusterTable(state.store), tmp_path)
    let_go = asyncio.Event()
    whole = asyncio.Semaphore(0)
    contents: list[bytes] = []

    async def take() -> None:
        async with files.file() as spooled:
            contents.append(spooled.read(0))
            whole.release()
            await let_go.wait()

    async with asyncio.TaskGroup() as group:
        for _ in range(save_module.FILES_MAX):
            group.create_task(take())
        for _ in range(save_module.FILES_MAX):
            await whole.acquire()
        with pytest.raises(KvError) as refused:
            await take()
        let_go.set()
    assert refused.value == TOO_MANY_REQUESTS
    assert len(set(contents)) == 1
    await take()
    state.close()


async def test_failed_or_cancelled_save_leaks_no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state = State(tmp_path / "s")
    for number in range(100):
        await state.put(b"k%d" % number, b"v" * 100_000)
    folder = tmp_path / "files"
    folder.mkdir()
    files = SnapshotFiles(state.store, ClusterTable(state.store), folder)

    async with files.file():
        assert list(folder.iterdir()) == []
        assert open_files(folder)
    # The disk is full: first before the save begins, and then in the middle of the save.
    monkeypatch.setattr(save_module, "ROOM_BYTES", 1 << 62)
    with pytest.raises(KvError) as full:
        await files.file().__aenter__()
    no_space = full.value
    assert no_space.code == Code.RESOURCE_EXHAUSTED
    assert no_space.message.startswith("etcdserver: not enough disk space to create a snapshot: it needs ")
    monkeypatch.undo()
    pieces = 0

    def full_disk(spooled: SpooledFile, needed: int) -> None:
        nonlocal pieces
        pieces += 1
        if pieces == 4:
            raise no_space.fresh()

    monkeypatch.setattr(SpooledFile, "check_room", full_disk)
    with pytest.raises(KvError) as full:
        await files.file().__aenter__()
    assert (full.value, pieces) == (no_space, 4)
    monkeypatch.undo()
    # The client disconnects while the file is being written.
    making = asyncio.create_task(files.file().__aenter__())
    await asyncio.sleep(0)
    making.cancel()
    with pytest.raises(asyncio.CancelledError):
        await making
    gc.collect()
    assert list(folder.iterdir()) == []
    assert open_files(folder) == []
    async with files.file():
        pass
    state.close()


async def test_compacted_transaction_keeps_only_its_current_changes(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    txn = pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in (b"a", b"b", b"c")])
    await state.apply(txn)
    await state.put(b"b")
    await state.apply(pb.CompactionRequest(revision=3))
    await save(state.store, tmp_path / "file")
    found = decode(tmp_path / "file", (tmp_path / "file").stat().st_size - 32)
    rows_left = [(2, 0), (2, 2), (3, 0)]
    assert list(found[b"key"]) == [revision_row(revision, sub, False) for revision, sub in rows_left]
    state.close()


async def test_unfinished_big_delete_is_not_in_the_file(tmp_path: Path) -> None:
    """A big delete writes its events before its revision becomes visible."""
    state = State(tmp_path / "s")
    await state.put(b"a")
    batch = state.store.engine.batch()
    batch.put(rows.event_row(3, 0), delete_event(b"a", b"\x03"))
    batch.put(rows.version_key(b"a", 3, 0), rows.TOMBSTONE)
    state.store.write(batch)
    await save(state.store, tmp_path / "file")
    found = decode(tmp_path / "file", (tmp_path / "file").stat().st_size - 32)
    assert list(found[b"key"]) == [revision_row(2, 0, False)]
    state.close()


async def test_save_offers_to_pause_at_short_intervals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """At most about a thousand rows are handled between two chances to pause, whatever the store contains."""
    state = State(tmp_path / "s")
    for start in range(0, 6000, 100):
        await state.apply(*[pb.PutRequest(key=b"%d" % number, value=b"v") for number in range(start, start + 100)])
    for _ in range(3000):  # once compacted, these versions are a long run of rows that the save skips
        await state.put(b"0")
    await state.apply(pb.CompactionRequest(revision=8500))
    seen = most = 0
    looked_at = Scan.rows
    added = BboltWriter.add

    def look(scan: Scan, count: int) -> list[tuple[bytes, bytes]]:
        nonlocal seen
        found = looked_at(scan, count)
        seen += len(found)
        return found

    def add(writer: BboltWriter, batch: list[tuple[bytes, bytes]]) -> None:
        nonlocal seen
        seen += len(batch)
        added(writer, batch)

    async def pause(budget: Budget) -> None:
        nonlocal seen, most
        most = max(most, seen)
        seen = 0

    monkeypatch.setattr(Scan, "rows", look)
    monkeypatch.setattr(BboltWriter, "add", add)
    monkeypatch.setattr(Budget, "pause_if_spent", pause)
    await save(state.store, tmp_path / "file")
    assert 100 < most <= 1024
    state.close()
