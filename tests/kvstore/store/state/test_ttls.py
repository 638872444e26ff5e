"""Tests how TTLs and increments are applied, under a clock that the tests set."""

from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest

from kvstore import errors
from kvstore.client import txn
from kvstore.errors import KvError
from kvstore.operations.consistency.task_hashes import hash_tasks
from kvstore.pb import keys_pb2, kv_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.keys_pb2 import KeysExpiry
from kvstore.store.state import expiry
from kvstore.store.state.applier import AppliedResult
from kvstore.store.state.checks import check_txn
from kvstore.store.state.mvcc import deletes, schema
from kvstore.store.state.mvcc.reads.range import range_, range_small
from kvstore.store.state.mvcc.reads.range_stream import range_stream
from kvstore.store.state.mvcc.store import EXPIRY_GRACE_NS
from tests.kvstore.store.state.model import refused
from tests.kvstore.store.state.support import State, entry, live_bytes, state_hash
from tests.kvstore.store.state.ttl_model import MILLISECOND, TtlModel
from tests.kvstore.store.state.ttl_support import SECOND, SETUP, op
from tests.support.seed import tiered

KEYS = [b"a", b"a\0", b"b", b"c", b"d"]
VALUES = [b"1", b"-7", b"0", b"", b"x", b"01", b"+1", b"1\n", b"-0", b"%d" % (2**63 - 1), b"%d" % 2**63]
EVERYTHING = txn.get("", prefix=True)


@pytest.fixture
async def state(tmp_path: Path) -> AsyncIterator[State]:
    made = State(tmp_path / "state")
    made.time = SECOND
    await made.apply(*SETUP)
    yield made
    made.close()


def _operation(rng: Random, depth: int = 0):
    key = rng.choice(KEYS)
    ttl = rng.choice([0.001, 0.002, 0.005, 5])
    span = {"range_end": rng.choice([None, None, b"c", b"\0"])}
    lease = rng.choice([0, 0, 1])
    keeps = rng.random() < 0.1
    bounds = {"minimum": rng.choice([None, None, 0]), "maximum": rng.choice([None, None, 3])}
    makers = [
        (3, lambda: txn.put(key, rng.choice(VALUES), ttl=ttl, lease=lease, prev_kv=rng.random() < 0.3)),
        (1, lambda: txn.put(key, b"" if keeps else b"2", ignore_value=keeps, lease=lease)),
        (1, lambda: txn.put(key, b"1")),
        (4, lambda: txn.increment(key, rng.choice([1, -1, 0]), **bounds, ttl=rng.choice([None, ttl]))),
        (2, lambda: txn.expire(key, rng.choice([None, ttl, ttl]))),
        (1, lambda: txn.delete(key, **span, prev_kv=rng.random() < 0.5)),
        (2 * bool(depth), lambda: txn.ttl(key)),
        (2 * bool(depth), lambda: txn.get(key, **span, limit=rng.choice([0, 1]))),
        (max(6 - 5 * depth, 0), lambda: _txn(rng, depth + 1)),
    ]
    return rng.choices([make for _, make in makers], [weight for weight, _ in makers])[0]()


def _txn(rng: Random, depth: int):
    when = [txn.version(rng.choice(KEYS), rng.choice([None, b"\0"])).greater(0)] * rng.randrange(2)
    made = txn.txn(when, *[[_operation(rng, depth) for _ in range(rng.randrange(4))] for _ in range(2)])
    return _txn(rng, depth) if refused(lambda: check_txn(made, None)) else made


def _request(rng: Random):
    choice = rng.random()
    if choice < 0.1:
        return KeysExpiry(limit=rng.choice([1, 2, 100]), cancelled=rng.sample(KEYS, rng.randrange(3)))
    if choice < 0.15:
        return rng.choice([pb.LeaseRevokeRequest(ID=1), SETUP[1]])
    made = _operation(rng)
    return made if isinstance(made, txn.Request) else op(made)


@pytest.mark.parametrize("seed", tiered(range(20), in_ci=2))
async def test_random_requests_match_the_model_however_entries_are_grouped(tmp_path, monkeypatch, seed) -> None:
    monkeypatch.setattr(deletes, "BIG_DELETE", [10_000, 1][seed % 2])
    rng = Random(seed)
    model = TtlModel()
    single = State(tmp_path / "single")
    grouped = State(tmp_path / "grouped", member=8)
    entries = [entry(1, 1, SETUP, time=SECOND)]
    sequence = len(SETUP) + 1
    await single.feed(entries)
    model.apply(SETUP[1])
    model.now = SECOND
    for index in range(2, 300):
        model.now += rng.choice([0, 0, MILLISECOND, 3 * MILLISECOND])
        requests = [_request(rng) for _ in range(rng.choice([1, 1, 3]))]
        entries.append(entry(index, sequence, requests, time=model.now))
        await single.feed(entries[-1:])
        for request in requests:
            _check_answer(model, request, single.sinks.answers[sequence])
            sequence += 1
        found = await range_(single.store, EVERYTHING)
        assert [kv_pb2.KeyValue.FromString(kv) for kv in found.kvs] == list(model.range(EVERYTHING).kvs)
        assert (await range_(single.store, txn.get("a", "c", limit=1))).count == model.range(txn.get("a", "c")).count
        if rng.random() < 0.1:
            await grouped.feed(entries)
            entries = []
            assert state_hash(grouped.store) == state_hash(single.store)
    stored = single.store.scan(schema.EVENT, schema.after(schema.EVENT)).rest()
    assert [kv_pb2.Event.FromString(one) for _, one in stored] == [e for some in model.events.values() for e in some]
    assert single.store.live.keys == live_bytes(single.store)
    assert model.replaced > 3
    single.close()
    grouped.close()


def _check_answer(model: TtlModel, request, result) -> None:
    try:
        expected = model.apply(request)
    except KvError as error:
        assert result == error, request  # noqa: PT017
        return
    assert isinstance(result, AppliedResult), (request, result)
    found = type(expected).FromString(result.body)
    found.header.revision = result.revision
    assert found == expected, request


async def test_all_expired_keys_are_hidden_at_once_although_each_entry_deletes_only_a_few(
    state: State, monkeypatch
) -> None:
    monkeypatch.setattr(expiry, "EXPIRED_KEYS_MAX", 10)
    await state.apply(*[op(txn.put(f"k{number}", "v", ttl=1)) for number in range(300)], txn.put("k5+", "stays"))
    with state.store.view() as earlier:
        state.time += SECOND
        await state.apply(KeysExpiry(limit=2**32 - 1))
        assert (await range_(earlier, EVERYTHING)).count == 301
    store = state.store
    assert len(state.sinks.revisions[-1].events) == 10
    assert store.read_unexpired([b"k99", b"k5+"]) == {b"k99": None, b"k5+": store.get_latest(b"k5+")}
    assert range_small(store, txn.get("k99")).count == 0
    assert range_small(store, txn.get("k99", prefix=True)) is None
    assert (await range_(store, txn.get("k", prefix=True, count_only=True))).count == 1
    assert [kv async for chunk in range_stream(store, EVERYTHING, 1000) for kv in chunk.kvs] == [
        store.get_latest(b"k5+")
    ]
    assert (await range_(store, txn.get("k", prefix=True, revision=store.current_revision))).count == 291


async def test_reads_expire_keys_by_the_local_clock_when_no_entry_arrives(state: State, tmp_path: Path) -> None:
    await state.apply(op(txn.put("k", "v", ttl=1)))
    await state.store.flush()
    state.close()
    state.__init__(tmp_path / "state")
    state.store.estimate_time = lambda: 2 * SECOND + EXPIRY_GRACE_NS - 1
    assert state.store.get_unexpired(b"k") is not None
    state.store.estimate_time = lambda: 2 * SECOND + EXPIRY_GRACE_NS
    assert state.store.get_unexpired(b"k") is None


async def test_etcd_requests_ignore_the_ttl_and_increment_fields(state: State) -> None:
    await state.apply(pb.PutRequest.FromString(txn.put("a", "v", ttl=1).SerializeToString()))
    await state.apply(pb.TxnRequest.FromString(txn.txn(then=[txn.put("b", "v", ttl=1)]).SerializeToString()))
    assert state.store.current_revision == 3
    assert not state.store.deadlines.is_used
    unknown = pb.TxnRequest.FromString(txn.txn(then=[txn.increment("c")]).SerializeToString())
    assert await state.apply(unknown) == [errors.KEY_NOT_FOUND]


async def test_a_full_store_refuses_writes_but_expires_keys(state: State) -> None:
    await state.apply(op(txn.put("a", "1", ttl=1)), txn.put("b", "1"))
    await state.apply(pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.AlarmType.NOSPACE))
    growing = [txn.put("c", ttl=1), txn.increment("a"), txn.txn(otherwise=[txn.increment("a")])]
    assert await state.apply(*map(op, growing)) == [errors.NO_SPACE] * 3
    await state.apply(op(txn.expire("b", 1)))
    state.time += SECOND
    await state.apply(KeysExpiry(limit=10))
    assert state.store.live.keys == live_bytes(state.store) == 64  # only the lease is left


async def test_corrupt_alarm_refuses_ttl_changes_and_expiries(state: State) -> None:
    await state.apply(pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.AlarmType.CORRUPT))
    assert await state.apply(op(txn.expire("a", 1)), KeysExpiry(limit=1)) == [errors.CORRUPT] * 2


async def test_the_corruption_check_covers_ttls(state: State) -> None:
    await state.put(b"a")
    hashes = set()
    for ttl in (None, 1, 2):
        await state.apply(op(txn.expire("a", ttl)))
        with state.store.view() as view:
            hashes.add(await hash_tasks(view))
    assert len(hashes) == 3


@pytest.mark.parametrize(
    "bad",
    [
        keys_pb2.KeysPutRequest(key=b"a", ttl_ms=-1),
        keys_pb2.KeysPutRequest(key=b"a", ttl_ms=2**63 - 1),
        keys_pb2.IncrementRequest(),
        keys_pb2.IncrementRequest(key=b"a", ttl_ms=-1),
        keys_pb2.IncrementRequest(key=b"a", minimum=1, maximum=0),
        keys_pb2.ExpireRequest(key=b"a"),
        keys_pb2.ExpireRequest(key=b"a", ttl_ms=1, persist=True),
        txn.txn(then=[txn.increment("a"), txn.increment("a")]),
        txn.txn(then=[txn.delete("a"), txn.txn(then=[txn.increment("a")])]),
    ],
)
def test_invalid_operations_are_refused(bad) -> None:
    assert refused(lambda: check_txn(txn.txn(then=[bad]), 128)).code == errors.Code.INVALID_ARGUMENT
