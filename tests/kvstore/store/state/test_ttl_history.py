"""Tests what the history records about TTLs, under a clock that the tests set."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.client import txn
from kvstore.client.types import Change
from kvstore.common import levels
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.history_pb2 import ReadHistoryRequest
from kvstore.pb.keys_pb2 import KeysExpiry
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.command import Op, encode_batch, encode_request
from kvstore.store.state.mvcc import deletes, schema
from kvstore.store.state.mvcc.history.changes import read_history
from kvstore.store.state.mvcc.history.digest import digest
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.history.ttl_records import ttl_at
from kvstore.store.state.mvcc.ttls import CHANGES_MAX
from tests.kvstore.store.state.support import MEMBER, Entry, State
from tests.kvstore.store.state.ttl_support import SECOND, op


@pytest.fixture
async def state(tmp_path: Path, request) -> AsyncIterator[State]:
    made = State(tmp_path)
    made.time = SECOND
    await made.apply(FeatureLevel(level=getattr(request, "param", levels.TRANSACTIONS)))
    yield made
    made.close()


async def apply_as(state: State, user: str, request) -> None:
    state.sequence += 1
    encoded = encode_request(Op.KEYS, op(request).SerializeToString(), MEMBER, 1, state.sequence, user=user)
    await state.feed([Entry(state.store.applied_index + 1, encode_batch(state.time, [encoded]))])


async def changes(state: State, key: bytes) -> list[Change]:
    return [Change.of(one) async for some in read_history(state.store, ReadHistoryRequest(key=key)) for one in some]


def records(state: State) -> list[bytes]:
    return state.store.scan(schema.TTL_RECORD, schema.after(schema.TTL_RECORD)).keys(100)


@pytest.mark.parametrize(
    "remover",
    [KeysExpiry(limit=9), txn.put("a", "2"), op(txn.increment("a")), txn.delete("a", "b"), txn.delete("a", "z")],
    ids=["leader", "put", "increment", "delete", "big delete"],
)
async def test_expiry_is_attributed_to_the_user_who_set_the_ttl(state: State, remover, monkeypatch) -> None:
    monkeypatch.setattr(deletes, "BIG_DELETE", 1)
    await apply_as(state, "ann", txn.put("a", "1", ttl=60))
    await apply_as(state, "ann", txn.put("b", "1", ttl=60))
    await apply_as(state, "bob", txn.expire("a", 2))
    await apply_as(state, "eve", txn.increment("a"))
    state.time += 2 * SECOND
    await state.apply(remover, txn.delete("b"))
    found = [(one.event.expired, one.user, one.event.ttl, one.event.ttl_user) for one in await changes(state, b"a")]
    assert found[:3] == [(False, "ann", 60, "ann"), (False, "eve", 2, "bob"), (True, "bob", 2, "bob")]
    assert [one.event.expired for one in await changes(state, b"b")] == [False, False]


async def test_ttl_renewals_add_a_bounded_number_of_history_records(state: State) -> None:
    await apply_as(state, "ann", txn.put("a", "1", ttl=60))
    hashed = await digest(state.store, 2, 2)
    for user, ttl in [("ann", 60), ("bob", 60), ("bob", 60), ("eve", None), ("ann", None)]:
        await apply_as(state, user, txn.expire("a", ttl))
    (put,) = await changes(state, b"a")
    assert [(one.user, one.ttl) for one in put.ttl_changes] == [("bob", 60), ("eve", None)]
    for ttl in range(1, 21):
        await apply_as(state, "ann", txn.expire("a", ttl))
    (put,) = await changes(state, b"a")
    assert [one.ttl for one in put.ttl_changes] == [60, *range(22 - CHANGES_MAX, 21)]
    assert (state.store.current_revision, await digest(state.store, 2, 2)) == (2, hashed)


@pytest.mark.parametrize("state", [levels.NEWEST], indirect=True)
async def test_ttl_is_unknown_where_its_changes_were_not_kept(state: State) -> None:
    await state.apply(txn.put("a", "1"), txn.put("b", "1"))
    for ttl in range(1, CHANGES_MAX + 2):
        await state.apply(op(txn.expire("a", ttl)), txn.put("b", "1"))
    assert [ttl_at(state.store, KeyValue(key=b"a", mod_revision=2), at, 0) for at in (2, 4, 5)] == [0, None, 3000]


async def test_ttl_at_a_past_point_is_the_last_ttl_set_before_it(state: State) -> None:
    await state.apply(txn.put("a", "1"), txn.put("b", "1"))
    state.time += SECOND
    await state.apply(op(txn.expire("a", 5)), txn.put("b", "2"), op(txn.expire("a", None)))
    kv = KeyValue(key=b"a", mod_revision=2)
    assert [ttl_at(state.store, kv, *point) for point in [(2, 0), (3, SECOND), (3, 0), (4, 0)]] == [0, 0, 5000, 0]


@pytest.mark.parametrize("state", [levels.WRITES], indirect=True)
async def test_ttls_set_below_the_feature_level_have_no_history(state: State) -> None:
    await state.apply(op(txn.put("a", "1", ttl=5)), op(txn.expire("a", 1)))
    state.time += SECOND
    await state.apply(KeysExpiry(limit=9))
    assert not records(state)
    await state.apply(FeatureLevel(level=levels.TRANSACTIONS), txn.put("a", "2"))
    assert [ttl_at(state.store, KeyValue(key=b"a", mod_revision=at), at, 0) for at in (2, 4)] == [None, 0]


async def test_pruning_keeps_only_the_ttl_records_of_live_keys(state: State) -> None:
    await state.apply(op(txn.put("a", "1", ttl=1)), op(txn.put("b", "1", ttl=9)))
    state.time += SECOND
    await state.apply(KeysExpiry(limit=9), op(txn.txn(then=[txn.delete("b", b"\0"), txn.put("b", "2", ttl=9)])))
    await state.forget(await state.put(b"c"))
    await Compactor(state.store).run()
    assert records(state) == [schema.ttl_record_row(5, b"b")]
