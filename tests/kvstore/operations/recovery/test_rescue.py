"""Tests creating a new cluster from a stopped member's data directory, by a restore or by --force-new-cluster."""

import asyncio
import re
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.client import SyncClient
from kvstore.client.errors import Compacted
from kvstore.common import levels
from kvstore.operations.debug.directory import state_directory
from kvstore.operations.debug.state import open_state
from kvstore.operations.recovery.new_cluster import Meter, restore_from
from kvstore.operations.recovery.rescue import directory_source
from kvstore.operations.recovery.restore import RestoreError
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.settings.config import ServerConfig
from kvstore.store.data.folders import StateFolders
from kvstore.store.data.identity import read_identity
from kvstore.store.levels import first_level
from kvstore.store.state.command import Op, encode_batch, encode_request
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import delete_event
from kvstore.store.state.mvcc.store import MvccStore
from raft.core.membership import encode_configuration
from raft.storage.dump import read_log
from raft.storage.record import RecordType
from raft.storage.segmented import SegmentedStorage
from raft.types import Configuration, Entry, EntryKind, HardState
from raft.varint import varint
from tests.kvstore.operations.recovery.support import as_after_a_crash, files_of, flip_byte, restore, running
from tests.kvstore.store.state.support import state_hash

pytestmark = pytest.mark.slow

SMALL_SEGMENTS = {"log_segment_bytes": "4096"}


@pytest.fixture(scope="module")
def crashed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory whose store has the key `flushed`, and whose log also has k00 to k19 in several segments."""
    folder = tmp_path_factory.mktemp("crashed")
    with running(folder / "live", **SMALL_SEGMENTS) as client:
        client.put("flushed", "v")
    with running(folder / "live", **SMALL_SEGMENTS) as client:
        for number in range(20):
            client.put(f"k{number:02}", "v" * 500)
        return as_after_a_crash(folder / "live", folder / "crashed")


@pytest.fixture
def source(crashed: Path, tmp_path: Path) -> Path:
    return as_after_a_crash(crashed, tmp_path / "source")


def first_keys(count: int) -> list[str]:
    return ["flushed", *(f"k{number:02}" for number in range(count))]


def put(key: str, sequence: int) -> bytes:
    return encode_batch(1, [encode_request(Op.PUT, PutRequest(key=key.encode()).SerializeToString(), 9, 1, sequence)])


def append(source: Path, *data: bytes, committed: int) -> int:
    """Append a configuration with two more voters to the log, then one entry for each item of `data`.

    Returns the index of the first data entry.
    """
    storage = SegmentedStorage(source / "log", segment_bytes=4096)
    loaded = storage.load()
    term = loaded.hard_state.term
    first = storage.last_index + 2
    three = encode_configuration(Configuration((*loaded.configuration.voters, 8, 9)), b"")
    entries = [Entry(first - 1, term, three, EntryKind.CONFIGURATION)]
    entries += [Entry(first + number, term, one) for number, one in enumerate(data)]
    storage.save(HardState(term, 0, first - 1 + committed), entries, True)
    storage.close()
    return first


def test_restore_replays_the_log_and_leaves_the_source_unchanged(source: Path, tmp_path: Path) -> None:
    before = files_of(source)
    done = restore(tmp_path, source)
    assert done.keys() == first_keys(20)
    assert re.search(r"kept the store up to entry \d+ and 2\d entries from the log", done.said)
    assert "missing" not in done.said
    assert files_of(source) == before


def test_what_a_replay_logs_goes_to_stderr(source: Path, tmp_path: Path) -> None:
    unreadable_request = b"\xff"
    append(source, encode_batch(1, [unreadable_request]), committed=1)
    command = [sys.executable, "-m", "kvstore", "restore", f"--from={source}", f"--data-dir={tmp_path}/new"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "skipped requests" in done.stderr
    assert "skipped requests" not in done.stdout


def test_entries_that_are_not_marked_as_committed_are_restored(source: Path, tmp_path: Path) -> None:
    first = append(source, put("sure", 1), put("unsure", 2), committed=1)
    done = restore(tmp_path, source)
    assert done.keys() == [*first_keys(20), "sure", "unsure"]
    assert f"the entries from {first + 1} on are not marked as committed" in done.said
    assert "writes that only other members had received are missing" in done.said


@pytest.mark.parametrize("is_torn", [False, True])
def test_last_entries_of_a_leader_are_kept_even_if_a_commit_index_follows_them(
    source: Path, tmp_path: Path, is_torn: bool
) -> None:
    """A follower, or the next leader, may have committed and acknowledged them."""
    first = append(source, put("sure", 1), put("unsure", 2), committed=0)
    storage = SegmentedStorage(source / "log")
    state = HardState(storage.load().hard_state.term, read_identity(source).member_id, first)
    storage.save(state, [Entry(first + 2, state.term, put("torn", 3))] * is_torn, True)
    storage.close()
    if is_torn:
        *_, record = read_log(source / "log").records()
        flip_byte(record.path, record.offset)
    assert restore(tmp_path, source).keys() == [*first_keys(20), "sure", "unsure"]
    with running(source, force_new_cluster="true") as client:
        assert [kv.key.decode() for kv in client.get("", prefix=True).kvs] == [*first_keys(20), "sure", "unsure"]


def test_before_index_flag_leaves_out_an_entry_that_cannot_be_applied(source: Path, tmp_path: Path) -> None:
    index = append(source, put("x", 1), b"\x08\x63", put("y", 2), committed=3) + 1
    assert f"`kvstore restore --before-index {index}`" in restore(tmp_path, source).refusal()
    done = restore(tmp_path, source, f"--before-index={index}")
    assert done.keys() == [*first_keys(20), "x"]
    assert f"left out entries {index} to {index + 1}, as --before-index says" in done.said
    assert "has already applied entry" in restore(tmp_path, source, "--before-index=2").refusal()


def test_corrupt_log_is_replayed_up_to_the_corrupt_record(source: Path, tmp_path: Path) -> None:
    record = next(one for one in read_log(source / "log").records() if b"k10" in one.body)
    flip_byte(record.path, record.offset + 60)
    done = restore(tmp_path, source)
    assert done.keys() == first_keys(10)
    assert f"the log is damaged, so later writes may be missing: {record.path.name}: corrupt at byte" in done.said


def test_overwritten_entries_are_not_restored_if_the_truncate_record_is_corrupt(source: Path, tmp_path: Path) -> None:
    first = append(source, put("overwritten", 1), committed=0)
    storage = SegmentedStorage(source / "log", segment_bytes=1 << 20)
    term = storage.load().hard_state.term + 1
    storage.save(HardState(term, 0, first - 1), [Entry(first, term, put("kept", 2))], True)
    storage.close()
    storage = SegmentedStorage(source / "log", segment_bytes=1)  # so that the commit is in another segment
    storage.load()
    storage.save(HardState(term, 0, first), [], True)
    storage.close()
    assert restore(tmp_path, source).keys() == [*first_keys(20), "kept"]
    record = next(one for one in read_log(source / "log").records() if one.type is RecordType.TRUNCATE)
    flip_byte(record.path, record.offset)
    assert restore(tmp_path, source).keys() == first_keys(20)


@pytest.mark.parametrize("content", [None, b"", b"noise" * 100])
def test_only_the_store_is_restored_if_all_log_segments_are_unusable(
    source: Path, tmp_path: Path, content: bytes | None
) -> None:
    for segment in (source / "log").glob("*.log"):
        segment.unlink() if content is None else segment.write_bytes(content)
    done = restore(tmp_path, source)
    assert done.keys() == ["flushed"]
    assert "the log is damaged" in done.said


def test_a_corrupt_or_missing_store_is_refused(source: Path, tmp_path: Path) -> None:
    table = max(state_directory(source).glob("*.sst"))
    flip_byte(table, 20)
    said = restore(tmp_path, source).refusal()
    assert f"the store in {source} is corrupt" in said
    assert table.name in said
    (state_directory(source) / "CURRENT").unlink()
    assert "has no store" in restore(tmp_path, source).refusal()


def test_the_store_is_used_when_the_whole_log_folder_is_gone(source: Path, tmp_path: Path) -> None:
    (source / "log").rename(tmp_path / "gone")
    done = restore(tmp_path, source)
    assert done.keys() == ["flushed"]
    assert "later writes may be missing" in done.said


def test_restore_rejects_invalid_sources_and_options(source: Path, tmp_path: Path) -> None:
    with running(source):
        assert "a member is running on" in restore(tmp_path, source).refusal()
    assert "is never changed" in restore(tmp_path, source, f"--data-dir={source}/new").refusal()
    assert "--at needs a shipped log" in restore(tmp_path, source, "--at=5").refusal()
    assert "is not a revision or a time" in restore(tmp_path, source, "--at=soon").refusal()
    assert "is not a data directory and has no shipped log" in restore(tmp_path, source / "log").refusal()


def test_rows_of_an_unfinished_write_do_not_appear_in_the_restored_history(source: Path, tmp_path: Path) -> None:
    store = MvccStore.open(state_directory(source))
    revision = store.current_revision + 1
    batch = store.engine.batch()
    batch.put(schema.event_row(revision, 7), delete_event(b"flushed", varint(revision)))
    batch.put(schema.version_key(b"flushed", revision, 7), schema.TOMBSTONE)
    store.write(batch)
    asyncio.run(store.flush())
    before = store.applied_index + 1
    store.close()
    with running(restore(tmp_path, source, f"--before-index={before}").data_dir) as client:
        client.put("a", "v")
        client.put("b", "v")
        assert [change.event.kv.key for change in client.history()] == [b"flushed", b"a", b"b"]
        assert list(client.state_at("flushed", revision=revision))


def test_restored_members_form_one_cluster_only_if_restored_to_the_same_index(source: Path, tmp_path: Path) -> None:
    def restored(name: str, before: int) -> tuple[int, str]:
        members = tuple((one, (f"http://{one}:2380",)) for one in "abc")
        config = ServerConfig(name=name, data_dir=tmp_path / name, initial_cluster=members)
        made, _ = restore_from(config, directory_source(source, Meter(), before), 1000)
        store = open_state(config.data_dir)
        try:
            return made.cluster_id, state_hash(store)
        finally:
            store.close()

    assert restored("a", 20) == (same := restored("b", 20))
    assert restored("c", 19)[0] != same[0]
    with pytest.raises(RestoreError, match="already exists"):
        restored("a", 20)


def test_restore_with_bump_revision_keeps_history_tasks_and_unread_messages(tmp_path: Path) -> None:
    def read(client: SyncClient, count: int) -> tuple[list[bytes], list[bytes]]:
        ordered = []
        grouped = []
        with client.subscribe("ordered", topic="t") as changes:
            for _, change in zip(range(count), changes, strict=False):
                ordered.append(change.event.kv.value)
                changes.done(change)
        with client.consume("group", topic="t") as messages:
            for _, message in zip(range(count), messages, strict=False):
                grouped.append(message.value)
                messages.done(message)
        return ordered, grouped

    with running(tmp_path / "old") as client:
        for number in range(5):
            client.publish("t", str(number), key="same")
        assert read(client, 2) == ([b"0", b"1"],) * 2
        client.tasks.submit([Task(id="waits", queue="q", name="n")])
        client.compact(last := client.put("k", "v").header.revision)
        history = list(client.history(to_revision=last))
    done = restore(tmp_path, tmp_path / "old", "--bump-revision=1000000000", "--mark-compacted")
    with running(done.data_dir) as client:
        assert client.put("k", "new").header.revision > last + 1_000_000_000
        with pytest.raises(Compacted):
            client.get("k", revision=last + 5)
        assert list(client.history(to_revision=last)) == history
        assert [change.event.kv.value for change in client.history("k", backwards=True)] == [b"new", b"v"]
        assert [kv.value for kv in client.state_at("k", revision=last + 5)] == [b"v"]
        assert client.tasks.get("waits").state == "waiting"
        client.publish("t", "5", key="same")
        assert read(client, 4) == ([b"2", b"3", b"4", b"5"],) * 2


def test_force_new_cluster_survives_a_crash_while_switching_state_folders(
    source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    append(source, put("x", 1), put("y", 2), committed=1)
    swing = StateFolders.switch_to

    def crash(folders: StateFolders, index: int) -> None:
        if is_after:
            swing(folders, index)
        raise OSError("crash")

    for is_after in (False, True):  # noqa: B007 -- `crash` reads it
        with monkeypatch.context() as patch:
            patch.setattr(StateFolders, "switch_to", crash)
            with pytest.raises(Exception, match="crash"), running(source, force_new_cluster="true"):
                pass
    for settings in ({"force_new_cluster": "true"}, {}):
        with running(source, **settings) as client:
            client.put("flushed", "again")
            assert [kv.key.decode() for kv in client.get("", prefix=True).kvs] == [*first_keys(20), "x", "y"]


@pytest.mark.parametrize("remedy", ["start without the flag", "delete the file"])
def test_leftover_force_new_cluster_flag_does_not_remove_members_added_later(source: Path, remedy: str) -> None:
    """Members added after the forced start may hold the only copies of acknowledged writes."""

    def members(**settings: str) -> int:
        with running(source, **settings) as client:
            return len(client.member_list().members)

    with running(source, force_new_cluster="true") as client:
        client.member_add(["http://127.0.0.1:1"], learner=True)
    with pytest.raises(Exception, match=r"was also set at the last start.* delete .*/forced"):
        members(force_new_cluster="true")
    if remedy == "delete the file":
        (source / "forced").unlink()
    else:
        assert members() == 2
    assert members(force_new_cluster="true") == 1
    assert members(force_new_cluster="true") == 1, "while the member is alone, the flag does no harm"


def test_restore_warns_if_the_source_had_lost_acknowledged_writes(source: Path, tmp_path: Path) -> None:
    (source / "lost-entries").touch()
    assert "this member had lost acknowledged writes" in restore(tmp_path, source).said


def test_a_forced_cluster_says_what_it_has_lost(source: Path, caplog: pytest.LogCaptureFixture) -> None:
    with running(source) as client:
        client.member_add(["http://127.0.0.1:1"], learner=True)
        client.set_voters(1)
    (source / "removed").touch()
    with running(source, force_new_cluster="true"):
        assert not (source / "removed").exists()
        assert "set it again with `kvctl member voters 1`" in caplog.text
        assert "writes that only the removed members had are lost" in caplog.text
        assert "would continue as a second cluster" in caplog.text


@pytest.mark.parametrize("keeps_ttl", [True, False])
def test_restore_reports_expired_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keeps_ttl: bool) -> None:
    with running(tmp_path / "old") as client:
        client.put("later", "x", ttl=7200)
        client.put("soon", "x", ttl=600)
        if not keeps_ttl:
            client.put("soon", "y")
        (tmp_path / "snapshot").write_bytes(b"".join(part.blob for part in client.snapshot()))
    in_an_hour = time.time_ns() + 3600 * 10**9
    monkeypatch.setattr(time, "time_ns", lambda: in_an_hour)
    for name in ("snapshot", "old"):
        assert ("expire when the cluster starts" in restore(tmp_path, tmp_path / name).said) == keeps_ttl


def test_bump_revision_also_skips_the_fencing_tokens_of_tasks(tmp_path: Path) -> None:
    with running(tmp_path / "old") as client:
        client.tasks.submit([Task(id="waits", queue="q", name="n")])
        client.set_voters(1)
        (tmp_path / "snapshot").write_bytes(b"".join(part.blob for part in client.snapshot()))
    done = restore(tmp_path, tmp_path / "snapshot", "--bump-revision=1000", "--mark-compacted")
    with closing(open_state(done.data_dir)) as store:
        assert Ledger(TaskRows(store)).next_number() > 1000
    assert "fencing tokens" not in done.said
    done = restore(tmp_path, tmp_path / "old")
    assert "set it again with `kvctl member voters 1`" in done.said
    said = restore(tmp_path, tmp_path / "snapshot", "--skip-hash-check").said
    assert "run `kvctl member voters` again" in said
    for note in ("only etcd's log has", "changes have no time", "has no retention policy", "outlast a compaction"):
        assert note in said
        assert note not in done.said


def test_bump_revision_warns_if_the_feature_level_keeps_the_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old_level = FeatureLevel(level=levels.RUN_STATUS).SerializeToString()
    monkeypatch.setattr(first_level, "level_request", lambda *_: old_level)
    monkeypatch.setattr("kvstore.common.levels.FLOOR", 0)
    with running(tmp_path / "old") as client:
        for name in ("empty", "snapshot"):
            (tmp_path / name).write_bytes(b"".join(part.blob for part in client.snapshot()))
            client.tasks.submit([Task(id=name, queue="q", name="n")])
    for name in ("empty", "snapshot", "old"):
        done = restore(tmp_path, tmp_path / name, "--bump-revision=1000", "--mark-compacted")
        assert (done.code, "fencing tokens of tasks" in done.said) == (0, name == "snapshot")
