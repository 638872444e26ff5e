"""A hash of the changes between two revisions, including their authors and times.

Members with the same history have the same digests, however far each has got with deleting pruned changes. Every byte
of the changes is read, so corruption on the disk is detected too, and the error names the file.
"""

from hashlib import sha256
from typing import Final

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.erasing import comparable_view
from kvstore.mvcc.history.records import check_known
from kvstore.mvcc.history.ttl_records import event_fields, record_of
from kvstore.mvcc.store import MvccStore

_CHUNK: Final = 256


async def digest(store: MvccStore, first: int, last: int) -> bytes:
    """Return the SHA-256 of the revisions `first` to `last`, inclusive. Raises KvError if some are pruned."""
    found = sha256()
    with await comparable_view(store) as view:
        check_known(store, first)
        budget = view.background_budget()
        whole = schema.event_from(view.pruned.highest())  # from this row on, no key has pruned events
        # An entry's record (author and time) is deleted once all its changes are pruned, and prefixes are pruned to
        # different revisions. So hash records only from the first revision at which no key is pruned.
        recorded = max(first, view.pruned.highest()) if store.feature_level >= schema.LEVEL_TRANSACTIONS else first
        for row_from, begin in ((schema.event_from, first), (schema.record_row, min(recorded, last + 1))):
            scan = view.scan(row_from(begin), row_from(last + 1))
            while rows := scan.rows(_CHUNK):
                for row, value in rows:
                    if row < whole and schema.split_event(row)[0] < view.pruned.at(event_key(value)):
                        continue  # pruned, though this member has not deleted it yet
                    found.update(b"%b%d " % (row, len(value)))
                    found.update(value)
                    if row.startswith(schema.EVENT):
                        found.update(event_fields(record_of(view, schema.split_event(row)[0], value)))
                await budget.pause_if_spent()
    return found.digest()
