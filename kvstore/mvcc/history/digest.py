"""A hash of the changes between two revisions, including their authors and times.

Members with the same history have the same digests, however far each has got with deleting pruned changes. Every byte
of the changes is read, so corruption on the disk is detected too, and the error names the file.
"""

from collections.abc import Iterator
from hashlib import sha256
from typing import Final

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.erasing import comparable_view
from kvstore.mvcc.history.records import check_known
from kvstore.mvcc.history.ttl_records import event_fields, record_of
from kvstore.mvcc.store import MvccStore, ReadView

_CHUNK: Final = 256


async def digest(store: MvccStore, first: int, last: int) -> bytes:
    """Return the SHA-256 of the revisions `first` to `last`, inclusive. Raises KvError if some are pruned."""
    hasher = sha256()
    with await comparable_view(store) as view:  # waits for erasures, which each member carries out at its own pace
        check_known(store, first)
        budget = view.background_budget()

        # An entry's record (author and time) is deleted once all its changes are pruned, and prefixes are pruned to
        # different revisions. So hash records only from the first revision at which no key is pruned.
        first_recorded = first
        if store.feature_level >= schema.LEVEL_TRANSACTIONS:
            first_recorded = max(first, view.pruned.highest())

        end = last + 1
        event_rows = (schema.event_from(first), schema.event_from(end))
        record_rows = (schema.record_row(min(first_recorded, end)), schema.record_row(end))
        for low, high in (event_rows, record_rows):
            scan = view.scan(low, high)
            while rows := scan.rows(_CHUNK):
                for piece in _hashed_pieces(view, rows):
                    hasher.update(piece)
                await budget.pause_if_spent()
    return hasher.digest()


def _hashed_pieces(view: ReadView, rows: list[tuple[bytes, bytes]]) -> Iterator[bytes]:
    """Yield the bytes that these rows of events or records add to the digest."""
    complete_from = max(view.pruned.revisions)  # from this revision on, no key has pruned events
    for row, value in rows:
        ttl_fields = b""
        if row.startswith(schema.EVENT):
            revision, _ = schema.split_event(row)
            if revision < complete_from and revision < view.pruned.at(event_key(value)):
                continue  # the event is pruned, though this member has not deleted it yet
            ttl_fields = event_fields(record_of(view, revision, value))
        yield b"%b%d " % (row, len(value))  # the length keeps the boundaries between values unambiguous
        yield value
        yield ttl_fields
