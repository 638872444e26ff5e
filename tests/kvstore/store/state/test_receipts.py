"""Tests applying writes with an idempotency key, on the member that responds and on a member that does not."""

from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, final

import pytest
from google.protobuf.message import Message

from kvstore import errors
from kvstore.client import txn
from kvstore.common import levels
from kvstore.common.idempotency import KEY_OUT_OF_TIME, KEY_REUSED, RETENTION_MS, timed_key
from kvstore.common.memory_budget import ResponseBudget
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import FeatureLevel, HistoryCommand
from kvstore.pb.history_pb2 import Erasure
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.tasks_pb2 import TaskCompleteManyRequest
from kvstore.store.requests.idempotency_tags import idempotency_tag_of
from kvstore.store.state.applier import AppliedResult, Result
from kvstore.store.state.apply.response_size import are_small, reads_of
from kvstore.store.state.command import encode_batch, encode_request
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.entry_cost import SHARE_KEYS
from kvstore.store.state.mvcc.store import StoreOptions
from kvstore.store.state.receipts import RESPONSES_BYTES_MAX
from tests.kvstore.operations.erasing_support import rows_with
from tests.kvstore.store.state.support import MEMBER, OPS, Entry, State, response, state_hash

START_MS = 6_000_000 * RETENTION_MS  # the start of a retention generation
PUT = pb.PutRequest(key=b"a", value=b"1")
NO_SPACE = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE, memberID=1)


def get(key: bytes, range_end: bytes = b"", **options: Any) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, range_end=range_end, **options))


@final
class Pair:
    """Two members. `first` applies each entry at once and responds.

    `other` has no memory budget for responses, and applies all entries at the end of the test.
    """

    def __init__(self, path: Path) -> None:
        self.first = State(path / "first")
        self.other = State(path / "other", MEMBER + 1, StoreOptions(responses=ResponseBudget(1)))
        self.store = self.first.store
        self.time_ms = START_MS
        self.entries: list[Entry] = []

    async def apply(self, *writes: tuple[Message, str], user: str = "") -> list[Result]:
        """Apply (request, idempotency key) pairs in one entry."""
        sequences = range(self.first.sequence + 1, self.first.sequence + 1 + len(writes))
        wrapped = []
        for sequence, (request, key) in zip(sequences, writes, strict=True):
            op = OPS[type(request)]
            raw = request.SerializeToString()
            tag = idempotency_tag_of(SimpleNamespace(text=lambda _, key=key: key), bytes([op]), raw)  # type: ignore[arg-type]
            wrapped.append(encode_request(op, raw, MEMBER, 1, sequence, user, tag=tag))
        self.first.sequence += len(writes)
        self.entries.append(Entry(len(self.entries) + 1, encode_batch(self.time_ms * 1_000_000, wrapped)))
        await self.first.feed(self.entries[-1:])
        return [self.first.sinks.answers[sequence] for sequence in sequences]

    async def one(self, request: Message, key: str = "", user: str = "") -> Any:
        return (await self.apply((request, key), user=user))[0]

    def rows(self) -> list[bytes]:
        return [row for row, _ in self.store.scan(schema.RECEIPT + b"\0", schema.after(schema.RECEIPT)).rest()]


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[Pair]:
    made = Pair(tmp_path)
    await made.one(FeatureLevel(level=levels.WRITES))
    yield made
    await made.other.feed(made.entries)
    assert state_hash(made.other.store) == state_hash(made.store)
    assert made.other.store.receipt_bytes == made.store.receipt_bytes
    made.first.close()
    made.other.close()


@pytest.mark.parametrize("key", ["opaque", timed_key(START_MS, "timed")])
async def test_a_repeat_gets_the_first_response_and_changes_nothing(pair: Pair, key: str) -> None:
    swap = pb.TxnRequest(
        compare=[pb.Compare(key=b"new", target=pb.Compare.VERSION, version=0)],
        success=[pb.RequestOp(request_put=pb.PutRequest(key=b"new"))],
        failure=[get(b"new")],
    )
    writes: list[Message] = [
        PUT,
        pb.PutRequest(key=b"a", value=b"2" * 100_000, prev_kv=True),
        swap,
        pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"b")), get(b"a", b"z")]),
        pb.DeleteRangeRequest(key=b"a", range_end=b"c", prev_kv=True),
        pb.LeaseGrantRequest(TTL=5),
        pb.LeaseGrantRequest(ID=7, TTL=5),
        pb.LeaseRevokeRequest(ID=7),
        pb.CompactionRequest(revision=5),
    ]
    keyed = [(write, f"{key}{at}") for at, write in enumerate(writes)]
    first = [await pair.one(*one) for one in keyed]
    assert all(isinstance(result, AppliedResult) for result in first)
    assert len(response(writes[4], first[4]).prev_kvs) == 2  # type: ignore[attr-defined]
    before = pair.store.current_revision
    assert [await pair.one(*one) for one in keyed] == first
    assert await pair.apply(*keyed) == first
    assert pair.store.current_revision == before


@pytest.mark.parametrize("request_", [PUT, pb.PutRequest(key=b"a", value=b"1", prev_kv=True)])
async def test_repeat_within_one_entry_is_applied_once(pair: Pair, request_: pb.PutRequest) -> None:
    other = pb.PutRequest(key=b"a", value=b"2")
    first, second, third = await pair.apply((request_, "k"), (request_, "k"), (other, "k"))
    assert (second, third, pair.store.current_revision) == (first, KEY_REUSED, 2)


async def test_puts_around_an_acknowledgement_get_receipts_with_their_own_revisions(pair: Pair) -> None:
    await pair.one(FeatureLevel(level=levels.TRANSACTIONS))
    ack = (TaskCompleteManyRequest(is_ack=True), "")
    first = await pair.apply(ack, (PUT, "a"), (PUT, ""), ack, (PUT, "b"), (PUT, "c"))
    assert await pair.apply((PUT, "a"), (PUT, "b"), (PUT, "c")) == [first[1], *first[4:]]


@pytest.mark.parametrize("start", ["one opaque start/", timed_key(START_MS, "")])
async def test_idempotency_keys_with_a_common_prefix_share_a_row_until_it_is_full(pair: Pair, start: str) -> None:
    # The order is reversed, so that a later idempotency key may be a prefix of an earlier one.
    writes = [(PUT, f"{start}{at}") for at in reversed(range(200))]
    first = await pair.apply(*writes[:20]) + await pair.apply(*writes[20:40])
    assert len(pair.rows()) == 1
    first += await pair.apply(*writes[40:])
    assert [result.revision for result in first] == list(range(2, 202))  # type: ignore[union-attr]
    assert max(len(pair.store.get(row) or b"") for row in pair.rows()) < schema.LARGE_BYTES
    assert await pair.apply(*writes) == first
    assert await pair.one(*writes[-1]) == first[-1]
    pair.time_ms += 2 * RETENTION_MS
    await pair.one(PUT)
    assert not pair.rows()


async def test_repeated_put_over_an_expired_key_returns_the_original_revision(pair: Pair) -> None:
    await pair.one(KeysOp(request_put={"key": b"a", "ttl_ms": 1}))
    pair.time_ms += 1
    writes = [(PUT, "first"), (PUT, ""), (PUT, "second")]
    first, _, second = await pair.apply(*writes)
    assert await pair.apply(writes[0], writes[2]) == [first, second] == [AppliedResult(at, b"") for at in (4, 6)]


async def test_a_refusal_by_the_corrupt_alarm_is_not_remembered(pair: Pair) -> None:
    await pair.one(pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.CORRUPT, memberID=1))
    assert await pair.one(PUT, "k") == errors.CORRUPT
    await pair.one(pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, alarm=pb.CORRUPT, memberID=1))
    assert await pair.one(PUT, "k") == AppliedResult(2, b"")


async def test_idempotency_keys_are_scoped_per_user(pair: Pair) -> None:
    revisions = [(await pair.one(PUT, "k", user)).revision for user in ("ann", "bob", "", "ann", "bob", "")]
    assert revisions == [2, 3, 4, 2, 3, 4]


async def test_idempotency_key_has_no_effect_below_its_feature_level(tmp_path: Path) -> None:
    pair = Pair(tmp_path)
    await pair.one(FeatureLevel(level=levels.DELIVERY))
    assert [(await pair.one(PUT, "k")).revision for _ in range(2)] == [2, 3]
    assert not pair.rows()
    pair.first.close()
    pair.other.close()


async def test_refusal_is_remembered_unless_it_is_temporary(pair: Pair) -> None:
    leased = pb.PutRequest(key=b"a", lease=7)
    assert await pair.one(leased, "k") == errors.LEASE_NOT_FOUND
    await pair.one(pb.LeaseGrantRequest(ID=7, TTL=5))
    assert await pair.one(leased, "k") == errors.LEASE_NOT_FOUND
    await pair.one(NO_SPACE)
    assert await pair.one(PUT, "full") == errors.NO_SPACE
    await pair.one(pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, alarm=pb.NOSPACE, memberID=1))
    assert await pair.one(PUT, "full") == AppliedResult(2, b"")


async def test_full_store_serves_repeats_and_accepts_deletes(pair: Pair) -> None:
    first = await pair.one(PUT, "put")
    await pair.one(NO_SPACE)
    assert await pair.one(PUT, "put") == first
    delete = pb.DeleteRangeRequest(key=b"a")
    assert [await pair.one(delete, "delete") for _ in range(2)] == [AppliedResult(3, b"\x10\x01")] * 2


async def test_idempotency_keys_are_kept_for_the_retention_time_and_then_pruned(pair: Pair) -> None:
    pair.time_ms = START_MS + RETENTION_MS - 1  # the end of a generation, when a key is kept for the shortest time
    timed = timed_key(pair.time_ms, "k")
    first = await pair.apply((PUT, timed), (pb.PutRequest(key=b"a", prev_kv=True), "values"), (PUT, "opaque"))
    pair.time_ms += RETENTION_MS
    assert await pair.apply((PUT, timed), (PUT, "opaque")) == [first[0], first[2]]
    pair.time_ms += 1
    assert await pair.one(PUT, timed) == KEY_OUT_OF_TIME
    assert (pair.rows(), pair.store.receipt_bytes, pair.store.current_revision) == ([], 0, 4)
    assert await pair.one(PUT, "opaque") == AppliedResult(5, b"")


async def test_idempotency_key_dated_far_in_the_future_is_refused(pair: Pair) -> None:
    assert await pair.one(PUT, timed_key(START_MS + 2 * RETENTION_MS, "k")) == KEY_OUT_OF_TIME
    assert await pair.one(PUT, timed_key(2**48 - 1, "k")) == KEY_OUT_OF_TIME
    early = timed_key(START_MS + RETENTION_MS, "k")
    first = await pair.one(PUT, early)
    pair.time_ms += 2 * RETENTION_MS
    assert await pair.one(PUT, early) == first == AppliedResult(2, b"")


@pytest.mark.parametrize("read", [get(b"k", b"l", limit=1), get(b"large", b"largf"), get(b"k0", revision=2)])
async def test_repeat_reports_the_applied_revision_if_the_response_was_too_costly_to_keep(
    pair: Pair, read: pb.RequestOp
) -> None:
    await pair.apply(*[(pb.PutRequest(key=b"k%d" % at), "") for at in range(SHARE_KEYS + 1)])
    await pair.apply(*[(pb.PutRequest(key=b"large%d" % at, value=bytes(1 << 20)), "") for at in range(2)])
    request = pb.TxnRequest(success=[pb.RequestOp(request_put=PUT), read])
    first = await pair.one(request, "k")
    assert response(request, first).responses[1].response_range.kvs  # type: ignore[attr-defined]
    repeat = await pair.one(request, "k")
    assert repeat.message.startswith(f"{errors.APPLIED}{first.revision} (its compares succeeded), but its response")
    assert pair.store.current_revision == first.revision


@pytest.mark.parametrize(("write", "count", "key_bytes"), [(txn.increment, 20, 10_000), (txn.put, 40, 1)])
async def test_reads_of_a_txns_own_writes_count_towards_the_response_size(
    pair: Pair, write: Any, count: int, key_bytes: int
) -> None:
    writes = [write(f"{'c' * key_bytes}{at}") for at in range(count)]
    wanted = txn.txn(then=[*writes, *[txn.get("c", prefix=True)] * count, txn.ttl("any")])
    assert not await are_small(pair.store, reads_of(wanted), 2 << 20)


async def test_large_write_to_an_unread_key_does_not_count_towards_the_response_size(pair: Pair) -> None:
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"large", value=bytes(100_000)))
    request = pb.TxnRequest(success=[put, *[get(b"k%d" % at) for at in range(30)]])
    assert await pair.one(request, "k") == await pair.one(request, "k")


async def test_small_responses_are_still_stored_after_large_ones_are_dropped(pair: Pair) -> None:
    await pair.apply((pb.PutRequest(key=b"large", value=bytes(2_000_000)), ""), (PUT, ""))
    large, small = [pb.TxnRequest(success=[get(key)]) for key in (b"large", b"a")]
    writes = [*[(large, f"k{at}") for at in range(6)], (small, "small")]
    await pair.apply(*writes)
    assert [isinstance(one, KvError) for one in await pair.apply(*writes)] == [False] * 4 + [True, True, False]
    assert pair.store.receipt_bytes < RESPONSES_BYTES_MAX // 16


async def test_erasure_removes_values_from_stored_responses(pair: Pair) -> None:
    await pair.one(pb.PutRequest(key=b"a", value=b"secret"))
    delete = pb.DeleteRangeRequest(key=b"a", prev_kv=True)
    erase = HistoryCommand(erase=Erasure(key=b"a"))
    await pair.one(delete, "delete")
    assert any(row.startswith(schema.RECEIPT) for row in rows_with(pair.store.engine, b"secret"))
    erased, repeat = await pair.apply((erase, "erase"), (delete, "delete"))
    assert isinstance(repeat, KvError)
    assert repeat.message.startswith(f"{errors.APPLIED}3, but")
    assert not any(row.startswith(schema.RECEIPT) for row in rows_with(pair.store.engine, b"secret"))
    assert (await pair.one(erase, "erase"), pair.store.erasures) == (erased, 1)
