"""On random histories, the readers of the past agree with full scans of `events` and `versions`, which 0.3 used."""

from pathlib import Path
from random import Random

import pytest

from kvstore.common.key_ranges import contains, range_bounds
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.events import stored_kv
from kvstore.store.state.mvcc.history.log import events_of
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.reads import past, rewinding, search, version_heap
from kvstore.store.state.mvcc.reads.range import range_
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from kvstore.store.state.mvcc.watch import WatchLimits
from tests.kvstore.store.mvcc.watching import Watched
from tests.support.events import read_events
from tests.support.seed import tiered


def random_key(rng: Random) -> bytes:
    return bytes(rng.choices(b"ab\0\xff", k=rng.randint(1, 4)))


def random_range(rng: Random) -> tuple[bytes, bytes]:
    key = random_key(rng)[: rng.randint(1, 3)]
    return key, rng.choice([b"", b"\0", key + b"\xff", key + b"b"])


def random_delete(rng: Random) -> pb.DeleteRangeRequest:
    key, range_end = random_range(rng)
    return pb.DeleteRangeRequest(key=key, range_end=range_end)


async def change(watched: Watched, rng: Random) -> None:
    keys = [random_key(rng) for _ in range(rng.choice([1, 3, 40]))]
    puts = [
        pb.PutRequest(key=rng.choice(keys), value=rng.randbytes(rng.choice([0, 3, 3, 3, 5000])), lease=rng.randrange(2))
        for _ in range(rng.choice([2, 40]))
    ]
    together = [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in sorted(set(keys))]
    delete_rest = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"\xff", range_end=b"\0"))
    together.insert(rng.choice([0, len(together)]), delete_rest)  # so that a key changes twice in one revision
    last = rng.choice([random_delete(rng), pb.LeaseRevokeRequest(ID=1), pb.TxnRequest(success=together)])
    await watched.apply(pb.LeaseGrantRequest(ID=1, TTL=9), *puts, last)
    if rng.random() < 0.05:
        revision = rng.randint(watched.store.compact_revision + 1, watched.store.current_revision)
        await watched.apply(pb.CompactionRequest(revision=revision), HistoryCommand(forget=revision))
    if rng.random() < 0.3:
        await Compactor(watched.store).run()


def random_revision(store: MvccStore, rng: Random) -> int:
    oldest = max(store.compact_revision, store.current_revision - rng.choice([0, 5, 100, 10_000, 10_000]), 1)
    return rng.randint(oldest, store.current_revision)


def scan_versions(store: MvccStore, request: pb.RangeRequest) -> list[bytes]:
    kvs: dict[bytes, bytes] = {}
    for row, mark in store.scan(*schema.version_rows(*range_bounds(request.key, request.range_end))).rest():
        prefix, revision, sub = schema.split_version(row)
        if revision <= request.revision and prefix not in kvs:
            kvs[prefix] = b"" if mark == schema.TOMBSTONE else stored_kv(store, revision, sub)
    return [kv for kv in kvs.values() if kv]


async def compare_range(watched: Watched, rng: Random) -> None:
    key, range_end = random_range(rng)
    request = pb.RangeRequest(key=key, range_end=range_end, revision=random_revision(watched.store, rng))
    request.limit = rng.choice([0, 1, 7])
    kvs = scan_versions(watched.store, request)
    if rng.random() < 0.3:
        request.sort_order = pb.RangeRequest.DESCEND
        kvs.reverse()
    expected = kvs[: request.limit or None], len(kvs), 0 < request.limit < len(kvs)
    with watched.store.view() as view:
        if rng.random() < 0.3:  # within a write, which also leaves the view behind
            ops = [pb.RequestOp(request_delete_range=random_delete(rng)), pb.RequestOp(request_range=request)]
            _, applied = await watched.apply(pb.PutRequest(key=key), pb.TxnRequest(success=ops))
            nested = pb.TxnResponse.FromString(applied.body).responses[1].response_range
            assert ([kv.SerializeToString() for kv in nested.kvs], nested.count, nested.more) == expected
        result = await range_(view, request)
    assert (result.kvs, result.count, result.more) == expected


async def compare_history(store: MvccStore, rng: Random) -> None:
    low, high = range_bounds(*random_range(rng))
    rows = [schema.event_row(random_revision(store, rng), rng.randrange(2)) + bytes(rng.randrange(2)) for _ in range(2)]
    first, end = sorted(rows)
    expected = [row for row in store.scan(first, end).rest() if contains(low, high, event_key(row[1]))]
    for backwards in False, True:
        lists = events_of(store, low, high, first, end, backwards=backwards, list_events=rng.choice([0, 3]))
        assert [event async for events in lists for event in events] == sorted(expected, reverse=backwards)


async def compare_watch(watched: Watched, rng: Random) -> None:
    key, range_end = random_range(rng)
    start = random_revision(watched.store, rng)
    client = watched.client()
    client.create(key, range_end, start_revision=start)
    await watched.hub.sync_unsynced()
    await watched.put((key, b"meanwhile"))
    await watched.sync()
    client.stream.close()
    responses = client.take()
    expected = await read_events(watched.store, start, 1 << 40, key=key, range_end=range_end)
    received = [event.SerializeToString() for response in responses for event in response.events]
    assert received == [event.event for revision in expected for event in revision.events]
    revisions = [{event.kv.mod_revision for event in response.events} for response in responses]
    assert sum(map(len, revisions)) == len(expected), "a revision was split"


@pytest.mark.parametrize("seed", tiered(range(40), in_ci=4))
async def test_readers_agree_with_full_scans(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng = Random(seed)
    limits = WatchLimits(catch_up_revisions=rng.choice([3, 100]), catch_up_bytes=rng.choice([300, 30_000]))
    watched = Watched(tmp_path, limits)
    watched.store.options = StoreOptions(count_walked_min=3)
    monkeypatch.setattr("kvstore.store.state.mvcc.deletes.BIG_DELETE", rng.choice([10, 10_000]))
    for _ in range(40):
        # Small steps make a reader change its method in the middle of a read.
        monkeypatch.setattr(search, "ROWS_MIN", rng.choice([1, 2, 8]))
        seek_cost = rng.choice([0, 8])
        monkeypatch.setattr(search, "SEEK_COST", seek_cost)
        monkeypatch.setattr(version_heap, "SEEK_COST", seek_cost)
        monkeypatch.setattr(version_heap, "HEAP_BYTES_MAX", rng.choice([300, 1 << 20]))
        monkeypatch.setattr(past, "HEAD_START", rng.choice([0, 64, 10_000]))
        monkeypatch.setattr(rewinding, "CHANGED_BYTES_MAX", rng.choice([1000, 1 << 20]))
        await change(watched, rng)
        for _ in range(4):
            await compare_range(watched, rng)
            await compare_history(watched.store, rng)
        await compare_watch(watched, rng)
    watched.close()
