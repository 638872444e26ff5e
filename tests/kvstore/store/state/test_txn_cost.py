"""The time and memory that one entry takes are bounded, and the bounds are the same on every member."""

import itertools
import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf.message import Message

from kvstore import errors
from kvstore.common import levels
from kvstore.common.key_ranges import contains
from kvstore.common.memory_budget import ResponseBudget
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.store.state.applier import AppliedResult
from kvstore.store.state.mvcc import deletes, entry_cost, schema
from kvstore.store.state.mvcc.entry_cost import COMPARES_TOO_COSTLY, COPIES_TOO_COSTLY
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.scans import Scan
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from tests.kvstore.store.state.support import MEMBER, State, entry, state_hash
from tests.support.seed import tiered

pytestmark = pytest.mark.slow

MB = b"x" * 1_000_000
ALL = pb.RequestOp(request_range=pb.RangeRequest(key=b"k", range_end=b"l"))
COUNT = pb.RequestOp(request_range=pb.RangeRequest(key=b"k", range_end=b"l", count_only=True))
DELETE = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"k", range_end=b"l"))
PUT = pb.RequestOp(request_put=pb.PutRequest(key=b"done"))
EXISTS = pb.Compare(key=b"k", range_end=b"l", target=pb.Compare.VERSION, result=pb.Compare.GREATER)
ISOLATION = FeatureLevel(level=levels.ISOLATION)


@pytest.fixture
def state(tmp_path: Path) -> Iterator[State]:
    made = State(tmp_path / "a", options=StoreOptions(responses=ResponseBudget(16 << 20)))
    yield made
    assert made.store.responses.used == 0
    made.close()


@pytest.fixture
def rows_read(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Records the number of rows in each chunk that is read from the database."""
    sizes: list[int] = []
    read = Scan.rows

    def counting(scan: Scan, count: int) -> list[tuple[bytes, bytes]]:
        rows = read(scan, count)
        sizes.append(len(rows))
        return rows

    monkeypatch.setattr(Scan, "rows", counting)
    return sizes


def puts(count: int, value: bytes = b"v", lease: int = 0) -> list[Message]:
    return [pb.PutRequest(key=b"k%05d" % at, value=value, lease=lease) for at in range(count)]


@pytest.mark.parametrize(
    "request_",
    [
        pb.TxnRequest(success=[*[ALL] * 100, PUT]),
        pb.TxnRequest(success=[pb.RequestOp(request_txn=pb.TxnRequest(success=[ALL])), PUT]),
        pb.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True),
    ],
)
async def test_write_is_applied_even_if_its_response_is_too_large(
    state: State, tmp_path: Path, request_: Message
) -> None:
    other = State(tmp_path / "b", member=MEMBER + 1)
    entries = [entry(1, 1, puts(10, MB)), entry(2, 11, [request_])]
    await state.feed(entries)
    await other.feed(entries)
    result = state.sinks.answers[11]
    assert isinstance(result, KvError)
    assert result.message.startswith(f"{errors.APPLIED}12")
    assert state.store.current_revision == 12
    assert state_hash(state.store) == state_hash(other.store)
    other.close()


async def test_responses_of_one_entry_share_the_memory_budget(state: State) -> None:
    await state.apply(*puts(30, MB))
    small = pb.PutRequest(key=b"k00000", prev_kv=True)
    results = await state.apply(*[pb.PutRequest(key=b"k%05d" % at, prev_kv=True) for at in range(30)], small)
    assert [isinstance(result, AppliedResult) for result in results] == [True] * 8 + [False] * 22 + [True]


@pytest.mark.parametrize("keys", [100, pytest.param(10_000, marks=pytest.mark.long)])
async def test_response_is_dropped_if_its_ranges_examine_too_many_keys(
    state: State, monkeypatch: pytest.MonkeyPatch, keys: int
) -> None:
    if keys < 10_000:  # too few to reach the real limit
        monkeypatch.setattr(entry_cost, "ENTRY_KEYS", 100 * keys)
    await state.apply(*puts(keys))
    (result,) = await state.apply(pb.TxnRequest(success=[*[COUNT] * 128, PUT]))
    assert isinstance(result, KvError)
    assert f"applied at revision {keys + 2} (its compares succeeded)" in result.message
    assert "ranges examine more than" in result.message


@pytest.mark.parametrize("compare", [EXISTS, pb.Compare(key=b"k00000", result=pb.Compare.GREATER)])
async def test_costly_compares_are_refused_only_from_their_feature_level(state: State, compare: pb.Compare) -> None:
    await state.apply(*puts(1, MB))
    costly = pb.TxnRequest(compare=[compare] * 100, success=[PUT])
    ordinary = pb.TxnRequest(compare=[compare], success=[PUT])
    assert COMPARES_TOO_COSTLY not in await state.apply(*[costly] * 4)
    results = await state.apply(ISOLATION, *[costly] * 4, ordinary)
    assert [result == COMPARES_TOO_COSTLY for result in results] == [False, False, False, True, True, False]
    assert state.store.current_revision == 2 + 4 + 3
    assert COMPARES_TOO_COSTLY not in await state.apply(costly)


@pytest.mark.parametrize("is_grouped", [False, True])
async def test_the_limit_on_compares_does_not_depend_on_grouping(
    state: State, monkeypatch: pytest.MonkeyPatch, is_grouped: bool
) -> None:
    monkeypatch.setattr(entry_cost, "ENTRY_KEYS", 200)
    await state.apply(ISOLATION, *puts(1200))
    compared = pb.TxnRequest(compare=[EXISTS], success=[PUT])
    changes = [pb.PutRequest(key=b"ka"), pb.DeleteRangeRequest(key=b"k00007")]
    requests = [compared, changes[0], compared, changes[1], compared]
    entries = [entry(2 + at, 2000 + at, [request]) for at, request in enumerate(requests)]
    for some in [entries] if is_grouped else [[one] for one in entries]:
        await state.feed(some)
    assert [state.sinks.answers[2000 + at] == COMPARES_TOO_COSTLY for at in (0, 2, 4)] == [False, True, False]


async def test_bytes_copied_by_ignore_value_puts_are_limited_per_entry(state: State) -> None:
    await state.apply(ISOLATION, *puts(1, MB), pb.PutRequest(key=b"small"))
    touch = pb.PutRequest(key=b"k00000", ignore_value=True)
    in_txn = pb.TxnRequest(success=[PUT, pb.RequestOp(request_put=touch)])
    results = await state.apply(*[touch] * 100, in_txn, pb.PutRequest(key=b"small", ignore_value=True))
    assert [result == COPIES_TOO_COSTLY for result in results] == [False] * 68 + [True] * 33 + [False]
    assert state.store.get_latest(b"done") is None


@pytest.mark.parametrize("how", ["range", "single", "revoke"])
async def test_keys_deleted_earlier_in_an_entry_are_not_rescanned(state: State, rows_read: list[int], how: str) -> None:
    count = deletes.BIG_DELETE + 1 if how == "revoke" else 2000
    await state.apply(pb.LeaseGrantRequest(ID=1, TTL=100), *puts(count, lease=1))
    requests: dict[str, list[Message]] = {
        "range": [DELETE.request_delete_range],
        "single": [pb.DeleteRangeRequest(key=b"k%05d" % at) for at in range(count)],
        "revoke": [pb.LeaseRevokeRequest(ID=1)],
    }
    rows_read.clear()
    await state.apply(*requests[how], *[pb.TxnRequest(compare=[EXISTS])] * 50, pb.TxnRequest(success=[DELETE] * 50))
    assert sum(rows_read) <= 2 * count


async def test_previous_values_buffered_for_watchers_are_limited(state: State) -> None:
    for request in (pb.PutRequest, pb.DeleteRangeRequest):
        await state.apply(*puts(50, MB))
        state.sinks.revisions.clear()
        await state.apply(*[request(key=b"k%05d" % at) for at in range(50)])
        assert not state.sinks.revisions  # the watch hub reads the events from the store instead


async def test_many_small_deletes_in_one_entry_count_as_a_big_one(state: State) -> None:
    await state.apply(*puts(20_000))
    state.sinks.revisions.clear()
    await state.apply(*[pb.DeleteRangeRequest(key=b"k%02d" % at, range_end=b"k%02d" % (at + 1)) for at in range(20)])
    assert sum(len(one.events) for one in state.sinks.revisions) <= deletes.BIG_DELETE
    assert not state.store.scan_latest(b"k", None).rows(1)


@pytest.mark.parametrize("seed", tiered(range(20), in_ci=6))
async def test_scans_of_a_write_group_match_a_dictionary(
    state: State, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(deletes, "BIG_DELETE", 25)
    rng = random.Random(seed)
    await state.apply(*puts(60))
    group = WriteGroup(state.store)
    live = {b"k%05d" % at for at in range(60)}
    for _ in range(150):
        at = rng.randrange(70)
        key = b"k%05d" % at
        end = b"k%05d" % (at + rng.randrange(-1, 6))
        prev = group.get_latest(key)
        choice = rng.random()
        assert (prev is not None) == (key in live)
        if choice < 0.6:
            group.put(key, b"new", 0, prev)
            live.add(key)
        elif choice < 0.85 and prev is not None:
            group.delete(key, prev)
            live.remove(key)
        else:
            await deletes.delete_keys(group, key, end, None)
            live = {one for one in live if not key <= one < end}
        group.end_request()
        low = b"k%05d" % rng.randrange(40)
        high = rng.choice([None, b"k%05d" % rng.randrange(70)])
        scan = group.scan_latest(low, high)
        found = []
        while not scan.done:
            found += scan.rows(rng.randint(1, 9))
        expected = [one for one in sorted(live) if contains(low, high, one)]
        assert found == [(schema.LATEST + one, group.get_latest(one)) for one in expected]


async def test_entry_scans_a_range_of_old_tombstones_only_twice(tmp_path: Path, monkeypatch) -> None:
    """RocksDB's tombstones cannot be counted, so the test simulates them: each scan step takes a millisecond."""
    state = State(tmp_path / "slow", options=StoreOptions(clock=itertools.count(step=10**6).__next__))
    await state.apply(*[pb.PutRequest(key=key) for key in (b"a", b"m", b"z")])
    scanned = []
    scan = MvccStore.scan
    monkeypatch.setattr(
        MvccStore, "scan", lambda store, low, high: scanned.append((low, high)) or scan(store, low, high)
    )
    compare = pb.Compare(key=b"a", range_end=b"zz", target=pb.Compare.VERSION, version=1)
    (result,) = await state.apply(pb.TxnRequest(compare=[compare] * 20, success=[{"request_put": {"key": b"won"}}]))
    assert result.revision == 5
    assert sum([low <= b"lb" < high for low, high in scanned]) == 2
    state.close()
