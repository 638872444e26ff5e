"""Decides which of a key's changes to delete when its history is pruned to a target revision.

A query at the target or later needs every change from the target on, and the put that holds the key's value at the
target. For example, with the target 7:

    revision 9   put      kept, since it is newer than the target
    revision 6   put      kept, since it holds the value at revision 7
    revision 4   delete   deleted last
    revision 2   put      deleted

The newest deletion goes last, because a key's rows may span several batches. After a crash between two batches, the
event of that deletion still exists, so pruning visits the key again and deletes its remaining rows.
"""

from typing import Final, final

from rocksdict import WriteBatch

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import MvccStore

# Each change has a row in the index `versions`: the key, the revision, and the position within the revision (`sub`).
# The numbers are inverted, so that a key's newest change comes first.
_KEY: Final = slice(None, -schema.POSITION_BYTES)
_INVERTED_REVISION: Final = slice(-schema.POSITION_BYTES, -schema.SUB_BYTES)


@final
class VersionPruner:
    """Takes consecutive rows of `versions` in `prune`. Call `finish_key` after the last row.

    Every method adds its deletions to a batch, and returns the number of changes that it has deleted.
    """

    def __init__(self, store: MvccStore, target: int) -> None:
        self._store = store
        self._target = target
        self._inverted_target = schema.pack_u64(schema.REVISION_MAX - target)  # to compare rows without decoding
        self._key: bytes | None = None  # the key whose rows are being read
        self._newest_deletion: bytes | None = None  # the row of that key that is deleted last
        self._kept_put: bytes | None = None  # the row of the put that holds that key's value at the target

    def prune(self, batch: WriteBatch, rows: list[tuple[bytes, bytes]]) -> int:
        deleted_count = 0
        for row, change_kind in rows:
            is_newer_than_target = row[_INVERTED_REVISION] < self._inverted_target
            if is_newer_than_target:
                continue

            is_deletion = change_kind == schema.TOMBSTONE
            if row[_KEY] != self._key:
                # This row belongs to the next key, and is that key's newest change at or before the target.
                deleted_count += self.finish_key(batch)
                self._key = row[_KEY]
                self._newest_deletion = row if is_deletion else None
                self._kept_put = None if is_deletion else row
            elif is_deletion and self._newest_deletion is None:
                self._newest_deletion = row
            else:
                deleted_count += self._delete_change(batch, row)
        return deleted_count

    def finish_key(self, batch: WriteBatch) -> int:
        if self._newest_deletion is None:
            return 0
        return self._delete_change(batch, self._newest_deletion)

    def _delete_change(self, batch: WriteBatch, version_row: bytes) -> int:
        """Delete the version, the event and the TTL record of one change, unless it happened at the target."""
        key_prefix, revision, sub = schema.split_version(version_row)
        if revision >= self._target:
            return 0
        batch.delete(version_row)
        batch.delete(schema.event_row(revision, sub))

        if self._store.has_ttl_records():
            # A txn may delete and put the same key, and both changes then share one TTL record.
            kept_put = self._kept_put
            is_shared = kept_put is not None and kept_put[_INVERTED_REVISION] == version_row[_INVERTED_REVISION]
            if not is_shared:
                batch.delete(schema.ttl_record_row(revision, schema.version_user_key(key_prefix)))
        return 1
