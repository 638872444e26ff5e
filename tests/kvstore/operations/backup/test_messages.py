"""A snapshot file keeps the retention policy, and messages that a compaction has hidden from etcd's API."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.common.queues.offsets import END_OF_REVISION, offset_key
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.kvctl.changes import iso_time
from kvstore.operations.backup.etcd import schema
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import FeatureLevel, HistoryCommand
from kvstore.pb.history_pb2 import HistoryBudget, KeptPrefix, PrefixAge
from kvstore.pb.tasks_pb2 import Subscription, Task, TaskCommand, TaskSetSubscriptionRequest, TaskSubmitRequest
from kvstore.store.state.mvcc import schema as rows
from kvstore.store.state.mvcc.encoding import erased_event, event_key
from kvstore.store.state.mvcc.history.retention import due_horizon, due_revision
from tests.kvstore.operations.backup.bbolt.files import decode, encode
from tests.kvstore.operations.backup.files import save
from tests.kvstore.operations.backup.loading import load_into_folder, shown
from tests.kvstore.store.state.support import State

MESSAGE = b"kvstore/topics/orders/k"


@pytest.fixture
async def state(tmp_path: Path) -> AsyncIterator[State]:
    """MESSAGE has the revisions 2, 5 and 8, `a` has 3, 6 and 9, and `b` has 4, 7 and 10. Revision 11 deletes them."""
    state = State(tmp_path / "original")
    for number in range(3):
        for key in (MESSAGE, b"a", b"b"):
            await state.put(key, bytes(3000 * number))
    await state.apply(pb.DeleteRangeRequest(key=b"a", range_end=b"\0"))
    await state.put(b"c")
    yield state
    state.close()


async def compact_and_save(state: State, file: Path) -> None:
    await state.apply(pb.CompactionRequest(revision=state.store.current_revision))
    await save(state.store, file)


async def restored_history(state: State, file: Path) -> dict[bytes, list[int]]:
    """Restore the file, check that etcd's API shows the same as `state`, and return the revisions of each old key."""
    load_into_folder(file, file.parent / "restored")
    again = State(file.parent / "restored")
    revision = state.store.current_revision
    await again.put(b"later")  # so that reading at `revision` goes through the history
    assert await shown(again.store, revision) == await shown(state.store, revision)
    found: dict[bytes, list[int]] = {}
    for row, event in again.store.scan(rows.EVENT, rows.event_from(12)).rest():
        assert event == state.store.get(row)
        found.setdefault(event_key(event), []).append(rows.split_event(row)[0])
    again.close()
    return found


async def test_messages_of_topics_are_kept_outside_of_etcds_bucket(state: State, tmp_path: Path) -> None:
    await compact_and_save(state, tmp_path / "file")
    assert len(decode(tmp_path / "file", (tmp_path / "file").stat().st_size - 32)[schema.KEY]) == 1
    assert await restored_history(state, tmp_path / "file") == {MESSAGE: [2, 5, 8, 11]}


async def test_kept_prefix_has_all_its_changes_and_stays_kept(state: State, tmp_path: Path) -> None:
    await state.apply(FeatureLevel(level=rows.levels.NEWEST))
    await state.apply(HistoryCommand(keep=KeptPrefix(prefix=b"a")))
    await compact_and_save(state, tmp_path / "file")
    assert await restored_history(state, tmp_path / "file") == {MESSAGE: [2, 5, 8, 11], b"a": [3, 6, 9, 11]}
    again = State(tmp_path / "restored")
    assert (again.store.history, again.store.feature_level) == (state.store.history, rows.levels.NEWEST)
    again.close()


async def test_other_keys_are_kept_from_a_consumer_groups_offset_onwards(state: State, tmp_path: Path) -> None:
    request = TaskSetSubscriptionRequest(subscription=Subscription(name="s", key=b"a"), from_revision=6)
    await state.apply(TaskCommand(set_subscription=request))
    await compact_and_save(state, tmp_path / "file")
    assert await restored_history(state, tmp_path / "file") == {MESSAGE: [2, 5, 8, 11], b"a": [6, 9, 11]}


async def test_message_that_a_consumer_group_has_queued_is_kept(state: State, tmp_path: Path) -> None:
    task = Task(id="s/1/7.0", queue=SUBSCRIPTION_QUEUE + "s")
    await state.apply(TaskCommand(submit=TaskSubmitRequest(tasks=[task])))
    await compact_and_save(state, tmp_path / "file")
    assert await restored_history(state, tmp_path / "file") == {MESSAGE: [2, 5, 8, 11], b"b": [7, 10, 11]}


async def test_offset_written_by_an_older_client_keeps_the_history_of_all_keys(state: State, tmp_path: Path) -> None:
    await state.put(offset_key("s"), b"9 %d" % END_OF_REVISION)
    await compact_and_save(state, tmp_path / "file")
    found = await restored_history(state, tmp_path / "file")
    assert (found[b"a"], found[b"b"]) == ([9, 11], [10, 11])


async def test_retention_policy_is_kept_and_does_not_prune_changes_of_unknown_age(state: State, tmp_path: Path) -> None:
    policy = HistoryBudget(age_seconds=60, prefixes=[PrefixAge(prefix=b"a", age_seconds=1)])
    await state.apply(HistoryCommand(budget=policy))
    await state.apply(pb.CompactionRequest(revision=6))
    await state.apply(HistoryCommand(forget=5))
    await compact_and_save(state, tmp_path / "file")
    assert await restored_history(state, tmp_path / "file") == {MESSAGE: [5, 8, 11]}, "what is pruned stays pruned"
    load_into_folder(tmp_path / "file", tmp_path / "again")
    again = State(tmp_path / "again")
    assert (again.store.history, again.store.first_revision) == (state.store.history, 5)
    assert (due_revision(again.store, policy, 10**18), due_horizon(again.store, policy, 10**18).highest()) == (0, 5)
    again.close()


async def test_messages_are_dropped_once_etcd_has_compacted_the_file(state: State, tmp_path: Path) -> None:
    await state.apply(pb.CompactionRequest(revision=8))
    await save(state.store, tmp_path / "file")
    buckets = decode(tmp_path / "file", (tmp_path / "file").stat().st_size - 32)
    assert len(buckets[schema.MESSAGES]) == 2
    buckets[schema.KEY] = {row: kv for row, kv in buckets[schema.KEY].items() if schema.split_revision(row)[0] == 12}
    buckets[schema.META][schema.FINISHED_COMPACTION] = schema.revision_row(12, 0)
    (tmp_path / "file").write_bytes(encode(buckets))
    assert await restored_history(state, tmp_path / "file") == {}, (
        "without its deletion, a message would revive its key"
    )


async def test_an_erased_message_is_not_restored_as_an_empty_one(state: State, tmp_path: Path) -> None:
    row = rows.event_row(5, 0)
    batch = state.store.engine.batch()
    batch.put(row, erased_event(state.store.get(row)))
    state.store.write(batch)
    await compact_and_save(state, tmp_path / "file")
    assert await restored_history(state, tmp_path / "file") == {MESSAGE: [2, 5, 8, 11]}


def test_an_unknown_time_is_printed_as_unknown() -> None:
    assert (iso_time(0), iso_time(10**9)) == ("unknown", "1970-01-01T00:00:01.000000Z")
