"""Rebuilds `versions`, the index from each key to its changes, in a store that an earlier release has compacted.

Those releases kept all events, but deleted the index up to the revision in the row META_COMPACTED. The rebuild reads
the events newest first, and lowers that revision as it goes. So if such a release opens the store in between, it
deletes the rebuilt rows again.

The size marks are rebuilt too. There is one mark for every MARK_BYTES, and it records how many bytes had been written
by its revision.
"""

from typing import Final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key, is_delete
from kvstore.store.state.mvcc.history.rewrite import Rewrite
from kvstore.store.state.mvcc.live import MARK_BYTES, SizeMark, put_mark
from kvstore.store.state.mvcc.store import MvccStore

_REBUILD_FINISHED: Final = 0  # the value of the row META_COMPACTED once `versions` is complete


async def rebuild_versions(store: MvccStore, events_per_batch: int) -> None:
    """Write the missing rows of `versions`. Raises StateReplaced."""
    job = Rewrite(store)
    end_row = schema.event_from(store.versions_missing_until + 1)
    written_bytes = store.live.base_written  # counted down from the total at the compact revision

    while rows := store.scan_back(schema.event_from(0), end_row).rows(events_per_batch):
        batch = job.engine.batch()
        for event_row, event in rows:
            revision, sub = schema.split_event(event_row)
            version_row = schema.version_key(event_key(event), revision, sub)
            batch.put(version_row, schema.TOMBSTONE if is_delete(event) else schema.PUT)

            written_with_change = written_bytes
            written_bytes -= len(event_row) + len(event) + len(version_row)
            crosses_mark = written_with_change // MARK_BYTES != written_bytes // MARK_BYTES
            if crosses_mark:
                put_mark(batch, revision - 1, SizeMark(key_bytes=0, written_bytes=written_bytes))

        end_row, _ = rows[-1]
        oldest_revision, _ = schema.split_event(end_row)
        await job.write(batch, schema.META_COMPACTED, oldest_revision)

    batch = job.engine.batch()
    put_mark(batch, revision=0, mark=SizeMark(key_bytes=0, written_bytes=written_bytes))
    await job.write(batch, schema.META_COMPACTED, _REBUILD_FINISHED)
    store.load_history()
