"""A hash of the changes between two revisions, with who made them and when.

Members that have the same history have the same digests, whatever each has removed of what is forgotten. To make one,
every byte of these changes is read, so damage on the disk is found too: the error names the file.
"""

from hashlib import sha256
from typing import Final

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.records import check_known
from kvstore.mvcc.store import MvccStore

_CHUNK: Final = 256


async def digest(store: MvccStore, first: int, last: int) -> bytes:
    """SHA-256. first, last: revisions, both included. Raises KvError if some of them are forgotten."""
    check_known(store, first)
    found = sha256()
    with store.view() as view:
        budget = view.background_budget()
        whole = schema.event_from(view.horizon.highest())  # records come behind it, like all events that are known
        for row_from in (schema.event_from, schema.record_row):
            scan = view.scan(row_from(first), row_from(last + 1))
            while rows := scan.rows(_CHUNK):
                for row, value in rows:
                    if row < whole and schema.split_event(row)[0] < view.horizon.at(event_key(value)):
                        continue  # forgotten, though this member has not removed it yet
                    found.update(b"%b%d " % (row, len(value)))
                    found.update(value)
                await budget.pause_if_spent()
    return found.digest()
