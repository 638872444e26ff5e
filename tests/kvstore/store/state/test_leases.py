"""Tests how leases are applied: which revocations count, which keys they delete, and how large ones are swept."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore import errors
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import EntryRecord, LeaseCheckpoints, LeaseRevoke
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.state.applier import AppliedResult, Applier
from kvstore.store.state.mvcc import deletes, schema
from kvstore.store.state.mvcc.latest import load_stale_leases
from kvstore.store.state.mvcc.leases import LeaseChange, LeaseRow, LeaseSweeper, keys_of, read_leases
from kvstore.store.state.mvcc.reads.range import range_, range_small
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from tests.kvstore.store.state.support import MEMBER, Entry, Sinks, State, entry, response, state_hash
from tests.support.events import read_events

EVERYTHING = pb.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)


@pytest.fixture
async def state(tmp_path: Path) -> AsyncIterator[State]:
    state = State(tmp_path / "s")
    yield state
    state.close()


async def grant(state: State, lease: int, ttl: int = 60) -> None:
    (result,) = await state.apply(pb.LeaseGrantRequest(ID=lease, TTL=ttl))
    assert isinstance(result, AppliedResult)


async def put(state: State, lease: int, *keys: bytes) -> None:
    results = await state.apply(*[pb.PutRequest(key=key, value=b"v", lease=lease) for key in keys])
    assert all(isinstance(result, AppliedResult) for result in results)


async def apply_in_term(state: State, term: int, request: LeaseRevoke | LeaseCheckpoints) -> object:
    state.sequence += 1
    one = entry(state.store.applied_index + 1, state.sequence, [request])
    one.term = term
    await state.feed([one])
    return state.sinks.answers[state.sequence]


async def keys(state: State, lease: int) -> list[bytes]:
    with state.store.view() as view:
        return await keys_of(view, lease)


async def leases(state: State) -> dict[int, LeaseRow]:
    with state.store.view() as view:
        return {lease: row async for rows in read_leases(view) for lease, row in rows}


async def test_grant_refuses_a_duplicate_id_and_an_excessive_ttl(state: State) -> None:
    answer = response(pb.LeaseGrantRequest(), (await state.apply(pb.LeaseGrantRequest(ID=5, TTL=60)))[0])
    assert answer == pb.LeaseGrantResponse(header=pb.ResponseHeader(revision=1), ID=5, TTL=60)
    again, long, longest = await state.apply(
        pb.LeaseGrantRequest(ID=5, TTL=60),
        pb.LeaseGrantRequest(ID=6, TTL=9_000_000_001),
        pb.LeaseGrantRequest(ID=-7, TTL=9_000_000_000),
    )
    assert (again, long) == (errors.LEASE_EXISTS, errors.LEASE_TTL_TOO_LARGE)
    assert isinstance(longest, AppliedResult)
    assert await leases(state) == {5: LeaseRow(60, 0), -7: LeaseRow(9_000_000_000, 0)}


async def test_every_member_generates_the_same_lease_ids(tmp_path: Path) -> None:
    entries = [entry(1, 1, [pb.LeaseGrantRequest(TTL=60)] * 50), entry(2, 1, [pb.LeaseGrantRequest(TTL=60)], member=8)]
    found = []
    for member in (MEMBER, 8):
        state = State(tmp_path / str(member), member)
        await state.feed(entries)
        found.append(await leases(state))
        state.close()
    assert found[0] == found[1]
    assert len(found[0]) == 51
    assert all(lease > 0 for lease in found[0])


async def test_revocation_proposed_in_an_earlier_term_is_ignored(state: State) -> None:
    """S-58: a deposed leader's revocation reaches the log through its successor (etcd#15247)."""
    await grant(state, 5)
    await put(state, 5, b"k")
    assert isinstance(await apply_in_term(state, 4, LeaseRevoke(ids=[5, 6], term=3)), AppliedResult)
    assert await keys(state, 5) == [b"k"]
    assert isinstance(await apply_in_term(state, 4, LeaseCheckpoints(term=3)), AppliedResult)
    assert isinstance(await apply_in_term(state, 4, LeaseRevoke(ids=[5, 6], term=4)), AppliedResult)
    assert await leases(state) == {}
    assert state.store.get_latest(b"k") is None


async def test_checkpoint_is_stored_only_if_it_is_from_the_current_term(state: State) -> None:
    await grant(state, 5, 1000)
    checkpoint = pb.LeaseCheckpoint(ID=5, remaining_TTL=400)
    await apply_in_term(state, 2, LeaseCheckpoints(checkpoints=[checkpoint], term=1))
    assert await leases(state) == {5: LeaseRow(1000, 0)}
    await apply_in_term(state, 2, LeaseCheckpoints(checkpoints=[checkpoint, pb.LeaseCheckpoint(ID=9)], term=2))
    assert await leases(state) == {5: LeaseRow(1000, 400)}


async def test_revoking_several_leases_creates_one_revision_per_lease(state: State) -> None:
    for lease in (5, 6, 7):
        await grant(state, lease)
    await put(state, 5, b"c", b"a", b"b")
    await put(state, 7, b"x")
    before = state.store.current_revision
    await apply_in_term(state, 1, LeaseRevoke(ids=[5, 6, 7, 5], term=1))
    assert state.store.current_revision == before + 2  # a lease without keys makes no revision
    first, second = state.sinks.revisions[-2:]
    assert [event.key for event in first.events] == [b"a", b"b", b"c"]
    assert [event.key for event in second.events] == [b"x"]
    record = state.store.get(schema.record_row(before + 2))
    assert record is not None
    assert [origin.revision for origin in EntryRecord.FromString(record).origins] == [before + 1, before + 2]
    assert (await state.apply(pb.LeaseRevokeRequest(ID=5))) == [errors.LEASE_NOT_FOUND]
    assert (await state.apply(pb.LeaseRevokeRequest())) == [errors.LEASE_NOT_FOUND]


async def test_put_moves_a_key_to_its_new_lease(state: State) -> None:
    await grant(state, 5)
    await grant(state, 6)
    await put(state, 5, b"a", b"b", b"c", b"d")
    await put(state, 6, b"a")
    await put(state, 0, b"b")
    await state.apply(pb.PutRequest(key=b"c", value=b"w", ignore_lease=True))
    await state.delete(b"d")
    assert await keys(state, 5) == [b"c"]
    assert await keys(state, 6) == [b"a"]
    await state.apply(pb.LeaseRevokeRequest(ID=5))
    assert [key for key in (b"a", b"b", b"c") if state.store.get_latest(key)] == [b"a", b"b"]


async def test_lease_can_be_granted_used_revoked_and_granted_again_in_one_entry(state: State) -> None:
    """Each request sees the lease changes of the earlier requests in its entry."""
    results = await state.apply(
        pb.PutRequest(key=b"a", lease=5),
        pb.LeaseGrantRequest(ID=5, TTL=60),
        pb.PutRequest(key=b"a", lease=5),
        pb.PutRequest(key=b"b", lease=5),
        pb.LeaseRevokeRequest(ID=5),
        pb.PutRequest(key=b"a", lease=5),
        pb.LeaseGrantRequest(ID=5, TTL=61),
        pb.PutRequest(key=b"c", lease=5),
    )
    assert [at for at, result in enumerate(results) if not isinstance(result, AppliedResult)] == [0, 5]
    assert await keys(state, 5) == [b"c"]
    assert await leases(state) == {5: LeaseRow(61, 0)}
    assert state.store.get_latest(b"a") is None


async def test_txn_with_an_unknown_lease_changes_nothing(state: State) -> None:
    puts = [pb.PutRequest(key=b"a"), pb.PutRequest(key=b"b", lease=5)]
    request = pb.TxnRequest(success=[pb.RequestOp(request_put=one) for one in puts])
    assert await state.apply(request) == [errors.LEASE_NOT_FOUND]
    assert state.store.current_revision == 1


async def test_lessor_is_notified_of_lease_changes_in_order(tmp_path: Path) -> None:
    told: list[LeaseChange] = []
    store = MvccStore.open(tmp_path / "s")
    applier = Applier(store, Tasks(store), MEMBER, 1, Sinks(), lease_sink=told.extend)
    requests = [
        pb.LeaseGrantRequest(ID=5, TTL=60),
        pb.LeaseRevokeRequest(ID=5),
        pb.LeaseGrantRequest(ID=5, TTL=70),
        pb.LeaseGrantRequest(ID=5, TTL=80),
    ]
    await applier.apply([entry(1, 1, requests)])
    assert told == [(5, LeaseRow(60, 0), True), (5, None, False), (5, LeaseRow(70, 0), True)]
    store.close()


# -- revokes of many keys ----------------------------------------------------------------------------

COUNT = 30


@pytest.fixture
def small_is_big(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deletes, "BIG_DELETE", COUNT // 3)


def names(count: int = COUNT) -> list[bytes]:
    return [b"k%05d" % number for number in range(count)]


@pytest.mark.usefixtures("small_is_big")
async def test_a_large_revoke_hides_its_keys_at_once(state: State) -> None:
    await grant(state, 5)
    await put(state, 5, *names())
    await state.put(b"k00003x")
    before = state.store.current_revision
    old = state.store.view()
    await state.apply(pb.LeaseRevokeRequest(ID=5))
    assert state.store.current_revision == before + 1
    assert state.store.ended == {5: before + 1}
    with state.store.view() as view:
        assert (await range_(view, EVERYTHING)).count == 1
        assert (await range_(view, pb.RangeRequest(key=b"k", range_end=b"l"))).kvs == [
            state.store.get_latest(b"k00003x")
        ]
        assert (await range_(view, pb.RangeRequest(key=b"\0", range_end=b"\0", revision=before))).count == COUNT + 1
    assert range_small(state.store, EVERYTHING) is None
    assert state.store.get_latest(b"k00000") is None
    with old:
        assert (await range_(old, EVERYTHING)).count == COUNT + 1
    events = (await read_events(state.store, before + 1, before + 1))[0]
    assert [event.key for event in events.events] == names()
    # Write to the same keys while their old rows have not been swept yet.
    await grant(state, 5)
    await put(state, 5, b"k00001")
    await put(state, 0, b"k00002")
    created = KeyValue.FromString(state.store.get_latest(b"k00001") or b"")
    assert (created.version, created.create_revision) == (1, before + 2)
    await LeaseSweeper(state.store).run()
    assert state.store.ended == {}
    assert await keys(state, 5) == [b"k00001"]
    rows = state.store.engine.scan(*schema.latest_rows(b"", None)).keys(100)
    assert rows == [b"lk00001", b"lk00002", b"lk00003x"]


@pytest.mark.usefixtures("small_is_big")
async def test_large_revoke_survives_a_crash(tmp_path: Path) -> None:
    """After crashes before and during the sweep, the hidden rows stay hidden and are eventually removed."""
    state = State(tmp_path / "s")
    await grant(state, 5)
    await put(state, 5, *names())
    await state.apply(pb.LeaseRevokeRequest(ID=5))
    for _ in range(3):
        await state.store.flush()
        state.close()
        state = State(tmp_path / "s")
        assert state.store.ended
        with state.store.view() as view:
            assert (await range_(view, EVERYTHING)).count == 0
        # Simulate one slice of a sweep that never finishes.
        state.store.engine.write(_first_rows(state.store, 7))
    await LeaseSweeper(state.store).run()
    state.close()
    state = State(tmp_path / "s")
    assert not state.store.ended
    assert state.store.engine.scan(b"g", b"m").keys(10) == []
    state.close()


def _first_rows(store: MvccStore, count: int):  # type: ignore[no-untyped-def]
    batch = store.engine.batch()
    for row in store.engine.scan(*schema.leased_rows(5)).keys(count):
        batch.delete(row)
        batch.delete(b"l" + row[9:])
    return batch


@pytest.mark.usefixtures("small_is_big")
async def test_keys_stay_hidden_if_the_lease_is_revoked_again_before_the_sweep(state: State) -> None:
    await grant(state, 5)
    await put(state, 5, *names())
    await state.apply(pb.LeaseRevokeRequest(ID=5))
    await grant(state, 5)
    await put(state, 5, b"new")
    await state.apply(pb.LeaseRevokeRequest(ID=5))  # this time the lease has few keys
    assert (await range_(state.store, EVERYTHING)).count == 0
    await LeaseSweeper(state.store).run()
    assert state.store.engine.scan(b"g", b"m").keys(10) == []


@pytest.mark.usefixtures("small_is_big")
async def test_revoking_an_empty_lease_does_not_hide_keys_of_a_later_lease_with_its_id(state: State) -> None:
    """Such a revoke has no revision of its own. Only a member that has not swept yet treats it as a large revoke."""
    await grant(state, 5)
    await put(state, 5, *names())
    await state.apply(pb.LeaseRevokeRequest(ID=5))
    await grant(state, 5)
    await state.apply(pb.LeaseRevokeRequest(ID=5))
    await grant(state, 5)
    await put(state, 5, b"new")
    assert await keys(state, 5) == [b"new"]
    await LeaseSweeper(state.store).run()
    assert state.store.engine.scan(*schema.latest_rows(b"", None)).keys(10) == [b"lnew"]


@pytest.mark.usefixtures("small_is_big")
async def test_big_delete_detaches_all_keys_from_their_lease(state: State) -> None:
    await grant(state, 5)
    await put(state, 5, *names())
    await state.delete(b"\0", b"\0")
    assert await keys(state, 5) == []
    await put(state, 0, b"k00004")
    await LeaseSweeper(state.store).run()
    assert state.store.engine.scan(*schema.leased_rows(5)).keys(10) == []
    await state.apply(pb.LeaseRevokeRequest(ID=5))
    assert state.store.get_latest(b"k00004") is not None


@pytest.mark.slow
async def test_large_revoke_yields_to_the_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The revoke works in slices. Its 30,000 keys are scattered among others, so no single range covers them."""
    keys = names(30_000)
    state = State(tmp_path / "s", options=StoreOptions(slice_ns=1_000_000))
    await grant(state, 5)
    for at in range(0, len(keys), 500):
        await put(state, 5, *keys[at : at + 500])
    await put(state, 0, *[name + b"x" for name in names(100)])
    pauses = 0
    pause = Budget.pause

    async def counted(budget: Budget) -> None:
        nonlocal pauses
        pauses += 1
        assert state.store.current_revision == before or not state.store.get_latest(b"k00000")
        await pause(budget)

    monkeypatch.setattr(Budget, "pause", counted)
    before = state.store.current_revision
    await state.apply(pb.LeaseRevokeRequest(ID=5))
    assert pauses > 20
    assert (await range_(state.store, EVERYTHING)).count == 100
    await LeaseSweeper(state.store).run()
    assert (await range_(state.store, EVERYTHING)).count == 100
    state.close()


async def delete_keys_of_many_leases(state: State, leases: range) -> None:
    await state.apply(*[pb.LeaseGrantRequest(ID=lease, TTL=60) for lease in leases])
    await state.apply(*[pb.PutRequest(key=b"many/%d" % lease, lease=lease) for lease in leases])
    await state.delete(b"many/", b"many0")
    assert set(leases) <= state.store.ended.keys()


@pytest.mark.usefixtures("small_is_big")
async def test_sweep_of_many_small_leases_yields_and_updates_the_revoked_set_once(tmp_path: Path) -> None:
    """Each clock reading advances by a twentieth of a slice, so no single lease uses up a slice."""
    state = State(tmp_path / "s", options=StoreOptions(clock=itertools.count(step=100_000).__next__))
    await delete_keys_of_many_leases(state, range(1, 301))
    sweeping = asyncio.create_task(LeaseSweeper(state.store).run())
    progress = set()
    sizes = set()
    while not sweeping.done():
        progress.add(len(state.store.engine.scan(b"k", b"l").keys(300)))
        sizes.add(len(state.store.ended))
        await asyncio.sleep(0)
    await sweeping
    assert len(progress) > 10
    assert sizes <= {300, 0}
    assert state.store.engine.scan(b"k", b"l").keys(10) == []
    assert state.store.ended == load_stale_leases(state.store.engine) == {}
    state.close()


@pytest.mark.usefixtures("small_is_big")
async def test_lease_marked_for_sweeping_again_during_a_sweep_keeps_its_mark(tmp_path: Path) -> None:
    state = State(tmp_path / "s", options=StoreOptions(clock=itertools.count(step=100_000).__next__))
    await delete_keys_of_many_leases(state, range(1, 301))
    sweeping = asyncio.create_task(LeaseSweeper(state.store).run())
    await asyncio.sleep(0)
    assert state.store.engine.scan(*schema.leased_rows(2)).keys(10) == []
    await put(state, 2, *names())
    await state.delete(b"k", b"l")
    await put(state, 1, *names())
    await state.apply(pb.LeaseRevokeRequest(ID=1))
    assert len(state.store.ended) == 300
    while not sweeping.done():
        assert state.store.ended == load_stale_leases(state.store.engine)
        assert state.store.get_latest(names()[-1]) is None
        await asyncio.sleep(0)
    await sweeping
    assert state.store.engine.scan(b"k", b"m").keys(10) == []
    state.close()


async def test_members_agree_on_leases(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The state is the same whether a member uses the small revoke, or the large revoke with or without its sweep."""
    requests = [pb.LeaseGrantRequest(ID=5, TTL=9), *[pb.PutRequest(key=key, lease=5) for key in names()]]
    entries: list[Entry] = [entry(1, 1, requests), entry(2, 100, [pb.LeaseRevokeRequest(ID=5)])]
    hashes = set()
    for which, big in enumerate((1, 10_000, 1)):
        monkeypatch.setattr(deletes, "BIG_DELETE", big)
        member = State(tmp_path / str(which), member=which + 1)
        await member.feed(entries)
        if which == 2:
            await LeaseSweeper(member.store).run()
        hashes.add(state_hash(member.store))
        member.close()
    assert len(hashes) == 1


async def test_a_revoke_writes_no_range_tombstone(state: State) -> None:
    """Each one makes RocksDB's next read sort all earlier ones, so every lock would be slower than the one before."""
    for lease in (1, 2, 3):
        await grant(state, lease)
        await put(state, lease, *[b"lock/%d" % number for number in range(lease - 1)])
        await state.apply(pb.LeaseRevokeRequest(ID=lease))
    await state.store.engine.flush()
    assert "# range deletions=0;" in state.store.engine._db.property_value("rocksdb.aggregated-table-properties")
    assert state.store.scan(schema.LEASED, schema.after(schema.LEASED)).first() is None
    assert not state.store.ended


async def test_a_revoke_leaves_bindings_without_keys_to_the_sweeper(state: State) -> None:
    await grant(state, 1)
    await put(state, 1, b"bound")
    batch = state.store.engine.batch()
    batch.put(schema.leased_row(1, b"gone"), b"")
    state.store.write(batch)

    await state.apply(
        pb.LeaseRevokeRequest(ID=1), pb.LeaseGrantRequest(ID=1, TTL=60), pb.PutRequest(key=b"new", lease=1)
    )
    await LeaseSweeper(state.store).run()
    assert state.store.scan(schema.LEASED, schema.after(schema.LEASED)).keys(9) == [schema.leased_row(1, b"new")]
    assert await keys(state, 1) == [b"new"]
