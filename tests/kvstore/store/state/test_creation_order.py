"""Tests that the reads of a lock's contenders need no scan, and get the results of a scan."""

from collections.abc import Iterator
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from google.protobuf.message import Message

from kvstore.common import levels
from kvstore.errors import TIMEOUT
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import FeatureLevel, LeaseRevoke
from kvstore.pb.keys_pb2 import KeysOp, KeysPutRequest
from kvstore.store.state.mvcc.reads.creation_order import KEYS_MIN, UPDATED_KEYS_MAX, CreationOrder
from kvstore.store.state.mvcc.reads.meter import Allowance, Meter
from kvstore.store.state.mvcc.reads.range import range_
from tests.kvstore.store.state.support import State
from tests.support.seed import tiered

QUEUE = {"key": b"q/", "range_end": b"q0", "limit": 1, "sort_target": "CREATE"}
OLDEST = pb.RangeRequest(**QUEUE, sort_order="ASCEND")


@pytest.fixture
def state(tmp_path: Path) -> Iterator[State]:
    state = State(tmp_path)
    yield state
    state.store.close()


def put_and_read(keys: list[bytes], reads: list[pb.RangeRequest]) -> pb.TxnRequest:
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=key, value=b"v")) for key in keys]
    return pb.TxnRequest(success=puts + [pb.RequestOp(request_range=read) for read in reads])


def ranges_in(body: bytes) -> list[pb.RangeResponse]:
    return [op.response_range for op in pb.TxnResponse.FromString(body).responses if op.HasField("response_range")]


async def test_contenders_do_not_examine_the_whole_queue(state: State) -> None:
    """With scans, the joins would exceed what one entry may examine. An expired key elsewhere changes nothing."""
    await state.apply(FeatureLevel(level=levels.TRANSACTIONS))
    await state.apply(KeysOp(request_put=KeysPutRequest(key=b"other", ttl_ms=1)))
    state.time = 10**9
    await state.apply(*[pb.PutRequest(key=b"q/old%d" % number) for number in range(4000)])
    results = await state.apply(*[put_and_read([b"q/%d" % number], [OLDEST]) for number in range(200)])
    [last] = ranges_in(results[-1].body)
    assert (last.kvs[0].key, last.count) == (b"q/old0", 4200)

    predecessor = pb.RangeRequest(**QUEUE, sort_order="DESCEND", max_create_revision=results[-1].revision - 1)
    one_key = Allowance(common=(0, 0), share=(1, 100), error=TIMEOUT)
    with state.store.view() as view, Meter(state.store.responses, one_key) as meter:
        assert (await range_(view, predecessor, meter)).kvs == [view.get_latest(b"q/198")]


@pytest.mark.plain_only("it replaces a method that compiled code calls directly")
async def test_entry_replays_its_changes_for_an_order_only_once(state: State) -> None:
    """A replay is not metered. Here the order becomes too short to keep, which must not cause one for each read."""
    await state.apply(put_and_read([b"q/%d" % number for number in range(KEYS_MIN)], [OLDEST]))
    with patch.object(CreationOrder, "copy", autospec=True, side_effect=CreationOrder.copy) as copy:
        _, result = await state.apply(pb.DeleteRangeRequest(key=b"q/0"), put_and_read([b"other"], [OLDEST] * 5))
    assert [read.kvs[0].key for read in ranges_in(result.body)] == [b"q/1"] * 5
    assert copy.call_count == 1


async def test_commit_discards_the_orders_that_would_take_long_to_update(state: State) -> None:
    reads = [OLDEST, pb.RangeRequest(**QUEUE | {"key": b"q"}, sort_order="ASCEND")]
    await state.apply(put_and_read([b"q/old%d" % number for number in range(KEYS_MIN)], reads))
    await state.apply(*[pb.PutRequest(key=b"q/%d" % number) for number in range(UPDATED_KEYS_MAX)])
    assert len(state.store.creation_orders.by_bounds) == 1
    [result] = await state.apply(put_and_read([b"other"], reads))
    assert [read.count for read in ranges_in(result.body)] == [KEYS_MIN + UPDATED_KEYS_MAX] * 2


def random_key(rng: Random) -> bytes:
    return b"%b/%03d" % (rng.choice([b"q", b"q", b"q", b"r"]), rng.randrange(4 * KEYS_MIN))


def twin_reads(rng: Random, revision: int) -> list[pb.RangeRequest]:
    """Return a random read, and the same with a filter that every key passes, but that needs a scan."""
    options = {
        "sort_order": rng.choice(["ASCEND", "DESCEND"]),
        "keys_only": rng.random() < 0.3,
        "min_create_revision": rng.choice([0, 0, rng.randint(-1, revision)]),
        "max_create_revision": rng.choice([0, rng.randint(-1, revision + 5)]),
    }
    return [pb.RangeRequest(**QUEUE, **options, min_mod_revision=lowest) for lowest in (0, 1)]


def random_request(rng: Random, revision: int, has_ttls: bool) -> Message:
    key = random_key(rng)
    weighted = [
        (put_and_read(sorted({key, random_key(rng)}), twin_reads(rng, revision)), 50),
        (pb.PutRequest(key=key, lease=rng.randrange(2)), 20),
        (pb.DeleteRangeRequest(key=key), 20),
        (pb.DeleteRangeRequest(key=key, range_end=key[:-1] + b":"), 2),
        (pb.LeaseGrantRequest(ID=1, TTL=60), 5),
        (LeaseRevoke(ids=[1]), 2),
        (KeysOp(request_put=KeysPutRequest(key=key, ttl_ms=1)), 2 if has_ttls else 0),
    ]
    return rng.choices(*zip(*weighted, strict=True))[0]


@pytest.mark.parametrize("seed", tiered([1, 2, 3, 4]))
async def test_cached_order_gives_the_results_of_a_scan(
    state: State, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.state.mvcc.deletes.BIG_DELETE", 6)
    rng = Random(seed)
    await state.apply(FeatureLevel(level=levels.TRANSACTIONS))
    cached_entries = 0
    for number in range(60):
        state.time += 10**6
        revision = state.store.current_revision
        requests = [random_request(rng, revision, has_ttls=number > 50) for _ in range(rng.randint(1, 15))]
        with state.store.view() as old_view:
            for request, result in zip(requests, await state.apply(*requests), strict=True):
                if isinstance(request, pb.TxnRequest):
                    cached, scanned = ranges_in(result.body)
                    assert cached == scanned
            cached_entries += len(state.store.creation_orders.by_bounds)
            with state.store.view() as new_view:
                for view in (old_view, new_view):
                    cached, scanned = [await range_(view, read) for read in twin_reads(rng, revision)]
                    assert (cached.kvs, cached.count, cached.more) == (scanned.kvs, scanned.count, scanned.more)
    assert cached_entries > 20
