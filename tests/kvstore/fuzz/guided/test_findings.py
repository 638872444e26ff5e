"""Regression tests for inputs that broke a parser. Each input goes through its fuzz target's own checks."""

import pytest

from kvstore.operations.backup.etcd import schema
from kvstore.pb.tasks_pb2 import LedgerTotals
from kvstore.rpc.http2.hpack import encode
from kvstore.rpc.http2.key_header import IDEMPOTENCY_HEADER
from raft.pb.peer_pb2 import MessageBatch
from raft.storage.record import RecordType
from tests.kvstore.fuzz.guided.support import CUT
from tests.kvstore.fuzz.guided.targets import backup, gateway_json, hpack, http1, protobuf, raft_log, snapshot
from tests.kvstore.fuzz.guided.targets.http1 import UPGRADE, head
from tests.kvstore.fuzz.guided.targets.raft_log import NEW_FILE, PIECE

CHUNKED = b"transfer-encoding: chunked"
HTTP1 = {
    "a subprotocol that is not ASCII": head(b"GET /v3/watch", UPGRADE + b"\xb9"),
    "a host that is not IDNA": head(b"GET /v3/watch", UPGRADE).replace(b"a:1", b"\xff"),
    "a WebSocket closes within its first request": head(b"GET /v3/watch", UPGRADE)
    + CUT
    + b"\x81\x81abcd\x1a\x88\x80abcd",
    "an invalid chunk before the response": head(b"POST /x", CHUNKED) + b"x\r\n",
    "an invalid chunk after the response": head(b"POST /x", CHUNKED) + CUT + b"x\r\n",
    "an invalid chunk in a stream": head(b"POST /v3/watch", CHUNKED) + b"2\r\n{}\r\n" + CUT + b"x\r\n",
    "an invalid chunk of HEAD": head(b"HEAD /x", CHUNKED) + b"x\r\n",
    "a name too long for a file": head(b"GET /ui/" + b"a" * 300 + b".js"),
}


@pytest.mark.parametrize("name", HTTP1)
def test_malformed_http1_request_causes_no_internal_error(name: str) -> None:
    http1.check(HTTP1[name])


def test_vitals_of_release_0_4_are_no_finding() -> None:
    message = {"to": 1, "sender": 2, "heartbeat_response": {"vitals": {"applied": 4, "save_ms": 5}}}
    assert protobuf.check(MessageBatch(messages=[message]).SerializeToString())


def test_json_error_can_quote_a_lone_surrogate() -> None:
    kind = next(at for at, kind in enumerate(gateway_json.KINDS) if "rate" in kind.DESCRIPTOR.fields_by_name)
    assert not gateway_json.check(bytes([kind]) + b'{"rate": "1e4\\ud800"}')


def test_header_value_that_resembles_an_idempotency_key_is_decoded_correctly() -> None:
    assert hpack.check(
        CUT.join(
            encode([(IDEMPOTENCY_HEADER, b"k"), (b"a", encode([(IDEMPOTENCY_HEADER, key)]))]) for key in (b"k", b"c")
        )
    )


@pytest.mark.parametrize(
    ("old", "new"),
    [(b'"time_ns": ', b'"time_ns": 99999999'), (b'"m"', b'"\\ud800"'), (b'"m"', b"[" * 100_000)],
    ids=["time", "surrogate", "nesting"],
)
def test_backup_with_an_invalid_header_is_rejected(old: bytes, new: bytes) -> None:
    assert not backup.check(backup.seeds()[0].replace(old, new))


def test_shipped_log_entry_of_an_unknown_kind_is_rejected() -> None:
    assert not backup.check(backup.seeds()[-1].replace(b"\1\2\0\0\0\5hello", b"\1\x09\0\0\0\5hello"))


def test_snapshot_with_an_empty_revision_row_is_rejected() -> None:
    row = schema.revision_row(5, 0)
    assert not snapshot.check(bytes([snapshot.BUCKETS.index(schema.KEY), len(row)]) + row)


@pytest.mark.parametrize("bucket", [schema.KEY, schema.META], ids=["change", "compaction"])
def test_snapshot_at_the_maximum_revision_is_rejected(bucket: bytes) -> None:
    last = schema.revision_row(schema.NUMBER_MAX, 0)
    row, value = (last + b"t", b"\n\1k") if bucket == schema.KEY else (schema.SCHEDULED_COMPACTION, last)
    assert not snapshot.check(bytes([snapshot.BUCKETS.index(bucket), len(row)]) + row + value)


@pytest.mark.parametrize("size", [1, 2**62])
def test_restore_corrects_a_wrong_total_size_of_tasks(size: int) -> None:
    totals = bytes([snapshot.BUCKETS.index(schema.TASKS), 1]) + b"n" + LedgerTotals(bytes=size).SerializeToString()
    assert snapshot.check(snapshot.seeds()[-1] + CUT + totals)


def test_snapshot_with_a_task_whose_worker_is_missing_is_rejected() -> None:
    worker = bytes([snapshot.BUCKETS.index(schema.TASKS), 9]) + b"o"
    assert not snapshot.check(snapshot.seeds()[-1].replace(worker, worker[:-1] + b"p"))


@pytest.mark.parametrize(
    "record",
    [
        PIECE.pack(0, RecordType.STATE, 0, 1, 1),
        PIECE.pack(0, RecordType.COMPACT, 0, 1, 1),
        PIECE.pack(0, RecordType.ENTRY, 0, 2**62, 1),
        PIECE.pack(0, 99, 0, 1, 1),
        PIECE.pack(0, RecordType.TRUNCATE, 0, 0, 0),
        PIECE.pack(NEW_FILE, RecordType.SEGMENT, 0, 2**62, 1) + b"\2".ljust(60, b"\0"),
    ],
    ids=["no vote", "no configuration", "gap", "unknown type", "truncated before the start", "gap between segments"],
)
def test_impossible_log_record_with_a_valid_checksum_is_rejected(record: bytes) -> None:
    assert not raft_log.check(raft_log.seeds()[0] + CUT + record)
