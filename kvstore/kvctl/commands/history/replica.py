"""Rebuilds the store from its changes alone, in an SQLite file.

If history has been pruned, the rebuild starts from the oldest retained state. The file is on disk, so the store need
not fit in memory. Each change must follow from the key's previous change, for example version 5 from version 4. This
detects a missing change.
"""

import hashlib
import os
import sqlite3
import warnings
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, final

from kvstore.client.types import Change, KeyValue
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.kvctl.changes import EMPTY_STORE_REVISION
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import quote

if TYPE_CHECKING:
    from kvstore.client import Client

_CREATE_KEYS_TABLE: Final = """CREATE TABLE keys (
    key BLOB PRIMARY KEY, value BLOB, create_revision INTEGER, mod_revision INTEGER, version INTEGER, lease INTEGER
) WITHOUT ROWID"""
_ALL_KEYS: Final = b""  # the prefix that every key has
_BATCH_CHANGES: Final = 1000  # changes per SQLite transaction


class Row(NamedTuple):
    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


def row_of(kv: KeyValue) -> Row:
    return Row(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


@final
class Digest:
    """A SHA-256 digest of keys in sorted order, including their values and metadata."""

    def __init__(self) -> None:
        self._sha256 = hashlib.sha256()
        self.count = 0

    def add(self, row: Row) -> None:
        numbers = (len(row.key), len(row.value), row.create_revision, row.mod_revision, row.version, row.lease)
        self._sha256.update(repr(numbers).encode() + row.key + row.value)
        self.count += 1

    def __str__(self) -> str:
        return self._sha256.hexdigest()


@contextmanager
def new_replica(path: Path) -> Iterator[Replica]:
    """Create the SQLite file, readable only by its owner. Raises OSError if it exists."""
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
    try:
        with closing(sqlite3.connect(path, isolation_level=None)) as database:
            # An incomplete file is removed, so crash safety is not needed.
            database.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
            database.execute(_CREATE_KEYS_TABLE)
            yield Replica(database)
    except BaseException:
        path.unlink()
        raise


class _StartRevisions(NamedTuple):
    """The revisions at which the rebuild copies the keys, before it replays the later changes.

    There are two, because a topic's limits can prune its messages further than the history of other keys. Suppose that
    the history begins at revision 100, but a topic has lost its changes before 500. Then ordinary keys are copied at
    100 and replayed from 101, and the keys of topics are copied at 500 and replayed from 501.
    """

    ordinary_keys: int
    topic_keys: int  # never earlier than `ordinary_keys`

    def of_key(self, key: bytes) -> int:
        return self.topic_keys if key.startswith(TOPIC_KEYS) else self.ordinary_keys

    def needs_replay(self, change: Change) -> bool:
        return change.revision > self.of_key(change.event.kv.key)


async def _find_start_revisions(client: Client, target_revision: int) -> _StartRevisions | None:
    """Return the revisions at which to copy the keys, or None if the rebuild can start from the empty store."""
    retention = await client.history_retention()

    # Topics are pruned furthest, so their history is complete only from where that of all keys is.
    all_keys_retained_from = retention.whole_revision
    topics_start = min(all_keys_retained_from, target_revision)
    if topics_start == EMPTY_STORE_REVISION:
        return None

    history_start = await _history_start(client, retention.first_revision)
    ordinary_start = topics_start if history_start is None else min(history_start, topics_start)
    return _StartRevisions(ordinary_start, topics_start)


async def _history_start(client: Client, first_retained_revision: int) -> int | None:
    """Return the oldest revision from which changes can be replayed, or None if the history has no changes."""
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # the client warns that older ones are pruned
        oldest_changes = [change async for change in client.history(limit=1)]
    if not oldest_changes:
        return None
    return max(oldest_changes[-1].revision, first_retained_revision)


@final
class Replica:
    """A copy of the store's keys in an SQLite database, which is built by replaying changes."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self.change_count = 0  # the number of changes that have been replayed
        self.has_erased = False  # whether a value was empty because it had been erased

    async def rebuild(self, client: Client, revision: int) -> None:
        """Rebuild the keys as of `revision`. Raises Failure if a change does not follow from the previous ones."""
        starts = await _find_start_revisions(client, revision)
        if starts is None:
            await self.replay(client.history(to_revision=revision))
            return

        await self._copy_start_state(client, starts)
        if starts.ordinary_keys < revision:
            await self._replay_after(client, starts, revision)

    async def _copy_start_state(self, client: Client, starts: _StartRevisions) -> None:
        self._database.execute("BEGIN")
        await self._copy_keys(client, _ALL_KEYS, starts.ordinary_keys, starts)
        if starts.topic_keys > starts.ordinary_keys:
            await self._copy_keys(client, TOPIC_KEYS, starts.topic_keys, starts)
        self._database.execute("COMMIT")

    async def _replay_after(self, client: Client, starts: _StartRevisions, revision: int) -> None:
        """Replay the changes up to `revision` that the copied keys do not reflect yet."""
        changes = client.history(from_revision=starts.ordinary_keys + 1, to_revision=revision)
        # The client warns that some messages were pruned. They are not needed, because the keys of topics were
        # copied at a later revision.
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            await self.replay(change async for change in changes if starts.needs_replay(change))

    async def _copy_keys(self, client: Client, prefix: bytes, revision: int, starts: _StartRevisions) -> None:
        """Insert the keys under the prefix as they were at `revision`, if that is their start revision."""
        # The client warns if topics are incomplete at this revision. That is harmless, because their keys are then
        # skipped here and copied at `starts.topic_keys`.
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            kvs = await client.state_at(prefix, prefix=True, revision=revision, partial=True)
        async for kv in kvs:
            is_copied_later = starts.of_key(kv.key) > revision  # only a topic's key can be
            if not is_copied_later:
                self.has_erased |= kv.erased
                self._database.execute("INSERT INTO keys VALUES (?, ?, ?, ?, ?, ?)", row_of(kv))

    async def replay(self, changes: AsyncIterator[Change]) -> None:
        """Apply `changes`, which must cover all keys. Raises Failure if a change does not follow from earlier ones."""
        batch: list[Change] = []
        async for change in changes:
            batch.append(change)
            if len(batch) == _BATCH_CHANGES:
                self._apply_batch(batch)
                batch = []
        self._apply_batch(batch)

    def _read_row(self, key: bytes) -> Row | None:
        columns = self._database.execute("SELECT * FROM keys WHERE key = ?", (key,)).fetchone()
        return None if columns is None else Row(*columns)

    def _apply_batch(self, batch: list[Change]) -> None:
        """Check that each change follows from the key's previous one, and write the batch in one transaction."""
        self.change_count += len(batch)
        self.has_erased |= any(change.event.kv.erased for change in batch)
        rows: dict[bytes, Row | None] = {}  # each key's newest row; None if the key does not exist
        for change in batch:
            kv = change.event.kv
            if kv.key not in rows:
                rows[kv.key] = self._read_row(kv.key)
            _check_continuity(change, before=rows[kv.key])
            rows[kv.key] = None if change.event.type == "DELETE" else row_of(kv)

        deleted_keys = [(key,) for key, row in rows.items() if row is None]
        live_rows = [row for row in rows.values() if row is not None]
        self._database.execute("BEGIN")
        self._database.executemany("DELETE FROM keys WHERE key = ?", deleted_keys)
        self._database.executemany("REPLACE INTO keys VALUES (?, ?, ?, ?, ?, ?)", live_rows)
        self._database.execute("COMMIT")

    async def add_ttls(self, client: Client, revision: int) -> None:
        """Add the table `ttls`, with the keys that had a TTL at `revision`.

        NULL means that the history does not know whether the key had a TTL.
        """
        self._database.executescript("CREATE TABLE ttls (key BLOB PRIMARY KEY, seconds REAL) WITHOUT ROWID; BEGIN")
        # A diff against the empty store lists every key with its TTL, which is 0 for no TTL and None if unknown.
        async for difference in await client.diff(
            from_revision=EMPTY_STORE_REVISION, to_revision=revision, partial=True
        ):
            if difference.after_ttl != 0:
                self._database.execute("INSERT INTO ttls VALUES (?, ?)", (difference.key, difference.after_ttl))
        self._database.execute("COMMIT")

    def rows(self) -> Iterator[Row]:
        return map(Row._make, self._database.execute("SELECT * FROM keys ORDER BY key"))

    def digest(self) -> Digest:
        digest = Digest()
        for row in self.rows():
            digest.add(row)
        return digest


def _check_continuity(change: Change, before: Row | None) -> None:
    """Raise Failure if a change is missing between the key's row and this change."""
    is_from_snapshot = change.time_ns == 0  # a restored snapshot has no times, and may lack earlier changes
    if is_from_snapshot or _follows(change, before):
        return

    kv = change.event.kv
    previous = f"the change in revision {before.mod_revision}" if before else "a key that does not exist"
    raise Failure(
        f"the history is corrupt: {quote(kv.key)} in revision {kv.mod_revision} does not follow from {previous}"
    )


def _follows(change: Change, before: Row | None) -> bool:
    kv = change.event.kv
    if change.event.type == "DELETE":
        return before is not None
    if before is None:
        return kv.version == 1 and kv.create_revision == kv.mod_revision
    return kv.version == before.version + 1 and kv.create_revision == before.create_revision
