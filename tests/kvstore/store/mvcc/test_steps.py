"""Reads that look up many rows do so in steps of a bounded size, and find what single lookups would."""

from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import deletes, schema
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.leases import LeaseSweeper, keys_of
from kvstore.store.state.mvcc.reads.range import range_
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


@pytest.mark.plain_only("it replaces a method")
async def test_a_past_range_looks_up_only_the_values_that_have_changed(
    state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = [(b"\0%04d" % number, b"old" * (1 if number % 100 > 1 else HALF_A_STEP // 3)) for number in range(1500)]
    await state.apply(*[pb.PutRequest(key=key, value=value) for key, value in old])
    request = pb.RangeRequest(key=b"\0", range_end=b"\x01", revision=state.store.current_revision)
    await state.apply(*[pb.PutRequest(key=key, value=b"new") for key, _ in old[::10]] * 3)
    await state.apply(*[pb.PutRequest(key=old[77][0] + b"/%d" % number) for number in range(20)])
    await state.delete(old[5][0])
    looked_up: set[bytes] = set()
    get_first = state.store.engine.get_first
    monkeypatch.setattr(state.store.engine, "get_first", lambda rows: looked_up.update(rows) or get_first(rows))
    with state.store.view() as view:
        await state.put(old[1][0])
        kvs = map(KeyValue.FromString, (await range_(view, request)).kvs)
    assert [(kv.key, kv.value) for kv in kvs] == old
    assert len(looked_up) == 151


async def test_a_past_range_finds_the_value_of_a_key_that_has_lost_its_live_row(state: State) -> None:
    await state.apply(*[pb.PutRequest(key=key) for key in (b"a", b"b", b"c", *[b"other"] * 100)])
    batch = state.store.engine.batch()
    batch.delete(schema.LATEST + b"b")
    state.store.write(batch)
    with state.store.view() as view:
        found = await range_(view, pb.RangeRequest(key=b"a", range_end=b"d", revision=4))
    assert [KeyValue.FromString(kv).key for kv in found.kvs] == [b"a", b"b", b"c"]


async def test_a_binding_that_an_earlier_release_has_left_behind_is_never_listed(state: State) -> None:
    await state.apply(pb.LeaseGrantRequest(ID=7, TTL=60), pb.PutRequest(key=b"a", lease=7))
    batch = state.store.engine.batch()
    batch.put(schema.leased_row(7, b"b"), b"")
    state.store.write(batch)
    with state.store.view() as view:
        assert [await keys_of(view, 7), await keys_of(view, 7)] == [[b"a"], [b"a"]]
        await state.apply(pb.PutRequest(key=b"b", lease=7))
        assert await keys_of(state.store, 7) == [b"a", b"b"]
        assert await keys_of(view, 7) == [b"a"]


@pytest.mark.parametrize("is_granted_again", [False, True])
async def test_a_checked_lease_does_not_list_the_keys_of_a_big_delete(
    state: State, monkeypatch: pytest.MonkeyPatch, is_granted_again: bool
) -> None:
    monkeypatch.setattr(deletes, "BIG_DELETE", 5)
    grant = pb.LeaseGrantRequest(ID=7, TTL=60)
    await state.apply(grant, pb.PutRequest(key=b"a", lease=7))
    assert await keys_of(state.store, 7) == [b"a"]
    assert 7 in state.store.checked_leases

    first = [pb.LeaseRevokeRequest(ID=7), grant] if is_granted_again else []
    puts = [pb.PutRequest(key=b"%c" % key, lease=7) for key in b"abcdefghij"]
    await state.apply(*first, *puts, pb.DeleteRangeRequest(key=b"b", range_end=b"z"))
    assert await keys_of(state.store, 7) == [b"a"]
    await LeaseSweeper(state.store).run()
    assert await keys_of(state.store, 7) == [b"a"]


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
