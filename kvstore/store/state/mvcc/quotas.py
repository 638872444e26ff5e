"""The quotas in the state, and the usage of the prefixes that have one.

A row's key is the byte "u", then "p" or "u" for its kind, and then the prefix or the user's name:

    u p PREFIX -> PrefixQuota    limits and usage
    u u NAME   -> UserQuota      limits

The usage of a prefix is the number of its live keys, and the bytes of these keys and their values. Every change of a
key updates it in the same batch, so it is exact, and it depends neither on history nor on how entries are grouped.

The keys that exist when a quota is set are counted in key order, by several entries (state/quota_commands.py).
Meanwhile, the field `uncounted` is the first key not yet counted. Changes from that key on are ignored, since the
count will see their result.
"""

from collections.abc import Callable, Iterable
from typing import Final, final

from rocksdict import WriteBatch

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.quota_pb2 import PrefixQuota, UserQuota
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.scans import Scan

ROWS: Final = (schema.QUOTA, schema.after(schema.QUOTA))

_PREFIX: Final = schema.QUOTA + b"p"
_USER: Final = schema.QUOTA + b"u"


def prefix_row(prefix: bytes) -> bytes:
    return _PREFIX + prefix


def user_row(user: str) -> bytes:
    return _USER + user.encode()


def stored_bytes(kv: bytes) -> int:
    """Return what an encoded KeyValue adds to the usage of its prefixes."""
    message = KeyValue.FromString(kv)
    return len(message.key) + len(message.value)


def _lengths(prefixes: Iterable[bytes]) -> list[int]:
    return sorted({len(prefix) for prefix in prefixes})


@final
class QuotaTable:
    """The committed quotas. Callers must not modify these protobuf messages."""

    def __init__(self) -> None:
        self.prefixes: dict[bytes, PrefixQuota] = {}
        self.users: dict[str, UserQuota] = {}
        self.lengths: list[int] = []  # the distinct lengths of the prefixes, ascending
        self.refusals: dict[bytes, int] = {}  # writes rejected per prefix since startup, for /metrics
        self.on_change: list[Callable[[], None]] = []  # called when quotas were set or removed; must not raise
        # Returns the subscriptions by queue, and none until `Tasks` sets it. The quota check needs them to recognize
        # writes that drain a subscription (state/draining.py).
        self.subscriptions: Callable[[], dict[str, Subscription]] = dict

    def load(self, scan: Scan) -> None:
        """Read all quotas from a scan of ROWS. Raises DecodeError if a row is corrupt."""
        prefixes: dict[bytes, PrefixQuota] = {}
        users: dict[str, UserQuota] = {}
        for row, value in scan.rest():
            if row.startswith(_PREFIX):
                prefixes[row.removeprefix(_PREFIX)] = PrefixQuota.FromString(value)
            else:
                users[row.removeprefix(_USER).decode()] = UserQuota.FromString(value)
        self.replace(prefixes, users)

    def replace(self, prefixes: dict[bytes, PrefixQuota], users: dict[str, UserQuota]) -> None:
        self.prefixes = prefixes
        self.users = users
        self.lengths = _lengths(prefixes)
        self.refusals = {prefix: self.refusals.get(prefix, 0) for prefix in prefixes}
        for callback in self.on_change:
            callback()


@final
class QuotaChanges:
    """The quotas as a write group sees them. Those in the shared QuotaTable change only when the group commits."""

    def __init__(self, table: QuotaTable) -> None:
        self._table = table
        # Copy on write: these three fields alias the table's until a quota is set or removed.
        self.prefixes = table.prefixes
        self.users = table.users
        self._lengths = table.lengths
        self._edited: dict[bytes, PrefixQuota] = {}  # copies of the quotas that this write group has changed
        # The rows of changed user quotas and of removed prefix quotas. A value of None deletes the row.
        self._rows: dict[bytes, bytes | None] = {}

    def quota(self, prefix: bytes) -> PrefixQuota:
        return self._edited[prefix] if prefix in self._edited else self.prefixes[prefix]

    def edit(self, prefix: bytes) -> PrefixQuota:
        """Return the quota of a prefix as a message that may be modified."""
        quota = self._edited.get(prefix)
        if quota is None:
            quota = PrefixQuota()
            self._edited[prefix] = quota
            quota.CopyFrom(self.prefixes[prefix])
        return quota

    def covering(self, key: bytes) -> list[bytes]:
        """Return the prefixes of `key` for which a quota is set, shortest first."""
        prefixes = []
        for length in self._lengths:
            if length <= len(key) and key[:length] in self.prefixes:
                prefixes.append(key[:length])
        return prefixes

    # Usage

    def put(self, key: bytes, value: bytes, prev: bytes | None) -> None:
        """Count a put. `prev` is the KeyValue that it replaces."""
        prefixes = self.covering(key)
        if not prefixes:
            return
        size = len(key) + len(value)
        if prev is None:
            self._add(prefixes, key, added_keys=1, added_bytes=size)
        else:
            self._add(prefixes, key, added_keys=0, added_bytes=size - stored_bytes(prev))

    def delete(self, key: bytes, prev: bytes) -> None:
        prefixes = self.covering(key)
        if prefixes:
            self._add(prefixes, key, added_keys=-1, added_bytes=-stored_bytes(prev))

    def _add(self, prefixes: list[bytes], key: bytes, added_keys: int, added_bytes: int) -> None:
        if not (added_keys or added_bytes):
            return
        for prefix in prefixes:
            quota = self.edit(prefix)
            awaits_count = quota.HasField("uncounted") and key >= quota.uncounted
            if not awaits_count:
                # Stop at 0: the fields are unsigned, and a corrupt row must not make apply fail.
                quota.used_keys = max(0, quota.used_keys + added_keys)
                quota.used_bytes = max(0, quota.used_bytes + added_bytes)

    def count_refusal(self, prefix: bytes) -> None:
        """Count a rejected write. This is a metric and not state, so it does not wait for the commit."""
        self._table.refusals[prefix] = self._table.refusals.get(prefix, 0) + 1

    # Setting and removing

    def add_prefix(self, prefix: bytes) -> None:
        """Add a quota without limits. The existing keys under the prefix still have to be counted."""
        self.prefixes = self.prefixes | {prefix: PrefixQuota(prefix=prefix, uncounted=prefix)}
        self._lengths = _lengths(self.prefixes)
        self.edit(prefix)  # marks the quota as changed, so that the commit writes its row

    def remove_prefix(self, prefix: bytes) -> None:
        self.prefixes = {other: quota for other, quota in self.prefixes.items() if other != prefix}
        self._lengths = _lengths(self.prefixes)
        self._edited.pop(prefix, None)
        self._rows[prefix_row(prefix)] = None

    def set_user(self, quota: UserQuota) -> None:
        self.users = self.users | {quota.user: quota}
        self._rows[user_row(quota.user)] = quota.SerializeToString(deterministic=True)

    def remove_user(self, user: str) -> None:
        self.users = {other: quota for other, quota in self.users.items() if other != user}
        self._rows[user_row(user)] = None

    # Committing

    def write(self, batch: WriteBatch) -> None:
        for row, value in self._rows.items():
            if value is None:
                batch.delete(row)
            else:
                batch.put(row, value)
        # Write the prefix quotas after the removals, since a prefix may have been removed and added again.
        for prefix, quota in self._edited.items():
            batch.put(prefix_row(prefix), quota.SerializeToString(deterministic=True))

    def committed(self) -> None:
        """Update the shared QuotaTable. Call this once the batch is written."""
        table = self._table
        were_quotas_set_or_removed = self.prefixes is not table.prefixes or self.users is not table.users
        if were_quotas_set_or_removed:
            self.prefixes.update(self._edited)
            table.replace(self.prefixes, self.users)
        else:
            table.prefixes.update(self._edited)
