"""Apply numbers the events of an append, and checks their keys as it checks those of puts."""

import random

import pytest

from kvstore import errors
from kvstore.client import txn
from kvstore.common import levels
from kvstore.common.streams import EVENTS_MAX, event_key, version_key
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.keys_pb2 import KeysOp, KeysTxnRequest, KeysTxnResponse
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import AlarmRequest
from kvstore.store.state.checks import BAD_STREAM, check_txn
from kvstore.store.state.mvcc.entry_cost import EntryCost
from kvstore.store.state.txn.streams import TOO_COSTLY, number_appends
from tests.kvstore.store.state.support import State
from tests.support.seed import seeds


@pytest.fixture
async def state(tmp_path):
    state = State(tmp_path / "state")
    await state.apply(FeatureLevel(level=levels.EVENTS))
    yield state
    state.close()


def request(*operations):
    return KeysOp(request_txn=KeysTxnRequest.FromString(txn.txn(then=operations).SerializeToString()))


def versions(result):
    responses = KeysTxnResponse.FromString(result.body).responses
    return [response.response_append.version for response in responses if response.HasField("response_append")]


def stored(state):
    kvs = [KeyValue.FromString(kv) for _, kv in state.store.scan_latest(b"", None).rows(1000)]
    return {kv.key: kv.value for kv in kvs}


async def test_appends_to_one_stream_continue_each_other_within_a_txn_and_an_entry(state):
    first = request(txn.append("s", "a"), txn.append("t", expected=0), txn.append("s", "b", expected=1))
    branches = txn.txn([txn.version("k").equals(1)], [txn.append("s", "x", expected=9)], [txn.append("s", "c")])
    results = await state.apply(first, request(branches, txn.append("s", expected=3)))
    assert list(map(versions, results)) == [[1, 0, 2], [3]]
    assert stored(state) == {
        b"kvstore/streams/s": b"3",
        b"s/0000000000000001": b"a",
        b"s/0000000000000002": b"b",
        b"s/0000000000000003": b"c",
    }


async def test_refused_append_commits_nothing(state):
    second = event_key(b"s", 2)
    await state.apply(request(txn.append("s", "a")))
    before = stored(state)
    duplicates = [
        txn.put(second),
        txn.increment(second),
        txn.txn(then=[txn.put(second)]),
        txn.put(version_key(b"s")),
        txn.delete(second),
        txn.delete("s/", prefix=True),
        txn.delete("s", from_key=True),
    ]
    for operation, error in [
        (txn.append("t", "x", expected=4), errors.version_conflict("stream 't'", 4, 0)),
        *[(txn.append(name, "x"), BAD_STREAM) for name in ("", "x" * 1025, "kvstore/topics/a")],
        *[(duplicate, errors.DUPLICATE_KEY) for duplicate in duplicates],
    ]:
        operations = [txn.put("k"), txn.append("s", "b"), operation]
        assert await state.apply(request(*operations), request(*reversed(operations))) == [error, error]
    assert await state.apply(KeysOp(request_append=txn.append("s", "b"))) == [errors.MALFORMED]
    await state.apply(AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE"))
    assert await state.apply(request(txn.append("s", "b"))) == [errors.NO_SPACE]
    assert stored(state) == before


async def test_earlier_events_can_be_deleted_with_an_append(state):
    await state.apply(request(txn.append("s", "a", "b")))
    await state.apply(request(txn.delete("s/", event_key(b"s", 3)), txn.append("s", "summary", expected=2)))
    assert stored(state) == {version_key(b"s"): b"3", event_key(b"s", 3): b"summary"}


@pytest.mark.parametrize("seed", seeds("STREAMS_SEED"))
async def test_version_is_the_higher_of_the_version_key_and_the_last_event(state, seed):
    rng = random.Random(seed)
    for round_ in range(30):
        stream = b"s%d" % round_
        numbers = range(1, rng.choice([10, 1000, EVENTS_MAX - 1]))
        events = rng.sample(numbers, rng.randrange(5))
        stored_version = rng.choice([0, rng.choice(numbers)])
        puts = [txn.put(event_key(stream, number)) for number in events]
        puts += [txn.put(event_key(stream, number) + b"/other") for number in rng.sample(numbers, 3)]
        puts.append(txn.put(version_key(stream), str(stored_version or "no number")))
        rng.shuffle(puts)
        await state.apply(*puts[:3])
        *_, result = await state.apply(*puts[3:], request(txn.append(stream, "x")))
        assert versions(result) == [max([stored_version, *events]) + 1]


async def test_version_at_the_limit_is_refused(state):
    for version in (str(EVENTS_MAX - 1), "9" * 5000):
        _, error = await state.apply(txn.put(version_key(b"s"), version), request(txn.append("s", "x")))
        assert "must stay below" in error.message


async def test_search_is_short_however_far_the_version_key_lags_and_other_keys_are_charged(state):
    await state.apply(*[txn.put(event_key(b"s", number)) for number in range(1, 1501)])
    await state.apply(*[txn.put(event_key(b"t", number) + b"x") for number in range(1, 1501)])
    cost = EntryCost()
    cost.compares.keys = 1000
    with state.store.view() as view:
        [append] = await number_appends(view, [txn.append("s", "x")], cost)
        assert append.version == 1501
        with pytest.raises(KvError, match=TOO_COSTLY.message):
            await number_appends(view, [txn.append("t", "x")], cost)


def test_each_event_counts_as_an_operation():
    append = txn.append("s", *["x"] * 128)
    check_txn(txn.txn(then=[append]), max_ops=128)
    for operations in ([append, txn.put("k")], [txn.txn(otherwise=[append])]):
        with pytest.raises(KvError, match="too many operations"):
            check_txn(txn.txn(then=operations), max_ops=128)
