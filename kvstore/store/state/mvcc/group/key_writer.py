"""KeyWriter: puts and deletes keys. A request makes its changes, and `end_request` turns them into one revision.

Each change updates `latest` (the current KeyValues), `history`, the leases, the sizes and quotas, and the events for
watchers. A `kv` is an encoded KeyValue, and `sub` is the position of a change within its revision. `prev` is the
`kv` that a change replaces. A `kv` of at least `large_bytes` is stored only in its event, to which `latest` points.

A *big delete* has too many keys to hold in memory. Instead of `delete_many`, its caller (../deletes.py) uses:

    1. `account_for_deletions` and then `history.add_deletions`, for each chunk of keys
    2. `finish_big_delete` for a range, or `finish_big_revoke` for a lease, which removes all keys at once
"""

from typing import Final

from kvstore.common import levels
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import decoded, delete_event, key_value, leases_of, put_event
from kvstore.store.state.mvcc.events import AppliedEvent, RevisionEvents
from kvstore.store.state.mvcc.group.history_batch import HistoryBatch
from kvstore.store.state.mvcc.group.reader import UncommittedReader
from kvstore.store.state.mvcc.group.ttl_records import TtlRecordWriter
from kvstore.store.state.mvcc.leases import lease_of
from kvstore.store.state.mvcc.live import KEY_BYTES
from kvstore.store.state.mvcc.quotas import QuotaChanges
from kvstore.store.state.mvcc.reader import NOTHING_EXPIRED
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.ttls import MILLISECOND, deadline_in
from raft.varint import varint

EVENTS_BYTES_MAX: Final = 32 << 20  # if the events are larger, watchers read them from the store instead
_FIRST_VERSION: Final = 1
_NO_LEASE: Final = 0


class KeyWriter(UncommittedReader):
    """Changes the `latest`, `leases` and `ttls` through which its base class reads.

    It also maintains these attributes of the base class:

        current_revision   the revision of the last finished request; the current request writes at the next one
        latest_revision    that next revision if the current request has changed a key, or else `current_revision`
        request_changes    the number of changes that the current request has made
        ended              the leases whose keys a big revoke has hidden, each with the revision of the revoke

    Keys with a deadline up to the time `_expired_until` have expired. If it is NOTHING_EXPIRED, no TTL needs checking.
    """

    def __init__(self, store: MvccStore, emit_events: bool) -> None:
        super().__init__(store)
        self.feature_level = store.feature_level
        self.revision_varint = b""  # the encoded revision of the last request that changed something
        self._next_revision_varint = varint(self.current_revision + 1)  # the revision that the next change gets
        self.history = HistoryBatch(store)
        self.ttl_records = TtlRecordWriter(store)
        self.quotas = QuotaChanges(store.quotas) if store.quotas.prefixes else None  # None if no prefix has a quota
        self._live_bytes = store.live.keys  # the size of all that exists now, as the storage quota counts it
        self.events: list[RevisionEvents] = []  # so that watchers get them without a read of the store
        self._emits_events = emit_events
        self._event_bytes = 0

        # The current request.
        self.user = ""
        self._has_big_delete = False
        self._request_events: list[AppliedEvent] = []
        self._kvs_before_request: dict[bytes, bytes | None] = {}  # of the keys in `_request_events`

    def end_request(self) -> bool:
        """Group all changes since the last call into one revision. Return whether there were any."""
        if not self.request_changes:
            return False
        self.current_revision += 1
        if self._emits_events:
            # The events of a big delete are not collected, so its revision is marked as only stored.
            events = [] if self._has_big_delete else self._request_events
            self.events.append(RevisionEvents(self.current_revision, events, self._has_big_delete))
            self._request_events = []
            self._kvs_before_request = {}
        self.request_changes = 0
        self._has_big_delete = False
        self.revision_varint = self._next_revision_varint
        self._next_revision_varint = varint(self.current_revision + 1)
        return True

    def skip_to(self, revision: int) -> None:
        """Advance the revision without a change."""
        self.current_revision = revision
        self._next_revision_varint = varint(revision + 1)

    # Puts

    def put(self, key: bytes, value: bytes, lease: int, prev: bytes | None) -> None:
        """Put a key. `prev` is what get_latest(key) returns now."""
        revision_varint = self._next_revision_varint
        if prev is None:
            kv = key_value(key, revision_varint, revision_varint, _FIRST_VERSION, value, lease)
            self.latest.created_keys.append(key)
            self._live_bytes += len(kv) + KEY_BYTES
        else:
            prev_parsed = KeyValue.FromString(prev)
            kv = key_value(
                key, varint(prev_parsed.create_revision), revision_varint, prev_parsed.version + 1, value, lease
            )
            self._live_bytes += len(kv) - len(prev)
            if prev_parsed.lease and prev_parsed.lease != lease:
                self.leases.unbind(prev_parsed.lease, key)
        if lease:
            self.leases.bind(lease, key)
        if self.quotas is not None:
            self.quotas.put(key, value, prev)

        event = put_event(kv)
        revision = self.current_revision + 1
        sub = self.request_changes
        self.history.buffered_versions.append(schema.version_key(key, revision, sub))
        row = schema.event_row(revision, sub)
        self.history.batch.put(row, event)
        if len(kv) >= self.latest.large_bytes:
            self.latest.large_event_rows[key] = row
        self.latest.set(key, kv)

        if self._emits_events:
            self._add_event(key, event, is_delete=False, prev=prev)
        self.request_changes = sub + 1

    def put_plain(self, key: bytes, value: bytes, parsed: KeyValue | None = None) -> int:
        """Apply a request that is one put without a lease, and return its revision.

        This is the hottest path, so it inlines `get_latest`, `put` and `end_request`.
        parsed: the key's current KeyValue, if the caller has it. Parsing it again would copy the value.
        """
        overlay = self.latest.overlay
        prev = overlay[key] if key in overlay else self._get_stored(key)
        may_have_expired = self._expired_until != NOTHING_EXPIRED and prev is not None
        if may_have_expired and self.delete_expired([key]):
            prev = None

        # Build the KeyValue, as in `put`.
        revision_varint = self._next_revision_varint
        revision = self.current_revision + 1
        if prev is None:
            kv = key_value(key, revision_varint, revision_varint, _FIRST_VERSION, value, _NO_LEASE)
            self.latest.created_keys.append(key)
            self._live_bytes += len(kv) + KEY_BYTES
        else:
            prev_parsed = KeyValue.FromString(prev) if parsed is None else parsed
            kv = key_value(
                key, varint(prev_parsed.create_revision), revision_varint, prev_parsed.version + 1, value, _NO_LEASE
            )
            self._live_bytes += len(kv) - len(prev)
            if prev_parsed.lease:
                self.leases.unbind(prev_parsed.lease, key)
        if self.quotas is not None:
            self.quotas.put(key, value, prev)

        # Store it as the revision's only change.
        event = put_event(kv)
        self.history.buffered_versions.append(schema.version_key(key, revision, sub=0))
        row = schema.event_row(revision, sub=0)
        self.history.batch.put(row, event)
        if len(kv) >= self.latest.large_bytes:
            self.latest.large_event_rows[key] = row
        if self.latest.sorted_keys is None:  # there is no sorted copy to update, so save the call
            overlay[key] = kv
        else:
            self.latest.set(key, kv)

        if self._emits_events:
            # A single event needs no collecting. False means that it is not a deletion.
            self.events.append(RevisionEvents(revision, [AppliedEvent(key, event, False, prev)]))
            # The size of the log entries bounds that of new values, so only large previous values need counting.
            if prev is not None and len(prev) >= self.latest.large_bytes:
                self._event_bytes += len(prev)
                if self._event_bytes > EVENTS_BYTES_MAX:
                    self._drop_events()

        # Finish the revision, as in `end_request`.
        self.current_revision = revision
        self.revision_varint = revision_varint
        self._next_revision_varint = varint(revision + 1)
        return revision

    def set_ttl(self, key: bytes, deadline: int, kept: bool) -> None:
        """Set the deadline of a key that was just put. `kept` is True if the put preserved an existing deadline."""
        if self.feature_level >= levels.TRANSACTIONS:
            kept_ttl = self.ttls.get(key) if kept else None
            user = self.user
            if kept_ttl is not None:
                # A preserved TTL still belongs to the user who set it.
                _, user = self.ttl_records.current(key, kept_ttl)
            ttl_ms = max((deadline - self.entry_time) // MILLISECOND, 1)
            self.ttl_records.add_put(key, self.latest_revision, ttl_ms, user)
        self.ttls.set(key, deadline, self.latest_revision)

    # Deletes

    def delete(self, key: bytes, prev: bytes) -> None:
        """Delete one live key, whose encoded KeyValue is `prev`."""
        if self._expired_until != NOTHING_EXPIRED:
            self._record_expiries([key], [prev])
        event = delete_event(key, self._next_revision_varint)
        revision = self.current_revision + 1
        sub = self.request_changes
        self.history.batch.put(schema.version_key(key, revision, sub), schema.TOMBSTONE)
        self.history.batch.put(schema.event_row(revision, sub), event)
        self.request_changes = sub + 1

        self._live_bytes -= len(prev) + KEY_BYTES
        if self.quotas is not None:
            self.quotas.delete(key, prev)
        self.latest.set(key, None)
        self.latest.deleted_keys.append(key)
        self.latest.deleted_bytes += len(prev)

        lease = lease_of(prev)
        if lease:
            self.leases.unbind(lease, key)
        if self._emits_events:
            self._add_event(key, event, is_delete=True, prev=prev)

    def delete_many(self, keys: list[bytes], kvs: list[bytes]) -> None:
        """Like `delete` for each key, but faster."""
        first_sub = self.account_for_deletions(keys, kvs)
        events = self.history.add_deletions(keys, self.current_revision + 1, first_sub)
        for key in keys:
            self.latest.set(key, None)
        self.latest.deleted_keys += keys
        self.latest.deleted_bytes += sum(map(len, kvs))
        if leases_of(kvs):  # a fast test that avoids parsing each KeyValue
            for key, message in zip(keys, decoded(kvs), strict=True):
                if lease := message.lease:
                    self.leases.unbind(lease, key)
        if self._emits_events:
            for position, key in enumerate(keys):
                self._add_event(key, events[position], is_delete=True, prev=kvs[position])

    def delete_expired(self, keys: list[bytes]) -> bool:
        """Delete those of the keys that have expired, before a request puts them. Returns whether there were any.

        The deletions get their own revision, because a mirror replays each revision as a txn, and a txn cannot change a
        key twice.
        """
        if self._expired_until != NOTHING_EXPIRED:
            for key in keys:
                stored_ttl = self.ttls.get(key)
                kv = None if stored_ttl is None else self.get_latest(key)
                if kv is not None and deadline_in(stored_ttl, kv) <= self._expired_until:
                    self.delete(key, kv)
                    self.ttls.remove(key, stored_ttl)
        return self.end_request()

    def account_for_deletions(self, keys: list[bytes], kvs: list[bytes]) -> int:
        """Update the sizes and quotas for these deletions, and assign their subs. Returns the first sub."""
        if self._expired_until != NOTHING_EXPIRED:
            self._record_expiries(keys, kvs)
        self._live_bytes -= sum(map(len, kvs)) + KEY_BYTES * len(kvs)
        if self.quotas is not None:
            for key, kv in zip(keys, kvs, strict=True):
                self.quotas.delete(key, kv)
        first_sub = self.request_changes
        self.request_changes += len(keys)
        return first_sub

    def _record_expiries(self, keys: list[bytes], kvs: list[bytes]) -> None:
        """Write an expiry record for each deleted key whose TTL had expired, regardless of which request deleted it."""
        if not keys or self.feature_level < levels.TRANSACTIONS:
            return
        for key, kv, stored_ttl in zip(keys, kvs, self.ttls.get_many(keys), strict=True):
            if stored_ttl is not None and deadline_in(stored_ttl, kv) <= self._expired_until:
                self.ttl_records.add_expiry(self.history.batch, key, self.current_revision + 1, stored_ttl)

    def finish_big_delete(self, low: bytes, high: bytes | None) -> None:
        self._has_big_delete = True
        self.latest.clear(low, high)

    def finish_big_revoke(self, lease: int) -> None:
        """Make readers skip the lease's keys. Their rows are removed in the background."""
        has_deleted_keys = self.request_changes > 0
        self._has_big_delete = has_deleted_keys
        # A revoke without keys creates no revision, so use `latest_revision` and not the next one. The next revision
        # could attach keys to a new lease with the same ID, and those keys must stay visible.
        self.ended = self.ended | {lease: self.latest_revision}  # a copy, since the store shares the old dict

    # Events for watchers

    def _add_event(self, key: bytes, event: bytes, is_delete: bool, prev: bytes | None) -> None:
        # A delete event's prev_kv comes from the previous revision, even if this request has already put the key.
        before = self._kvs_before_request.setdefault(key, prev)
        self._request_events.append(AppliedEvent(key, event, is_delete, before if is_delete else prev))
        self._event_bytes += len(event) + len(prev or b"")
        if self._event_bytes > EVENTS_BYTES_MAX:
            self._drop_events()

    def _drop_events(self) -> None:
        """Drop all events, and collect no more."""
        self._emits_events = False
        self.events.clear()
        self._request_events = []
        self._kvs_before_request = {}
