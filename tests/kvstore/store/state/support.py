"""Entries, sinks and whole-state hashes for tests of the replicated state."""

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import final

from google.protobuf.message import Message

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import ClusterVersion, FeatureLevel, HistoryCommand, LeaseCheckpoints, LeaseRevoke
from kvstore.pb.keys_pb2 import KeysExpiry, KeysOp
from kvstore.pb.quota_pb2 import QuotaCommand
from kvstore.pb.tasks_pb2 import TaskCommand, TaskCompleteManyRequest
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.state.applier import AppliedResult, Applier, LogEntry, Result
from kvstore.store.state.command import Op, encode_batch, encode_request
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.events import RevisionEvents
from kvstore.store.state.mvcc.latest import hides
from kvstore.store.state.mvcc.leases import lease_of
from kvstore.store.state.mvcc.live import KEY_BYTES, LEASE_BYTES
from kvstore.store.state.mvcc.scans import LARGE, large_kv
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from kvstore.store.state.mvcc.ttls import ttl_bytes, ttl_rows

MEMBER = 7
OPS: dict[type[Message], Op] = {
    pb.PutRequest: Op.PUT,
    pb.DeleteRangeRequest: Op.DELETE_RANGE,
    pb.TxnRequest: Op.TXN,
    pb.CompactionRequest: Op.COMPACTION,
    pb.LeaseGrantRequest: Op.LEASE_GRANT,
    pb.LeaseRevokeRequest: Op.LEASE_REVOKE,
    LeaseRevoke: Op.LEASE_REVOKE,
    LeaseCheckpoints: Op.LEASE_CHECKPOINT,
    pb.AlarmRequest: Op.ALARM,
    pb.DowngradeRequest: Op.DOWNGRADE,
    ClusterVersion: Op.CLUSTER_VERSION,
    FeatureLevel: Op.FEATURE_LEVEL,
    TaskCommand: Op.TASK,
    TaskCompleteManyRequest: Op.ACK,
    HistoryCommand: Op.HISTORY,
    KeysOp: Op.KEYS,
    KeysExpiry: Op.KEYS_EXPIRY,
    QuotaCommand: Op.QUOTA,
}
RESPONSES: dict[type[Message], type[Message]] = {
    pb.PutRequest: pb.PutResponse,
    pb.DeleteRangeRequest: pb.DeleteRangeResponse,
    pb.TxnRequest: pb.TxnResponse,
    pb.CompactionRequest: pb.CompactionResponse,
    pb.LeaseGrantRequest: pb.LeaseGrantResponse,
    pb.LeaseRevokeRequest: pb.LeaseRevokeResponse,
    pb.AlarmRequest: pb.AlarmResponse,
    pb.DowngradeRequest: pb.DowngradeResponse,
}


@final
class Entry:
    def __init__(self, index: int, data: bytes, term: int = 1, kind: int = 0) -> None:
        self.index = index
        self.term = term
        self.data = data
        self.kind = kind


@final
class Sinks:
    watched = True

    def __init__(self) -> None:
        self.revisions: list[RevisionEvents] = []
        self.answers: dict[int, Result] = {}
        self.index = 0

    def members(self) -> None:
        pass

    def events(self, batch: list[RevisionEvents]) -> None:
        self.revisions += batch

    def results(self, results: list[tuple[int, Result]]) -> None:
        for sequence, result in results:
            assert sequence not in self.answers or self.answers[sequence] is not None
            self.answers[sequence] = result

    def applied(self, index: int, term: int) -> None:
        self.index = index


def entry(
    index: int, first_sequence: int, requests: Sequence[Message], member: int = MEMBER, boot: int = 1, time: int = 0
) -> Entry:
    wrapped = [
        encode_request(OPS[type(request)], request.SerializeToString(), member, boot, first_sequence + at)
        for at, request in enumerate(requests)
    ]
    return Entry(index, encode_batch(time or 1000 + index, wrapped))


@final
class State:
    """A store with its applier."""

    def __init__(self, path: Path, member: int = MEMBER, options: StoreOptions | None = None) -> None:
        self.store = MvccStore.open(path, options)
        self.sinks = Sinks()
        self.applier = Applier(self.store, Tasks(self.store), member, 1, self.sinks)
        self.sequence = 0
        self.time = 0  # the time of the next entries in nanoseconds; if 0, each entry is slightly later than the last

    async def apply(self, *requests: Message) -> list[Result]:
        """Apply the requests in one entry, and return their results."""
        first = self.sequence + 1
        self.sequence += len(requests)
        await self.feed([entry(self.store.applied_index + 1, first, requests, time=self.time)])
        return [self.sinks.answers[first + at] for at in range(len(requests))]

    async def feed(self, entries: Sequence[Entry]) -> None:
        given: list[LogEntry] = list(entries)
        await self.applier.apply(given)

    async def put(self, key: bytes, value: bytes = b"v") -> int:
        (result,) = await self.apply(pb.PutRequest(key=key, value=value))
        assert isinstance(result, AppliedResult)
        return result.revision

    async def delete(self, key: bytes, range_end: bytes = b"") -> int:
        (result,) = await self.apply(pb.DeleteRangeRequest(key=key, range_end=range_end))
        assert isinstance(result, AppliedResult)
        return result.revision

    async def forget(self, revision: int) -> None:
        """Compact to `revision`, and also prune the history before it."""
        await self.apply(pb.CompactionRequest(revision=revision), HistoryCommand(forget=revision))

    def close(self) -> None:
        self.store.close()


def response(request: Message, result: Result) -> Message:
    """Return the complete response, parsed as a client would parse it."""
    assert isinstance(result, AppliedResult), result
    message = RESPONSES[type(request)].FromString(result.body)
    message.header.revision = result.revision  # type: ignore[attr-defined]
    return message


# Each member has its own format, and its own progress of background work.
LOCAL_ROWS = (schema.META_COMPACTED, schema.META_PRUNED, schema.META_HORIZON, schema.META_FORMAT, schema.META_SCRUBBED)


def state_hash(store: MvccStore) -> str:
    """Hash the state that all members must agree on: the visible rows, except those that compaction may have
    removed.
    """
    digest = hashlib.sha256()
    settled = b""
    scan = store.engine.scan(b"\0", b"\xff")
    while rows := scan.rows(1000):
        for key, value in rows:
            if key in LOCAL_ROWS or key.startswith(schema.META_LIVE):
                continue
            if key.startswith(schema.META_ENDED):
                continue
            if key[:1] == schema.LATEST and hides(store.ended, _whole(store, value)):
                continue
            if key[:1] == schema.LEASED and not _binds(store, key):
                assert schema.lease_id_in(key[:9]) in store.ended, "only a stale lease may have stale bindings"
                continue
            if key[:1] in (schema.EVENT, schema.RECORD, schema.TTL_RECORD):
                revision = int.from_bytes(key[1:9])
                if revision > store.current_revision or revision < store.first_revision:
                    continue
            if key[:1] == schema.VERSION:
                prefix, revision, _ = schema.split_version(key)
                if revision > store.current_revision or prefix == settled:
                    continue
                if revision <= store.compact_revision:
                    settled = prefix
                    if value == schema.TOMBSTONE:
                        continue
            shown = _whole(store, value) if key[:1] == schema.LATEST else value
            digest.update(b"%d %b %d %b" % (len(key), key, len(shown), shown))
    return digest.hexdigest()


def _whole(store: MvccStore, kv: bytes) -> bytes:
    return large_kv(store.engine, kv) if kv[0] == LARGE else kv


def _binds(store: MvccStore, row: bytes) -> bool:
    """Return whether the key in this lease index row is still attached to the row's lease."""
    kv = store.get_latest(row[9:])
    return kv is not None and schema.leased_row(lease_of(kv), row[9:]) == row


def live_bytes(store: MvccStore) -> int:
    """Recompute LiveBytes.keys from the rows."""
    total = sum(
        len(kv) + KEY_BYTES
        for _, kv in store.engine.scan(*schema.latest_rows(b"", None)).rest()
        if not hides(store.ended, kv)
    )
    total += sum(ttl_bytes(row[1:]) for row, _ in store.engine.scan(*ttl_rows(b"", None)).rest())
    return total + LEASE_BYTES * len(store.engine.scan(schema.LEASE, schema.after(schema.LEASE)).rest())
