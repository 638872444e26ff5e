"""hash_kv: a hash of everything that clients can read, from the compact revision up to some revision.

Members compare the hash to find out whether one of them has diverged. So it must be the same on all members with the
same revision and compact revision, however many compacted rows each has deleted. It therefore covers exactly what can
be read. For each key, that is its versions in (compact revision, revision], and its newest version at or before the
compact revision if the key existed then. Each version is hashed with its event, in key order, newest first.

The hash is compared only among members of kvstore, so it need not equal etcd's.
"""

from operator import add
from typing import Final
from zlib import crc32

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_kv
from kvstore.store.state.mvcc.key_hash import LiveRows
from kvstore.store.state.mvcc.reads.range import check_revision
from kvstore.store.state.mvcc.reads.versions import Versions, first_events, puts_among
from kvstore.store.state.mvcc.store import Reader

_EVENTS_MAX: Final = 16  # events that are read in one step; each may need a read of the disk


async def hash_kv(reader: Reader, revision: int) -> tuple[int, int, int]:
    """Return (hash, compact revision, revision). Revision 0 means the latest. Raises FUTURE_REVISION or COMPACTED."""
    check_revision(reader, revision)
    last_revision = revision if revision > 0 else reader.current_revision
    compact_revision = reader.compact_revision
    budget = reader.budget()
    versions = Versions(reader, low=b"", high=None, oldest=compact_revision, newest=last_revision)

    compacted = schema.position_from(compact_revision)
    checksum = crc32(b"key")  # a fixed seed, which must be the same on all members
    while not versions.done:
        readable = [
            row
            for row, change_kind in versions.next()
            if change_kind != schema.TOMBSTONE or row[-schema.POSITION_BYTES :] < compacted
        ]
        while readable:
            events = first_events(reader, readable[:_EVENTS_MAX])
            checksum = crc32(b"".join(map(add, readable, events, strict=False)), checksum)
            del readable[: len(events)]
            await budget.pause_if_spent()
        await budget.pause_if_spent()
    return checksum, compact_revision, last_revision


async def corrupt_key(reader: Reader) -> bytes | None:
    """Return the first key whose row of `latest` disagrees with its newest event, or None.

    A small value is stored both in `latest` and in its event, but `hash_kv` covers only the event. `latest` and
    `versions` are both in key order, so one pass over each is enough.
    """
    budget = reader.budget()
    versions = Versions(reader, low=b"", high=None, oldest=reader.current_revision, newest=reader.current_revision)
    live = LiveRows(reader.scan_latest(b"", None))
    while not versions.done:
        for row in puts_among(versions.next()):
            prefix, revision, sub = schema.split_version(row)
            key = schema.version_user_key(prefix)
            event = reader.get(schema.event_row(revision, sub))
            if event is None or live.take(key) != event_kv(event):
                return key
            await budget.pause_if_spent()
        await budget.pause_if_spent()
    # Any key that remains in `latest` is corrupt, because `versions` has no matching put.
    return live.peek()
