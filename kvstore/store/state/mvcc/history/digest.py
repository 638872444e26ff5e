"""A hash of the changes between two revisions.

It covers the *events* (the changes of keys) with their TTLs, and the *entry records*, which hold authors and times.

Members with the same history have the same digests, however far each has got with deleting pruned changes. Every byte
of the changes is read, so corruption on the disk is detected too, and the error names the file.
"""

from collections.abc import Iterator
from hashlib import sha256
from typing import Final

from kvstore.common import levels
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.history import ttl_records
from kvstore.store.state.mvcc.history.erasing import comparable_view
from kvstore.store.state.mvcc.history.records import check_known
from kvstore.store.state.mvcc.store import MvccStore, ReadView

_CHUNK: Final = 256


async def digest(store: MvccStore, first: int, last: int) -> bytes:
    """Return the SHA-256 of the revisions `first` to `last`, inclusive. Raises KvError if some are pruned."""
    hasher = sha256()
    with await comparable_view(store) as view:  # waits for erasures, which each member carries out at its own pace
        check_known(store, first)
        check_known(store, last)  # revision 1 is always known
        budget = view.background_budget()
        for low, high in _row_ranges(view, store.feature_level, first, end=last + 1):
            scan = view.scan(low, high)
            while rows := scan.rows(_CHUNK):
                for piece in _hashed_pieces(view, rows):
                    hasher.update(piece)
                await budget.pause_if_spent()
    return hasher.digest()


def _row_ranges(view: ReadView, feature_level: int, first: int, end: int) -> list[tuple[bytes, bytes]]:
    """Return the bounds of the events and of the entry records of the revisions [first, end)."""
    first_recorded = first
    if feature_level >= levels.TRANSACTIONS:
        # From this level on, each member deletes an entry record some time after all its changes are pruned. So members
        # agree on the records only from the first revision at which no key is pruned.
        first_recorded = max(first, view.pruned.highest())

    events = (schema.event_from(first), schema.event_from(end))
    entry_records = (schema.record_row(min(first_recorded, end)), schema.record_row(end))
    return [events, entry_records]


def _hashed_pieces(view: ReadView, rows: list[tuple[bytes, bytes]]) -> Iterator[bytes]:
    """Yield the bytes that these rows of events or entry records add to the digest."""
    complete_from = view.pruned.highest()  # from this revision on, no key has pruned events
    for row, value in rows:
        ttl_fields = b""
        if row.startswith(schema.EVENT):
            revision, _ = schema.split_event(row)
            may_be_pruned = revision < complete_from  # a shortcut that saves decoding the key
            if may_be_pruned and revision < view.pruned.at(event_key(value)):
                continue  # the event is pruned, though this member has not deleted it yet
            ttl_fields = ttl_records.event_fields(ttl_records.record_of(view, revision, value))
        yield b"%b%d " % (row, len(value))  # the length keeps the boundaries between values unambiguous
        yield value
        yield ttl_fields
