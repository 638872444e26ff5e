"""`kvctl history replay` and `verify`: rebuild the store from its changes alone, in an SQLite file.

If history has been pruned, the rebuild starts from the oldest retained state. The file is on disk, so the store need
not fit in memory. Each change must follow from the key's previous change, for example version 5 from version 4. This
detects a missing change.
"""

import hashlib
import os
import sqlite3
import tempfile
import warnings
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, final

import typer

from kvstore.client.errors import Unimplemented
from kvstore.client.types import Change, KeyValue
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.kvctl.changes import point, revision_text, when
from kvstore.kvctl.endpoints import Cluster, query_each, raise_failures, targets
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import quote, say
from kvstore.kvctl.session import Session, SimpleOrJson

if TYPE_CHECKING:
    from kvstore.client import Client, PastKeys


_KEYS: Final = """CREATE TABLE keys (
    key BLOB PRIMARY KEY, value BLOB, create_revision INTEGER, mod_revision INTEGER, version INTEGER, lease INTEGER
) WITHOUT ROWID"""
_BATCH: Final = 1000  # changes per SQLite transaction

Row = tuple[bytes, bytes, int, int, int, int]

_REVISIONS: Final = 20_000  # revisions per digest request


def row_of(kv: KeyValue) -> Row:
    return kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease


@final
class Digest:
    """A SHA-256 digest of keys in sorted order, including their values and metadata."""

    def __init__(self) -> None:
        self._sha256 = hashlib.sha256()
        self.count = 0

    def add(self, row: Row) -> None:
        key, value = row[:2]
        self._sha256.update(repr((len(key), len(value), *row[2:])).encode() + key + value)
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
            database.execute(_KEYS)
            yield Replica(database)
    except BaseException:
        path.unlink()
        raise


@final
class Replica:
    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self.changes = 0
        self.has_erased = False

    async def rebuild(self, client: "Client", revision: int) -> None:
        """Rebuild the keys as of `revision`. Raises Failure if a change does not follow from the previous ones."""
        try:
            retention = await client.history_retention()
            first = whole = min(retention.whole_revision, revision)
        except Unimplemented:  # an older member, which never prunes history
            first = whole = 1
        if first == 1:
            await self.replay(client.history(to_revision=revision))
            return
        # Topic limits can prune a topic's history further than that of other keys. So replay topics from `whole`, the
        # first revision that is complete for all keys. Replay other keys from the oldest retained change.
        async for oldest in client.history(limit=1):
            first = min(max(oldest.revision, retention.first_revision), whole)

        def start_of(key: bytes) -> int:
            return whole if key.startswith(TOPIC_KEYS) else first

        self._database.execute("BEGIN")
        for start in sorted({first, whole}):
            with warnings.catch_warnings(action="ignore", category=UserWarning):  # topics are read at `whole`
                kvs = await client.state_at(b"" if start == first else TOPIC_KEYS, prefix=True, revision=start)
            async for kv in kvs:
                if start_of(kv.key) == start:
                    self.has_erased |= kv.erased
                    self._database.execute("INSERT INTO keys VALUES (?, ?, ?, ?, ?, ?)", row_of(kv))
        self._database.execute("COMMIT")
        if first < revision:
            changes = client.history(from_revision=first + 1, to_revision=revision)
            with warnings.catch_warnings(action="ignore", category=UserWarning):  # pruned messages are not needed
                await self.replay(one async for one in changes if one.revision > start_of(one.event.kv.key))

    async def replay(self, changes: AsyncIterator[Change]) -> None:
        """Apply `changes`, which must cover all keys. Raises Failure if a change does not follow from earlier ones."""
        batch: list[Change] = []
        async for change in changes:
            batch.append(change)
            if len(batch) == _BATCH:
                self._write(batch)
                batch = []
        self._write(batch)

    def _write(self, batch: list[Change]) -> None:
        self.changes += len(batch)
        self.has_erased |= any(change.event.kv.erased for change in batch)
        now: dict[bytes, Row | None] = {}
        for change in batch:
            kv = change.event.kv
            if kv.key not in now:
                now[kv.key] = self._database.execute("SELECT * FROM keys WHERE key = ?", (kv.key,)).fetchone()
            before = now[kv.key]
            # A change without a time comes from a restored snapshot, which may lack the changes before it.
            if change.time_ns and not _follows(change, before):
                what = f"the change in revision {before[3]}" if before else "a key that does not exist"
                raise Failure(
                    f"the history is corrupt: {quote(kv.key)} in revision {kv.mod_revision} does not follow from {what}"
                )
            now[kv.key] = None if change.event.type == "DELETE" else row_of(kv)
        self._database.execute("BEGIN")
        self._database.executemany(
            "DELETE FROM keys WHERE key = ?", [(key,) for key, row in now.items() if row is None]
        )
        self._database.executemany("REPLACE INTO keys VALUES (?, ?, ?, ?, ?, ?)", filter(None, now.values()))
        self._database.execute("COMMIT")

    async def add_ttls(self, client: "Client", revision: int) -> None:
        """Add the table `ttls`, with the keys that had a TTL at `revision`.

        NULL means that the history does not know whether the key had a TTL.
        """
        self._database.executescript("CREATE TABLE ttls (key BLOB PRIMARY KEY, seconds REAL) WITHOUT ROWID; BEGIN")
        async for one in await client.diff(from_revision=1, to_revision=revision):
            if one.after_ttl != 0:
                self._database.execute("INSERT INTO ttls VALUES (?, ?)", (one.key, one.after_ttl))
        self._database.execute("COMMIT")

    def rows(self) -> Iterator[Row]:
        return self._database.execute("SELECT * FROM keys ORDER BY key")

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
        return (kv.version, kv.create_revision) == (1, kv.mod_revision)
    return (kv.version, kv.create_revision) == (before[4] + 1, before[2])


async def history_replay(
    session: SimpleOrJson,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The SQLite file to create.", show_default=False)],
    at: Annotated[str, when("--at", "Stop at this point (default: now)")] = "",
) -> None:
    """Rebuild all keys from their changes alone, into the table `keys` of a new SQLite file.

    The table `ttls` has their TTLs in seconds. Nothing is written to the cluster.

    Examples:

    kvctl history replay friday.sqlite --at "friday 18:00"

    sqlite3 friday.sqlite "SELECT count(*) FROM keys WHERE CAST(key AS TEXT) LIKE 'config/%'"
    """
    past = await session.client.state_at(**point("", at), keys_only=True, limit=1)
    with new_replica(file) as replica:
        await replica.rebuild(session.client, past.revision)
        await replica.add_ttls(session.client, past.revision)
        if replica.has_erased:
            say("Some past values were erased, and are empty in the file if their keys had them at that point")
        digest = replica.digest()
    session.show(
        {"revision": past.revision, "changes": replica.changes, "keys": digest.count, "sha256": str(digest)},
        f"wrote {digest.count} keys of {revision_text(past.revision, past.time_ns)}, to {file}",
        f"sha256 {digest}",
    )


async def history_verify(
    session: SimpleOrJson,
    at: Annotated[str, when("--at", "Compare the keys as of this point (default: now)")] = "",
    cluster: Cluster = False,
) -> None:
    """Rebuild all keys from their changes, and verify that the result matches the store.

    On a mismatch, the command prints the first differing key and exits with code 1. TMPDIR needs space for all keys.
    With --cluster, it also checks that all members have the same changes on disk.

    Examples:

    kvctl history verify

    kvctl history verify --cluster
    """
    past = await session.client.state_at(**point("", at))
    live = Digest()
    async for kv in past:
        live.add(row_of(kv))
    with tempfile.TemporaryDirectory() as folder, new_replica(Path(folder) / "keys.sqlite") as replica:
        await replica.rebuild(session.client, past.revision)
        if str(replica.digest()) != str(live):
            key = await _first_difference(await session.client.state_at(revision=past.revision), replica)
            raise Failure(f"replaying the changes does not reproduce revision {past.revision}: {quote(key)} differs")
    document = {"revision": past.revision, "changes": replica.changes, "keys": live.count, "sha256": str(live)}
    then = revision_text(past.revision, past.time_ns)
    lines = [f"{replica.changes} changes make the same {live.count} keys as the store has, at {then}"]
    if cluster:
        document["members"] = members = await _compare_members(session, past.revision)
        lines.append(f"all {members} members have the same changes")
    session.show(document, *lines, f"sha256 {live}")


async def _first_difference(past: "PastKeys", replica: Replica) -> bytes:
    rows = replica.rows()
    async for kv in past:
        row = next(rows, None)
        if row != row_of(kv):
            return min(kv.key, row[0]) if row else kv.key
    return next(rows)[0]


async def _compare_members(session: Session, last: int) -> int:
    """Return the number of members. Raises Failure if a member does not respond or its changes differ."""
    urls = await targets(session, cluster=True)
    retention = await session.client.history_retention()
    first = retention.first_revision
    step = _REVISIONS
    while first <= last:
        end = min(first + step - 1, last)
        if step > _REVISIONS:  # a long step must not reach far into the changes that follow a gap
            with warnings.catch_warnings(action="ignore", category=UserWarning):  # `first` may be a skipped revision
                async for change in session.client.history(from_revision=max(first, retention.whole_revision), limit=1):
                    end = min(end, change.revision + _REVISIONS)
        digests = await _digests(session, urls, first, end)
        # A restore may have skipped any number of revisions, so the step grows while there are no changes.
        step = 2 * step if set(digests) == {hashlib.sha256().digest()} else _REVISIONS
        while len(set(digests)) > 1 and first < end:  # bisect down to the first differing revision
            middle = (first + end) // 2
            half = await _digests(session, urls, first, middle)
            if len(set(half)) > 1:
                digests = half
                end = middle
            else:
                first = middle + 1
                digests = await _digests(session, urls, first, end)
        if len(set(digests)) > 1:
            found = ", ".join(f"{url} {digest.hex()[:8]}" for url, digest in zip(urls, digests, strict=True))
            raise Failure(f"the members have different changes in revision {first}: {found}")
        first = end + 1
    return len(urls)


async def _digests(session: Session, urls: tuple[str, ...], first: int, last: int) -> list[bytes]:
    responses = await query_each(session, urls, lambda client, url: client.history_digest(url, first, last))
    await raise_failures(session, "history", responses)
    return [response for _, response in responses if isinstance(response, bytes)]
