"""Reads that look up many rows do so in steps of a bounded size, and find what single lookups would."""

from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.leases import keys_of
from kvstore.store.state.mvcc.reads.past import scan_at_revision
from kvstore.store.state.mvcc.scans import CHUNK_BYTES
from tests.kvstore.store.mvcc.watching import Watched
from tests.kvstore.store.state.support import State

HALF_A_STEP = CHUNK_BYTES // 2


@pytest.fixture
def state(tmp_path: Path):
    state = State(tmp_path / "s")
    yield state
    state.close()


async def test_a_step_of_events_ends_at_its_size_even_if_they_are_pruned_under_the_view(state: State) -> None:
    values = [b"small"] * 3 + [bytes(HALF_A_STEP)] * 5
    rows = [schema.event_row(await state.put(b"k", value), 0) for value in values]
    first = [state.store.get(row) for row in rows[:5]]
    with state.store.view() as view:
        assert view.get_first(rows) == first

        await state.forget(await state.put(b"k"))
        await Compactor(state.store).run()
        assert state.store.get_first(rows[:5]) == [None] * 5
        assert view.get_first(rows) == first


async def test_a_long_range_of_the_recent_past_stops_looking_up_each_value(state: State) -> None:
    await state.apply(*[pb.PutRequest(key=b"%04d" % number, value=b"old") for number in range(1500)])
    revision = state.store.current_revision
    await state.apply(*[pb.PutRequest(key=b"%04d" % number, value=b"new") for number in range(0, 1500, 10)])
    with state.store.view() as view:
        source = scan_at_revision(view, b"0", b"2", revision)
        kvs = []
        while not source.ended:
            kvs += map(KeyValue.FromString, source.kvs(256))
        assert [(kv.key, kv.value) for kv in kvs] == [(b"%04d" % number, b"old") for number in range(1500)]
        assert not source.reads_versions


async def test_a_view_lists_the_keys_that_a_lease_had_whatever_their_size(state: State) -> None:
    keys = [b"%03d" % number for number in range(300)]
    await state.apply(pb.LeaseGrantRequest(ID=7, TTL=60))
    await state.apply(*[pb.PutRequest(key=key, value=bytes(30 * int(key)), lease=7) for key in keys])
    with state.store.view() as view:
        assert await keys_of(view, 7) == keys
        await state.put(keys[0])
        assert await keys_of(view, 7) == keys
    assert await keys_of(state.store, 7) == keys[1:]


async def test_a_revision_whose_previous_values_take_several_steps_reaches_a_watcher_whole(tmp_path: Path) -> None:
    watched = Watched(tmp_path / "s")
    pairs = [(b"k%d" % number, bytes([number]) * HALF_A_STEP) for number in range(5)]
    await watched.put(*pairs)
    await watched.apply(pb.DeleteRangeRequest(key=b"k", range_end=b"l"))
    watched.new_hub()
    client = watched.client()
    client.create(b"k", b"l", start_revision=watched.store.current_revision, prev_kv=True)
    await watched.sync()
    events = [event for response in client.take() for event in response.events]
    assert [(event.kv.key, event.prev_kv.value) for event in events] == pairs
    watched.close()
