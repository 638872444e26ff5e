"""Tests that snapshots of the state arrive unchanged, are verified, and replace the state once installed."""

import asyncio
import errno
import gc
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest
from kvstore.store.data.snapshots import snapshot_reader, snapshot_writer
from kvstore.store.data.snapshots.snapshot_reader import FolderReader
from kvstore.store.data.snapshots.snapshot_writer import ROOM_BYTES
from kvstore.store.data.snapshots.snapshots import Snapshots, configuration_of
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.deletes import BIG_DELETE
from kvstore.store.state.mvcc.hash import hash_kv
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from raft.snapshot import ReceivedSnapshot, SnapshotFailed, SnapshotFile
from raft.types import Configuration, SnapshotMeta
from tests.kvstore.store.data.snapshot_support import Side, copy, meta_of, put, transfer
from tests.kvstore.store.state.support import state_hash


@pytest.fixture
async def leader(tmp_path: Path) -> AsyncIterator[Side]:
    side = Side(tmp_path / "leader")
    yield side
    await side.close()


@pytest.fixture
async def follower(tmp_path: Path) -> AsyncIterator[Side]:
    side = Side(tmp_path / "follower")
    yield side
    await side.close()


async def until(condition: Any) -> None:
    """Collect garbage until the condition holds.

    A collection holds the GIL for a long time, so the pauses grow to let the thread that removes folders run.
    """
    pause = 0.01
    async with asyncio.timeout(60):
        while not condition():
            gc.collect()  # an exception's traceback may hold an engine
            await asyncio.sleep(pause)
            pause = min(2 * pause, 1.0)


async def test_receiver_gets_the_state_of_the_sender_at_the_snapshot_index(leader: Side, follower: Side) -> None:
    """S-26: a snapshot's index matches its content, even if entries are applied while it is being sent."""
    await leader.fill(range(50))
    await follower.fill(range(3))
    reader = await leader.snapshots.take()
    expected = state_hash(leader.store)
    wanted_hash = await hash_kv(leader.store, 0)
    await leader.fill(range(50, 80))
    meta = meta_of(reader, leader)
    writer = follower.snapshots.incoming()
    await copy(reader, writer, meta)
    await follower.snapshots.install(ReceivedSnapshot(meta, writer))
    assert meta.index == 50
    assert (follower.store.applied_index, follower.store.applied_term) == (50, 1)
    assert state_hash(follower.store) == expected
    assert await hash_kv(follower.store, 0) == wanted_hash
    assert follower.folders.installed_index == 50
    reader.close()
    await follower.apply(*[put(b"more%d" % number) for number in range(5)])
    assert follower.store.applied_index == 51


async def test_installed_state_survives_a_restart_and_the_old_state_is_removed(leader: Side, tmp_path: Path) -> None:
    """S-27: after a restart, the applied index is the snapshot's and not that of the old state."""
    await leader.fill(range(20))
    follower = Side(tmp_path / "f")
    await follower.fill(range(2))
    await transfer(leader, follower)
    expected = state_hash(leader.store)
    await until(lambda: "state-0" not in follower.names())
    await follower.close()
    store = MvccStore.open(follower.folders.open_current())
    assert follower.names() == ["CURRENT", "state-20"]
    assert store.applied_index == 20
    assert state_hash(store) == expected
    store.close()


async def test_snapshot_taken_during_a_big_delete_shows_the_state_before_the_delete(
    tmp_path: Path, follower: Side
) -> None:
    """S-26: the snapshot has rows of the unfinished delete. Readers do not see them, and the receiver reapplies it."""
    leader = Side(tmp_path / "l", StoreOptions(slice_ns=0))
    for first in range(0, BIG_DELETE + 100, 1000):
        await leader.apply(*[put(b"k%d" % number) for number in range(first, first + 1000)])
    index = leader.store.applied_index
    delete = DeleteRangeRequest(key=b"k", range_end=b"l")
    deleting = asyncio.create_task(leader.apply(delete))
    while not hidden_rows(leader.store):
        await asyncio.sleep(0)
    # Run only the last steps of `take`, because its flush would let the delete continue.
    reader = FolderReader(
        leader.folders.frozen_copy(1),
        SnapshotMeta(leader.store.applied_index, leader.store.applied_term, Configuration(()), b""),
    )
    leader.store.engine.freeze(leader.path / "snapshot-1")
    reader.list_files(member_id=1)
    assert (reader.index, deleting.done()) == (index, False)
    meta = meta_of(reader, leader)
    writer = follower.snapshots.incoming()
    await copy(reader, writer, meta)
    reader.close()
    await follower.snapshots.install(ReceivedSnapshot(meta, writer))
    assert hidden_rows(follower.store)
    assert follower.store.get_latest(b"k5") is not None
    await deleting
    await follower.apply(delete)
    assert follower.store.get_latest(b"k5") is None
    assert state_hash(follower.store) == state_hash(leader.store)
    await leader.close()


def hidden_rows(store: MvccStore) -> bool:
    """Return whether the store has rows of a revision that is not visible yet."""
    return bool(store.engine.scan(schema.event_from(store.current_revision + 1), b"f").keys(1))


async def test_frozen_copy_is_unchanged_until_it_is_closed(leader: Side) -> None:
    await leader.fill(range(10))
    first = await leader.snapshots.take()
    content = [first.read(file.name, 0, file.size) for file in first.files]
    await leader.fill(range(10, 20))
    second = await leader.snapshots.take()
    assert (first.index, second.index) == (10, 20)
    assert leader.names() == ["CURRENT", "snapshot-1", "snapshot-2", "state-0"]
    second.close()
    assert [first.read(file.name, 0, file.size) for file in first.files] == content
    first.close()
    assert leader.names() == ["CURRENT", "state-0"]


async def test_immutable_files_are_tagged_without_being_read(leader: Side, monkeypatch: pytest.MonkeyPatch) -> None:
    await leader.fill(range(10))
    read: list[str] = []
    checksum = snapshot_reader._checksum
    monkeypatch.setattr(snapshot_reader, "_checksum", lambda path: read.append(path.suffix) or checksum(path))
    tags = []
    for member in (5, 5, 6):
        reader = await Snapshots(leader.store, leader.folders, leader.cluster.cluster_id, member).take()
        tags.append([file.sha256 for file in reader.files if file.name.endswith(".sst")])
        reader.close()
    assert ".sst" not in read
    assert tags[0] == tags[1] != tags[2]


async def test_incomplete_file_is_sent_again_since_it_was_not_durable(leader: Side, follower: Side) -> None:
    await leader.fill(range(20), size=500)
    reader = await leader.snapshots.take()
    meta = meta_of(reader, leader)
    writer = follower.snapshots.incoming()
    largest = max(reader.files, key=lambda file: file.size)
    writer.begin(meta, reader.files)
    writer.write(largest.name, 0, reader.read(largest.name, 0, 100))
    again = follower.snapshots.incoming()
    assert again.begin(meta, reader.files)[largest.name] == 0
    await copy(reader, again, meta)
    await follower.snapshots.install(ReceivedSnapshot(meta, again))
    assert state_hash(follower.store) == state_hash(leader.store)
    reader.close()


async def test_partial_snapshot_is_deleted_once_the_log_has_caught_up(leader: Side, follower: Side) -> None:
    """The member has received the same entries through the log, so the leader never sends the rest of the snapshot."""
    await leader.fill(range(20))
    reader = await leader.snapshots.take()
    writer = follower.snapshots.incoming()
    writer.begin(meta_of(reader, leader), reader.files)
    writer.write(reader.files[-1].name, 0, b"x")
    follower.snapshots.discard_outdated_partial(19)
    assert follower.names() == ["CURRENT", "state-0", "state-20.part"]
    follower.snapshots.discard_outdated_partial(20)
    await until(lambda: follower.names() == ["CURRENT", "state-0"])
    with pytest.raises(SnapshotFailed, match="discarded"):
        writer.write(reader.files[-1].name, 1, b"x")
    with pytest.raises(SnapshotFailed, match="discarded"):
        writer.finish()
    reader.close()


async def test_newer_snapshot_reuses_received_files_even_after_a_restart(leader: Side, follower: Side) -> None:
    await leader.fill(range(20), size=500)
    first = await leader.snapshots.take()
    writer = follower.snapshots.incoming()
    writer.begin(meta_of(first, leader), first.files)
    [large] = [file for file in first.files if file.name.endswith(".sst")]
    writer.write(large.name, 0, first.read(large.name, 0, large.size))
    manifest = next(file for file in first.files if file.name.startswith("MANIFEST"))
    writer.write(manifest.name, 0, first.read(manifest.name, 0, 9))  # the second snapshot has a different manifest
    await leader.fill(range(20, 30))
    second = await leader.snapshots.take()
    follower.folders.remove_orphans()
    again = Snapshots(follower.store, follower.folders, follower.cluster.cluster_id, member_id=2)
    here = again.incoming().begin(meta_of(second, leader), second.files)
    assert {name: size for name, size in here.items() if size} == {large.name: large.size}
    assert follower.names() == ["CURRENT", "state-0", "state-30.part"]
    again.discard_outdated_partial(30)
    await again.stop()
    assert follower.names() == ["CURRENT", "state-0"]
    first.close()
    second.close()


@pytest.mark.parametrize("at", [0, -1])
async def test_file_with_a_corrupt_byte_is_transferred_again(leader: Side, follower: Side, at: int) -> None:
    await leader.fill(range(20))
    reader = await leader.snapshots.take()
    meta = meta_of(reader, leader)
    writer = follower.snapshots.incoming()
    writer.begin(meta, reader.files)
    for file in reader.files:
        data = bytearray(reader.read(file.name, 0, file.size))
        if file.name.startswith("MANIFEST"):
            data[at] ^= 1
            with pytest.raises(SnapshotFailed, match="failed its checksum"):
                writer.write(file.name, 0, bytes(data))
        else:
            writer.write(file.name, 0, bytes(data))
    here = writer.begin(meta, reader.files)
    assert {file.name for file in reader.files if here[file.name] < file.size} == {
        file.name for file in reader.files if file.name.startswith("MANIFEST")
    }
    await copy(reader, follower.snapshots.incoming(), meta)
    reader.close()


async def test_snapshot_whose_header_does_not_match_its_content_is_refused(leader: Side, follower: Side) -> None:
    """S-26: index, term and configuration in the header must be those of the content."""
    await leader.fill(range(20))
    reader = await leader.snapshots.take()
    true = meta_of(reader, leader)
    for meta in (
        SnapshotMeta(21, true.term, true.configuration),
        SnapshotMeta(20, true.term + 1, true.configuration),
        SnapshotMeta(20, true.term, Configuration((5, 6))),
        SnapshotMeta(20, true.term, true.configuration, b"another context"),
    ):
        with pytest.raises(SnapshotFailed, match="was announced as"):
            await copy(reader, follower.snapshots.incoming(), meta)
        assert follower.names() == ["CURRENT", "state-0"]
    reader.close()


async def test_a_state_of_another_cluster_is_refused(leader: Side, follower: Side) -> None:
    await leader.fill(range(20))
    reader = await leader.snapshots.take()
    writer = follower.snapshots.incoming()
    writer._cluster_id += 1
    with pytest.raises(SnapshotFailed, match="was announced as"):
        await copy(reader, writer, meta_of(reader, leader))
    reader.close()


async def test_snapshot_is_refused_up_front_if_disk_space_is_short(
    leader: Side, follower: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    await leader.fill(range(20))
    reader = await leader.snapshots.take()
    meta = meta_of(reader, leader)
    size = sum(file.size for file in reader.files)
    writer = follower.snapshots.incoming()
    monkeypatch.setattr(type(follower.folders), "free_bytes", lambda _: size + ROOM_BYTES - 1)
    with capture_logs() as logs, pytest.raises(SnapshotFailed, match=f"needs {size} bytes of disk"):
        writer.begin(meta, reader.files)
    assert "refused a snapshot: not enough disk space" in [line["event"] for line in logs]
    assert follower.names() == ["CURRENT", "state-0"]
    monkeypatch.setattr(type(follower.folders), "free_bytes", lambda _: size + ROOM_BYTES)
    await copy(reader, follower.snapshots.incoming(), meta)
    reader.close()


async def test_partial_snapshot_is_deleted_if_the_disk_fills_up(
    leader: Side, follower: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    await leader.fill(range(20))
    reader = await leader.snapshots.take()
    writer = follower.snapshots.incoming()
    writer.begin(meta_of(reader, leader), reader.files)
    largest = max(reader.files, key=lambda file: file.size)
    writer.write(largest.name, 0, b"x")
    monkeypatch.setattr(snapshot_writer, "write_behind", full)
    with pytest.raises(OSError, match="No space left"):
        writer.write(largest.name, 1, b"x")
    assert follower.names() == ["CURRENT", "state-0"]
    reader.close()


async def test_snapshot_older_than_the_applied_index_is_ignored(leader: Side, follower: Side) -> None:
    """S-26: the receiver has already acknowledged newer entries."""
    await leader.fill(range(5))
    await follower.fill(range(9))
    before = state_hash(follower.store)
    await transfer(leader, follower)
    assert follower.store.applied_index == 9
    assert state_hash(follower.store) == before
    assert follower.names() == ["CURRENT", "state-0"]


async def test_two_snapshots_in_quick_succession_are_both_installed(leader: Side, follower: Side) -> None:
    """S-24 (etcd#18055): the second snapshot arrives while the first is being installed."""
    await leader.fill(range(10))
    reader = await leader.snapshots.take()
    meta = meta_of(reader, leader)
    writer = follower.snapshots.incoming()
    await copy(reader, writer, meta)
    with pytest.raises(SnapshotFailed, match="is already being installed"):
        follower.snapshots.incoming().begin(meta, reader.files)
    await leader.fill(range(10, 20))
    second = await leader.snapshots.take()
    other_meta = meta_of(second, leader)
    other = follower.snapshots.incoming()
    await asyncio.gather(follower.snapshots.install(ReceivedSnapshot(meta, writer)), copy(second, other, other_meta))
    assert follower.store.applied_index == 10
    await follower.snapshots.install(ReceivedSnapshot(other_meta, other))
    assert state_hash(follower.store) == state_hash(leader.store)
    await until(lambda: follower.names() == ["CURRENT", "state-20"])
    reader.close()
    second.close()


async def test_open_view_keeps_reading_the_old_state_until_it_is_closed(leader: Side, follower: Side) -> None:
    await leader.fill(range(20))
    await follower.fill(range(3))
    view = follower.store.view()
    scan = follower.store.scan(b"e", b"f")
    before = await hash_kv(view, 0)
    events = len(scan.rows(1))
    await transfer(leader, follower)
    assert await hash_kv(view, 0) == before
    assert view.get_latest(b"k2") is not None
    assert view.get_latest(b"k9") is None
    assert follower.store.get_latest(b"k9") is not None
    assert len(scan.rows(100)) + events == 3
    await asyncio.gather(*follower.snapshots._removals)
    assert "state-0" in follower.names()
    view.close()
    del view, scan
    await until(lambda: "state-0" not in follower.names())


async def test_running_compaction_starts_over_on_the_installed_state(leader: Side, tmp_path: Path) -> None:
    """A running compaction must not record its progress in the new state, which lacks its earlier work."""
    follower = Side(tmp_path / "f", StoreOptions(slice_ns=0))  # the store yields at every opportunity
    for side in (leader, follower):
        await side.apply(put(b"early", b"1"))
        await side.apply(put(b"early", b"2"))  # compactions after revision 100 do not visit this key again
        for number in range(300):
            await side.apply(put(b"k%d" % (number % 40), b"%d" % number))
        await side.apply(CompactionRequest(revision=100))
        await side.apply(HistoryCommand(forget=100))
    compactor = Compactor(follower.store)
    await compactor.run()
    removed = compactor.removed
    await follower.apply(CompactionRequest(revision=200))
    await follower.apply(HistoryCommand(forget=200))
    await leader.apply(CompactionRequest(revision=200))
    await leader.apply(HistoryCommand(forget=200))
    await leader.apply(CompactionRequest(revision=290))
    await leader.apply(HistoryCommand(forget=290))
    reader = await leader.snapshots.take()
    writer = follower.snapshots.incoming()
    await copy(reader, writer, meta_of(reader, leader))
    reader.close()
    running = asyncio.create_task(compactor.run())
    while compactor.removed == removed:
        await asyncio.sleep(0)
    other = MvccStore.open(writer.folder, follower.store.options)
    assert other.get(schema.META_PRUNED) is None
    follower.store.swap(other)
    assert (compactor.done_revision, running.done()) == (0, False)
    await running
    assert (compactor.done_revision, compactor.pending) == (290, False)
    await Compactor(leader.store).run()
    rows = follower.store.engine.scan(b"v", b"w").rest()
    assert rows == leader.store.engine.scan(b"v", b"w").rest()
    assert await hash_kv(follower.store, 0) == await hash_kv(leader.store, 0)
    await follower.close()


async def test_initial_configuration_is_derived_from_the_member_table(leader: Side) -> None:
    assert configuration_of(leader.store) == (Configuration((5, 6, 7)), b"")


async def test_snapshot_file_names_contain_no_directories(leader: Side) -> None:
    await leader.fill(range(3))
    reader = await leader.snapshots.take()
    assert all(isinstance(file, SnapshotFile) and "/" not in file.name for file in reader.files)
    reader.close()


async def test_flush_is_repeated_before_the_frozen_copy_if_much_was_written_meanwhile(
    leader: Side, monkeypatch
) -> None:
    flush = leader.store.flush
    sizes = [1_000_000, 10, 10]

    async def beside_a_writer() -> None:
        await flush()
        await leader.fill([1], sizes.pop(0))

    monkeypatch.setattr(leader.store, "flush", beside_a_writer)
    (await leader.snapshots.take()).close()
    assert sizes == [10]
