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

from kvstore.client.errors import Unimplemented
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
def new_replica(path: Path) -> Iterator["Replica"]:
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


@final
class Replica:
    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self.changes = 0  # the number of changes replayed
        self.has_erased = False  # whether a value was empty because it had been erased

    async def rebuild(self, client: "Client", revision: int) -> None:
        """Rebuild the keys as of `revision`. Raises Failure if a change does not follow from the previous ones."""
        try:
            retention = await client.history_retention()
            keys_start = topics_start = min(retention.whole_revision, revision)
        except Unimplemented:  # an older member, which never prunes history
            keys_start = topics_start = EMPTY_STORE_REVISION
        if keys_start == EMPTY_STORE_REVISION:  # nothing has been pruned
            await self.replay(client.history(to_revision=revision))
            return
        # Topic limits can prune a topic's history further than that of other keys. So topics start at the first
        # revision that is retained for all keys, and the other keys start at the oldest retained change.
        async for oldest in client.history(limit=1):
            keys_start = min(max(oldest.revision, retention.first_revision), topics_start)

        def start_of(key: bytes) -> int:
            return topics_start if key.startswith(TOPIC_KEYS) else keys_start

        self._database.execute("BEGIN")
        # Copy each key as it was at its start revision. The changes after that revision are replayed below.
        for start in sorted({keys_start, topics_start}):
            key_prefix = b"" if start == keys_start else TOPIC_KEYS  # the empty prefix selects all keys
            with warnings.catch_warnings(action="ignore", category=UserWarning):  # pruned topics are read later
                kvs = await client.state_at(key_prefix, prefix=True, revision=start)
            async for kv in kvs:
                if start_of(kv.key) == start:
                    self.has_erased |= kv.erased
                    self._database.execute("INSERT INTO keys VALUES (?, ?, ?, ?, ?, ?)", row_of(kv))
        self._database.execute("COMMIT")
        if keys_start < revision:
            changes = client.history(from_revision=keys_start + 1, to_revision=revision)
            with warnings.catch_warnings(action="ignore", category=UserWarning):  # pruned messages are not needed
                await self.replay(change async for change in changes if change.revision > start_of(change.event.kv.key))

    async def replay(self, changes: AsyncIterator[Change]) -> None:
        """Apply `changes`, which must cover all keys. Raises Failure if a change does not follow from earlier ones."""
        batch: list[Change] = []
        async for change in changes:
            batch.append(change)
            if len(batch) == _BATCH_CHANGES:
                self._write(batch)
                batch = []
        self._write(batch)

    def _read(self, key: bytes) -> Row | None:
        columns = self._database.execute("SELECT * FROM keys WHERE key = ?", (key,)).fetchone()
        return None if columns is None else Row(*columns)

    def _write(self, batch: list[Change]) -> None:
        """Check that each change follows from the key's previous one, and write the batch in one transaction."""
        self.changes += len(batch)
        self.has_erased |= any(change.event.kv.erased for change in batch)
        rows: dict[bytes, Row | None] = {}  # each key's newest row; None if the key does not exist
        for change in batch:
            kv = change.event.kv
            if kv.key not in rows:
                rows[kv.key] = self._read(kv.key)
            before = rows[kv.key]
            # A change without a time comes from a restored snapshot, which may lack the changes before it.
            if change.time_ns and not _follows(change, before):
                what = f"the change in revision {before.mod_revision}" if before else "a key that does not exist"
                raise Failure(
                    f"the history is corrupt: {quote(kv.key)} in revision {kv.mod_revision} does not follow from {what}"
                )
            rows[kv.key] = None if change.event.type == "DELETE" else row_of(kv)
        self._database.execute("BEGIN")
        self._database.executemany(
            "DELETE FROM keys WHERE key = ?", [(key,) for key, row in rows.items() if row is None]
        )
        self._database.executemany("REPLACE INTO keys VALUES (?, ?, ?, ?, ?, ?)", filter(None, rows.values()))
        self._database.execute("COMMIT")

    async def add_ttls(self, client: "Client", revision: int) -> None:
        """Add the table `ttls`, with the keys that had a TTL at `revision`.

        NULL means that the history does not know whether the key had a TTL.
        """
        self._database.executescript("CREATE TABLE ttls (key BLOB PRIMARY KEY, seconds REAL) WITHOUT ROWID; BEGIN")
        # A diff against the empty store lists every key with its TTL, which is 0 for no TTL and None if unknown.
        async for difference in await client.diff(from_revision=EMPTY_STORE_REVISION, to_revision=revision):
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


def _follows(change: Change, before: Row | None) -> bool:
    kv = change.event.kv
    if change.event.type == "DELETE":
        return before is not None
    if before is None:
        return kv.version == 1 and kv.create_revision == kv.mod_revision
    return kv.version == before.version + 1 and kv.create_revision == before.create_revision
