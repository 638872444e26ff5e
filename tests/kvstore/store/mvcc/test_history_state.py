"""Past states and diffs match a model, before and after compactions, however little fits in memory."""

import asyncio
import tarfile
from pathlib import Path
from random import Random

import pytest

from kvstore.common.key_ranges import contains
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import EntryRecord
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_kv, is_delete
from kvstore.store.state.mvcc.hash import hash_kv
from kvstore.store.state.mvcc.history import log, records
from kvstore.store.state.mvcc.history import state as history_state
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.history.retention import history_bytes
from kvstore.store.state.mvcc.history.state import differences, state_at
from kvstore.store.state.mvcc.reads.range import range_
from tests.kvstore.store.mvcc.histories import Keys, joined, written
from tests.kvstore.store.state.support import State


def values(keys: Keys, low: bytes, high: bytes | None) -> dict[bytes, bytes]:
    return {key: KeyValue.FromString(kv).value for key, kv in sorted(keys.items()) if contains(low, high, key)}


@pytest.mark.parametrize("keys_max", [4, 50_000])
async def test_past_states_equal_a_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keys_max: int) -> None:
    monkeypatch.setattr(history_state, "KEYS_MAX", keys_max)
    monkeypatch.setattr(history_state, "LIST_EVENTS", 5)
    monkeypatch.setattr(log, "LIST_EVENTS", 7)
    monkeypatch.setattr("kvstore.store.state.mvcc.reads.search.ROWS_MAX", 3)
    state = State(tmp_path / "s")
    rng = Random(keys_max)
    states = await written(state, rng, 150)
    newest = len(states) - 1
    compactor = Compactor(state.store)
    for forgotten, physically in ((0, False), (60, False), (60, True), (120, True)):
        if forgotten > state.store.first_revision:
            await state.forget(forgotten)
        if physically:
            await compactor.run()  # until this runs, the pruned rows still exist
        for low, high in ((b"\0", None), (b"k1", b"k2"), *((b"k%02d" % n, b"k%02d\0" % n) for n in (5, 11, 23))):
            for old in {max(forgotten, 1), newest, *rng.sample(range(forgotten + 1, newest), 6)}:
                found = await joined(state_at(state.store, low, high, old))
                expected = [kv for key, kv in sorted(states[old].items()) if contains(low, high, key)]
                assert found == expected, (forgotten, old, low)
                new = rng.randint(old, newest)
                before = values(states[old], low, high)
                after = values(states[new], low, high)
                assert [
                    tuple(None if kv is None else KeyValue.FromString(kv).value for kv in pair)
                    for pair in await joined(differences(state.store, low, high, old, new))
                ] == [
                    (before.get(key), after.get(key))
                    for key in sorted(before.keys() | after.keys())
                    if before.get(key) != after.get(key)
                ], (forgotten, old, new, low)
    assert compactor.removed
    assert await joined(state_at(state.store, b"\0", None, 1)) == []  # the empty state at revision 1 is never pruned
    new = await joined(differences(state.store, b"\0", None, 1, newest))
    assert new == [(None, kv) for _, kv in sorted(states[newest].items())]
    state.close()


async def test_state_read_during_pruning_is_complete_or_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The reader gets an error if its revision is pruned, so no key is ever left out silently."""
    monkeypatch.setattr(history_state, "LIST_EVENTS", 2)
    monkeypatch.setattr(history_state, "_STEP", 2)
    state = State(tmp_path / "s")
    states = await written(state, Random(5), 80)
    expected = [kv for _, kv in sorted(states[40].items())]
    lists = state_at(state.store, b"\0", None, 40)
    for first in (10, 20, 30, 40):
        assert await anext(lists) == expected[:2]
        del expected[:2]
        await state.forget(first)
        await Compactor(state.store).run()
    assert await anext(lists) == expected[:2] != []
    await state.forget(50)
    with pytest.raises(KvError, match=r"the history begins at revision 50, made .* revision 40 has been pruned"):
        await anext(lists)
    state.close()


async def test_open_view_still_reads_values_that_are_pruned_meanwhile(tmp_path: Path) -> None:
    """Large values are stored only in their events, which pruning removes."""
    state = State(tmp_path / "s")
    large = [b"%d" % number * 5000 for number in range(3)]
    for value in large:
        await state.put(b"a", value)
        await state.put(b"b", value)
    with state.store.view() as view:
        scan = view.scan_latest(b"", None)
        await state.delete(b"a", b"c")
        await state.forget(state.store.current_revision)
        await Compactor(state.store).run()
        assert state.store.get(schema.event_row(6, 0)) is None
        assert [KeyValue.FromString(kv).value for _, kv in scan.rows(9)] == [large[2]] * 2
        old = (await range_(view, pb.RangeRequest(key=b"\0", range_end=b"\0", revision=4))).kvs
        assert [KeyValue.FromString(kv).value for kv in old] == [large[1], large[0]]
    state.close()


async def test_version_index_is_rebuilt_for_a_store_of_an_earlier_version(tmp_path: Path) -> None:
    """Commit 59e664d wrote this store: 120 changes of 12 keys, physically compacted at revisions 50 and 100."""
    with tarfile.open(Path(__file__).with_name("store-59e664d.tar.xz")) as archive:
        archive.extractall(tmp_path)
    state = State(tmp_path / "store-59e664d")
    store = state.store
    assert (store.current_revision, store.compact_revision, store.format) == (121, 100, schema.FORMAT_LARGE_VALUES)
    states: list[Keys] = [{}, {}]
    for _, event in store.scan(schema.EVENT, schema.after(schema.EVENT)).rest():
        kv = KeyValue.FromString(event_kv(event))
        states.append({key: value for key, value in states[-1].items() if key != kv.key})
        if not is_delete(event):
            states[-1][kv.key] = event_kv(event)
    waiting = asyncio.create_task(joined(state_at(store, b"\0", None, 30)))  # waits until the index rows are rebuilt
    expected = await hash_kv(store, 0)
    compactor = Compactor(store)
    assert compactor.pending
    assert not waiting.done()
    await compactor.run()
    assert await waiting == [kv for _, kv in sorted(states[30].items())]
    for revision in range(1, 122):
        found = await joined(state_at(store, b"\0", None, revision))
        assert found == [kv for _, kv in sorted(states[revision].items())], revision
    assert await hash_kv(store, 0) == expected
    assert (store.format, compactor.pending) == (
        schema.FORMAT_LARGE_VALUES,
        False,
    )  # the earlier version can still open it
    events = [len(event) for row, event in store.scan(schema.EVENT, schema.event_from(101)).rest()]
    assert sum(events) < history_bytes(store) < sum(events) + 100 * len(events)
    state.close()


async def test_times_and_revisions_are_mapped_to_each_other(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    assert records.revision_at(state.store, 5) == 1
    for time in (100, 200, 300):
        state.time = time
        await state.apply(pb.PutRequest(key=b"a"), pb.PutRequest(key=b"b"))
    at = {time: records.revision_at(state.store, time) for time in (99, 100, 199, 200, 250, 299, 300, 999)}
    assert at == {99: 1, 100: 3, 199: 3, 200: 5, 250: 5, 299: 5, 300: 7, 999: 7}
    assert [records.time_of(state.store, revision) for revision in (1, 2, 3, 4, 7)] == [0, 100, 100, 200, 300]
    state.close()


async def test_history_from_before_a_restored_snapshot_file_is_refused(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    state.time = 100
    for _ in range(5):
        await state.put(b"a")
    batch = state.store.engine.batch()
    batch.delete_range(schema.record_row(0), schema.record_row(5))
    batch.put(
        schema.record_row(4), EntryRecord(index=1, term=1).SerializeToString()
    )  # as kvstore/operations/backup/etcd/load.py does
    state.store.write(batch)
    records.check_known(state.store, 2)  # revision 2 is not compacted yet, so its rows exist
    await state.apply(pb.CompactionRequest(revision=4))
    for revision in (2, 3):
        with pytest.raises(KvError, match="begins with a snapshot file, at revision 4"):
            records.check_known(state.store, revision)
    records.check_known(state.store, 4)
    with pytest.raises(KvError, match="the times of its changes are unknown"):
        records.revision_at(state.store, 99)
    assert records.revision_at(state.store, 100) == state.store.current_revision
    state.close()
